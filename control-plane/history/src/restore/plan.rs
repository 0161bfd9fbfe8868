//! Plans what a restore does with each object, and in which order. Performs no I/O.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    fmt,
    ops::Range,
    sync::Arc,
};

use api::{GroupResource, meta};
use registry::Resource;
use serde_json::Value;

use super::{Mode, content, credentials, is_container, is_definitions};
use crate::{
    authorship::Author,
    fields::{self, View},
    limits,
    selection::{self, is_secret},
    wire::{Fields, Verb},
};

/// The order in which resources are restored. Pod dependencies come first, so that pods start once with
/// everything in place. The empty string stands for all unlisted resources. Quotas come last, because a new
/// quota rejects everything until its usage is calculated.
const ORDER: [&str; 14] = [
    "namespaces",
    "customresourcedefinitions.apiextensions.k8s.io",
    "limitranges",
    "networkpolicies.networking.k8s.io",
    "serviceaccounts",
    "secrets",
    "configmaps",
    "persistentvolumeclaims",
    "roles.rbac.authorization.k8s.io",
    "rolebindings.rbac.authorization.k8s.io",
    "services",
    "",
    "horizontalpodautoscalers.autoscaling",
    "resourcequotas",
];

/// Identifies an object.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Key {
    pub resource: GroupResource,
    pub namespace: String,
    pub name: String,
}

impl Key {
    pub fn new(resource: GroupResource, namespace: &str, name: &str) -> Self {
        Self { resource, namespace: namespace.to_owned(), name: name.to_owned() }
    }
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {:?}", self.resource, self.name)?;
        if self.namespace.is_empty() { Ok(()) } else { write!(f, " in the namespace {:?}", self.namespace) }
    }
}

/// An object's state at the restore point and its current state.
pub struct Item {
    pub row: Arc<Resource>,
    pub then: Option<Value>,
    pub now: Option<Value>,
    pub run: Run,
    /// Who created or changed the object after the restore point. Only relevant if it has a controller
    /// reference.
    pub author: Author,
}

impl Item {
    pub fn new(row: &Arc<Resource>, then: Option<Value>, now: Option<Value>) -> Self {
        Self { row: row.clone(), then, now, run: Run::Unfinished, author: Author::Cluster }
    }
}

/// Whether a Job or pod finished between the restore point and its deletion.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Run {
    Unfinished,
    Finished,
    /// The object's history is not available.
    Unknown,
}

pub type Items = BTreeMap<Key, Item>;

/// The parameters of a restore request.
#[derive(Clone, Copy)]
pub struct Intent<'a> {
    pub mode: Mode,
    /// Whether a rollback deletes objects created after the restore point.
    pub prune: bool,
    /// The object named in the request.
    pub root: &'a Key,
}

/// The planned action for one object.
pub struct Task<'a> {
    pub key: &'a Key,
    pub item: &'a Item,
    pub verb: Verb,
    pub fields: Fields,
    pub notes: Vec<String>,
    /// Describes what the task cannot restore.
    pub shortfall: Option<String>,
    /// The state to write instead, if restoring the earlier state unchanged would lose data.
    pub amended: Option<Value>,
    /// The objects that would have been deleted if this restore task had not been amended or refused.
    pub spared: Vec<&'a Key>,
    /// The dependents that the garbage collector deletes after this task.
    pub collected: Vec<(&'a Key, &'a Item)>,
}

impl<'a> Task<'a> {
    fn new(key: &'a Key, item: &'a Item, verb: Verb) -> Self {
        Self {
            key,
            item,
            verb,
            fields: Fields::default(),
            notes: Vec::new(),
            shortfall: None,
            amended: None,
            spared: Vec::new(),
            collected: Vec::new(),
        }
    }

    /// Skips the object without marking the restore incomplete.
    fn skip(&mut self, why: &str) {
        (self.verb, self.fields, self.notes) = (Verb::Skip, Fields::default(), vec![why.to_owned()]);
    }

    /// Skips the object and marks the restore incomplete.
    pub fn refuse(&mut self, why: &str) {
        self.skip(why);
        self.shortfall = self.notes.pop();
    }

    /// Restores `state` instead of the earlier state and marks the restore incomplete.
    pub fn amend(&mut self, state: Value, why: &str) {
        if let Some(now) = &self.item.now {
            self.fields = changes(&self.key.resource, &state, now);
            if self.fields.changes.is_empty() {
                self.verb = Verb::Skip;
            }
        }
        (self.amended, self.shortfall) = (Some(state), Some(why.to_owned()));
    }
}

/// Returns the tasks in order: creations and updates, with owners before dependents, then deletions.
pub fn plan<'a>(items: &'a Items, intent: Intent<'_>) -> Vec<Task<'a>> {
    let by_uid: HashMap<&str, &Value> =
        items.values().filter_map(|item| item.then.as_ref()).map(|then| (meta::uid(then), then)).collect();
    let (dying, releases) = (pending_deletions(items), newer_releases(items, intent));
    let mut tasks: Vec<Task<'a>> = items
        .iter()
        .filter_map(|(key, item)| decide(key, item, items, intent, dying.contains(key)))
        .collect();
    for task in tasks.iter_mut().filter(|task| task.verb != Verb::Skip) {
        match task.item.then.as_ref().and_then(content::helm_release) {
            Some(release) if task.key != intent.root && releases.contains(release) => {
                task.skip("Helm has a newer revision of this release, and two would be marked as deployed");
            }
            Some(_) => {}
            None if content::is_operation(&task.key.resource) => guard_operation(task, intent),
            None => guard_credentials(task, items, intent),
        }
    }
    tasks.sort_by_cached_key(|task| {
        // Restore PVCs and password Secrets before their owners. Otherwise the owner's controller would
        // create an empty PVC or generate a new password.
        let then = task.item.then.as_ref().filter(|then| !content::holds_state(&task.key.resource, then));
        let name = task.key.resource.to_string();
        let rank = |name: &str| ORDER.iter().position(|listed| *listed == name);
        (task.verb == Verb::Delete, then.map_or(0, |then| depth(then, &by_uid)), rank(&name).or(rank("")))
    });
    tasks
}

fn decide<'a>(
    key: &'a Key,
    item: &'a Item,
    items: &Items,
    intent: Intent<'_>,
    is_dying: bool,
) -> Option<Task<'a>> {
    let (is_named, resource) = (key == intent.root, &key.resource);
    if !is_named && is_automatic(key, items) {
        return None;
    }
    let is_controlled =
        |object: &Value| !is_named && item.author != Author::User && content::controller(object).is_some();
    match (&item.then, item.now.as_ref().filter(|_| !is_dying)) {
        (Some(then), None) => {
            let mut task = creation(Task::new(key, item, Verb::Create), then, items, is_named)?;
            if is_dying && task.verb == Verb::Create {
                task.refuse("it is still being deleted: try again when it is gone");
            }
            Some(task)
        }
        (Some(then), Some(now)) => {
            let mut task = Task::new(key, item, Verb::Update);
            if let Some(volume) = content::volume(resource, then).filter(|old| {
                content::volume(resource, now) != Some(*old) && content::holds_state(resource, then)
            }) {
                task.refuse(&format!(
                    "a new claim has the same name: to recover volume {volume}, stop its pods, delete \
                     the claim, which discards its new data, and undelete it from this restore point"
                ));
                return Some(task);
            }
            if intent.mode == Mode::Undelete || is_controlled(then) {
                return None;
            }
            task.fields = changes(resource, then, now);
            task.notes.extend(caveat(resource, then, now).map(str::to_owned));
            if task.fields.changes.is_empty() {
                task.verb = Verb::Skip;
            }
            (task.verb == Verb::Update || !task.notes.is_empty()).then_some(task)
        }
        (None, Some(now)) if intent.mode == Mode::Rollback && !is_controlled(now) => {
            let mut task = Task::new(key, item, Verb::Delete);
            if content::is_claims(resource) || content::holds_data(resource, now) {
                task.skip("it was created later; a rollback deletes no data");
            } else if !intent.prune {
                task.skip("it was created later, and only pruning deletes it");
            }
            Some(task)
        }
        (None, Some(now))
            if item.author == Author::Operator
                || (item.author == Author::Unknown && !content::is_derived(resource, now)) =>
        {
            let mut task = Task::new(key, item, Verb::Skip);
            task.skip("it was created later by a controller: specify it by name to delete it");
            Some(task)
        }
        (None, _) => None,
    }
}

/// Plans the task for a missing object.
fn creation<'a>(mut task: Task<'a>, then: &Value, items: &Items, is_named: bool) -> Option<Task<'a>> {
    let (key, run) = (task.key, task.item.run);
    let resource = &key.resource;
    // A StatefulSet transfers a claim's ownership to its pod just before scaling down, so an explicitly
    // requested claim is restored regardless of its owner.
    let is_irreplaceable = content::holds_state(resource, then) || (is_named && content::is_claims(resource));
    if let Some(owner) = content::controller(then).filter(|_| !is_irreplaceable) {
        let (kind, name) = (owner["kind"].as_str()?, owner["name"].as_str()?);
        let why = format!("it is managed by its controller, {kind} {name}");
        let deployment =
            items.get(&Key::new(selection::resource("apps", "deployments"), &key.namespace, name));
        if is_named {
            task.refuse(&why);
        } else if content::is_active_replica_set(resource, then)
            && kind == "Deployment"
            && deployment.is_some_and(returns_paused)
        {
            task.notes.push(format!("Deployment {name} is paused and would not create it"));
        } else if content::is_derived(resource, then) {
            return None;
        } else {
            task.skip(&why);
        }
    } else if content::takes_snapshot(resource, then) {
        task.refuse(
            "it would be a new snapshot of the current data: look for a backup of the volume instead",
        );
    } else if !is_named && is_container(resource) {
        task.refuse("undelete it by name to also restore its contents");
    } else if !is_named && (run == Run::Finished || content::has_finished(resource, then)) {
        task.skip("it had finished: undelete it by name to run it again");
    } else if !is_named && run == Run::Unknown {
        task.refuse("the history does not show whether it finished: undelete it by name to run it again");
    } else if content::runs_once(resource, then) {
        task.notes.push("it runs again from the start".to_owned());
    }
    Some(task)
}

/// Whether a Deployment is created in a paused state, by this restore or by an interrupted one.
fn returns_paused(deployment: &Item) -> bool {
    let is_paused = |state: &Value| state["spec"]["paused"] == true;
    let Some(then) = deployment.then.as_ref().filter(|then| is_paused(then)) else { return false };
    match &deployment.now {
        Some(now) => is_paused(now) && now["status"]["replicas"].as_i64().unwrap_or(0) == 0,
        None => content::controller(then).is_none(),
    }
}

pub fn changes(resource: &GroupResource, then: &Value, now: &Value) -> Fields {
    let view = View { with_status: false, hides_values: is_secret(resource) };
    fields::compare(now, &content::for_update(resource, then, now), view)
}

/// Describes a side effect of an update that is not evident from the changed fields.
fn caveat(resource: &GroupResource, then: &Value, now: &Value) -> Option<&'static str> {
    let differs = |field: &str| then["spec"][field] != now["spec"][field];
    if content::is_claims(resource) && differs("resources") {
        Some("it keeps its current size, because a claim cannot shrink")
    } else if is_definitions(resource) && differs("versions") {
        Some("WARNING: its objects lose the fields that the earlier schema does not have")
    } else if then["kind"] == "Deployment" && then["spec"]["paused"] == true && differs("template") {
        Some("it is paused, so its pods do not change until it is resumed")
    } else if resource.to_string() == super::effects::STATEFUL_SETS && differs("template") {
        Some("delete any of its pods that stays unready, because that blocks the rollout")
    } else {
        None
    }
}

/// Keeps a restore from repeating an operation, or from changing one that is running.
fn guard_operation(task: &mut Task<'_>, intent: Intent<'_>) {
    let why = "an operation cannot be restored: use `kontiki upgrade` or `kontiki volume`";
    if task.key == intent.root {
        task.refuse(why);
    } else {
        task.skip(why);
    }
}

/// Skips a restore task, or adds a warning to it, if it could make a revoked credential valid again.
fn guard_credentials(task: &mut Task<'_>, items: &Items, intent: Intent<'_>) {
    let (key, item) = (task.key, task.item);
    let (then, now) = (item.then.as_ref(), item.now.as_ref());
    // The service accounts of a recreated namespace have new UIDs, which no earlier token matches.
    let is_namespace_new =
        selection::is_namespaces(&intent.root.resource) && items[intent.root].now.is_none();
    if !credentials::is_record(key) && (is_namespace_new || !credentials::is_revoked_token(then, now)) {
        task.notes.extend(then.and_then(|then| credentials::warning(key, then, now)).map(str::to_owned));
    } else if key == intent.root {
        task.notes.push("WARNING: this can make revoked credentials valid again".to_owned());
    } else {
        task.skip("restoring it could make revoked credentials valid: specify it by name to restore it");
    }
}

/// Returns the Helm releases that will still have a revision newer than the restore point.
fn newer_releases<'a>(items: &'a Items, intent: Intent<'_>) -> HashSet<&'a str> {
    let release = |item: &'a Item| {
        let now = item.now.as_ref()?;
        let stays_newer = match intent.mode {
            Mode::Undelete => item.then.as_ref().is_none_or(|then| then["data"] != now["data"]),
            Mode::Rollback => item.then.is_none() && !intent.prune,
        };
        content::helm_release(now).filter(|_| stays_newer)
    };
    items.values().filter_map(release).collect()
}

/// The objects that are terminating, or that the garbage collector is about to delete because their owners
/// are gone.
pub fn pending_deletions(items: &Items) -> HashSet<&Key> {
    let mut gone: HashSet<&str> =
        items.values().filter_map(|item| item.then.as_ref()).map(meta::uid).collect();
    let existing = || items.iter().filter_map(|(key, item)| Some((key, item.now.as_ref()?)));
    for (_, now) in existing() {
        gone.remove(meta::uid(now));
    }
    let mut dying = HashSet::new();
    for _ in 0..limits::OWNER_DEPTH_MAX {
        for (key, now) in existing() {
            let is_abandoned = content::owners(now).next().is_some()
                && content::owner_uids(now).all(|uid| gone.contains(uid));
            if is_abandoned || meta::is_terminating(now) || is_leaving_with_pod(key, &items[key]) {
                gone.insert(meta::uid(now));
                dying.insert(key);
            }
        }
    }
    dying
}

/// Whether a StatefulSet has handed this claim to the pod that it is scaling down, so that both are deleted.
pub fn is_leaving_with_pod(key: &Key, item: &Item) -> bool {
    let holds_state = |state: &Value| content::holds_state(&key.resource, state);
    content::is_claims(&key.resource)
        && item.then.as_ref().is_some_and(holds_state)
        && item.now.as_ref().is_some_and(|now| !holds_state(now))
}

/// Returns the ordinals of a StatefulSet's replicas.
pub fn ordinals(set: &Value) -> Range<i64> {
    let start = set["spec"]["ordinals"]["start"].as_i64().unwrap_or(0);
    start..start.saturating_add(set["spec"]["replicas"].as_i64().unwrap_or(1))
}

/// Whether restoring `item` recreates the StatefulSet of `claim`, or scales it up to the claim's replica.
pub fn needs_claim(key: &Key, item: &Item, claim: &Key) -> bool {
    let Some(then) = &item.then else { return false };
    let Some(ordinal) = claim_ordinal(key, then, claim) else { return false };
    item.now.as_ref().is_none_or(|now| ordinals(then).contains(&ordinal) && !ordinals(now).contains(&ordinal))
}

/// Returns the ordinal of the replica that uses `claim`, if it is a claim of the StatefulSet `set`. Only the
/// name tells, because claims have no owner by default.
pub fn claim_ordinal(key: &Key, set: &Value, claim: &Key) -> Option<i64> {
    if !content::is_claims(&claim.resource) || claim.namespace != key.namespace {
        return None;
    }
    set["spec"]["volumeClaimTemplates"].as_array()?.iter().find_map(|template| {
        claim.name.strip_prefix(&format!("{}-{}-", meta::name(template), key.name))?.parse().ok()
    })
}

/// Finds a PVC or Secret that is still being deleted while the plan recreates its owner or its replica.
/// Once the deletion completes, a controller would replace the object with an empty one.
pub fn blocking_deletion<'a>(items: &'a Items, tasks: &[Task<'_>]) -> Option<&'a Key> {
    let creations = tasks.iter().filter(|task| task.verb == Verb::Create);
    let uids: HashSet<&str> = creations.filter_map(|task| task.item.then.as_ref()).map(meta::uid).collect();
    let is_needed = |key: &&Key| {
        items[*key].then.as_ref().is_some_and(|then| {
            content::holds_state(&key.resource, then)
                && (content::owner_uids(then).any(|uid| uids.contains(uid))
                    || tasks
                        .iter()
                        .any(|task| task.verb != Verb::Skip && needs_claim(task.key, task.item, key)))
        })
    };
    pending_deletions(items).into_iter().filter(is_needed).min()
}

/// Whether the cluster creates the object automatically, without an owner reference.
fn is_automatic(key: &Key, items: &Items) -> bool {
    match (key.resource.to_string().as_str(), key.name.as_str()) {
        ("configmaps", "kube-root-ca.crt") => true,
        ("serviceaccounts", "default") => items[key].then.is_none(),
        ("endpoints", _) => {
            let service = items.get(&Key { resource: selection::resource("", "services"), ..key.clone() });
            // If the Service was not loaded, the Endpoints belong to a Service that a controller creates.
            service.is_none_or(|service| {
                service.then.iter().chain(&service.now).any(|service| service["spec"]["selector"].is_object())
            })
        }
        _ => false,
    }
}

/// Returns the length of the object's owner chain among the restored objects.
fn depth(object: &Value, by_uid: &HashMap<&str, &Value>) -> usize {
    let mut level: HashSet<&str> = HashSet::from([meta::uid(object)]);
    for depth in 0..limits::OWNER_DEPTH_MAX {
        let owners = level.iter().filter_map(|uid| by_uid.get(*uid).copied()).flat_map(content::owner_uids);
        level = owners.filter(|uid| by_uid.contains_key(*uid)).collect();
        if level.is_empty() {
            return depth;
        }
    }
    limits::OWNER_DEPTH_MAX
}

/// Returns the `candidates` that were direct or transitive dependents of `owners`.
pub fn dependents(owners: &Items, mut candidates: Items) -> Items {
    let uid = |item: &Item| item.then.as_ref().map(|then| meta::uid(then).to_owned());
    let mut uids: HashSet<String> = owners.values().filter_map(uid).collect();
    let mut found = Items::new();
    for _ in 0..limits::OWNER_DEPTH_MAX {
        let (owned, rest): (Items, Items) = candidates.into_iter().partition(|(_, item)| {
            item.then.iter().flat_map(content::owner_uids).any(|owner| uids.contains(owner))
        });
        uids.extend(owned.values().filter_map(uid));
        found.extend(owned);
        candidates = rest;
    }
    found
}
