//! Predicts how controllers and the garbage collector react to each step, and amends steps that would lose
//! data. Performs no I/O.

use std::collections::{HashMap, HashSet};

use api::meta;
use serde_json::Value;

use super::{
    content, credentials, is_container,
    plan::{Item, Items, Key, Task, claim_ordinal, ordinals},
};
use crate::wire::Verb;

pub const STATEFUL_SETS: &str = "statefulsets.apps";
const AUTOSCALERS: &str = "horizontalpodautoscalers.autoscaling";
const RETENTION: &str = "persistentVolumeClaimRetentionPolicy";
const RECLAIM: &str = "persistentVolumeReclaimPolicy";

/// Returns whether predicting a task's effects requires the current state of other objects.
pub fn needs_present(task: &Task<'_>) -> bool {
    match task.verb {
        Verb::Create | Verb::Update => {
            [STATEFUL_SETS, AUTOSCALERS].contains(&task.key.resource.to_string().as_str())
        }
        Verb::Delete => true,
        Verb::Skip => false,
    }
}

/// Amends or refuses the restore tasks that would lose data. `present` holds the current objects that the
/// tasks can affect. It has StatefulSets in full, and only the metadata that `content::outline` keeps for
/// other objects.
pub fn review<'a>(mut tasks: Vec<Task<'a>>, items: &Items, present: &'a Items) -> Vec<Task<'a>> {
    let mut collector = Collector::new(present);
    let pruned: HashSet<&Key> =
        tasks.iter().filter(|task| task.verb == Verb::Delete).map(|task| task.key).collect();
    // The plan orders StatefulSets before autoscalers, so autoscalers act on the restored state.
    let mut restored_sets: HashMap<&Key, Value> = HashMap::new();
    for task in &mut tasks {
        let (key, item) = (task.key, task.item);
        match (task.verb, &item.then, &item.now) {
            (Verb::Delete, _, Some(now)) => {
                review_deletion(task, now, items, &mut collector);
                task.collected.retain(|(key, _)| !pruned.contains(key));
            }
            (Verb::Create | Verb::Update, Some(then), now) => match key.resource.to_string().as_str() {
                STATEFUL_SETS => {
                    review_set(task, then, now.as_ref(), present);
                    restored_sets.insert(key, task.amended.as_ref().unwrap_or(then).clone());
                }
                AUTOSCALERS => review_autoscaler(task, then, &restored_sets, present),
                "persistentvolumes" => review_volume(task, then, now.as_ref()),
                _ => {}
            },
            _ => {}
        }
    }
    tasks
}

fn review_deletion<'a>(task: &mut Task<'a>, now: &'a Value, items: &Items, collector: &mut Collector<'a>) {
    let victims = collector.cascade(meta::uid(now));
    let mut collected = Vec::new();
    for &(key, item, object) in victims.iter().filter(|(key, _, object)| {
        !content::is_derived(&key.resource, object) || content::is_claims(&key.resource)
    }) {
        let existed = items.get(key).is_some_and(|item| item.then.is_some());
        if existed
            || content::holds_data(&key.resource, object)
            || is_container(&key.resource)
            || credentials::is_record(key)
        {
            task.spared.push(key);
        } else {
            collected.push((key, item));
        }
    }
    // Also check each StatefulSet's retention policy, because its controller may not have set owner
    // references on the claims yet.
    for (key, set) in victims.iter().map(|&(key, _, object)| (key, object)).chain([(task.key, now)]) {
        if set["spec"][RETENTION]["whenDeleted"] == "Delete" {
            task.spared.extend(claims(key, set, collector.present).into_iter().map(|(claim, _)| claim));
        }
    }
    if !task.spared.is_empty() {
        task.spared.sort();
        task.spared.dedup();
        task.refuse("it is not deleted, because the garbage collector would then delete data or older objects that it owns");
        return;
    }
    task.collected = collected;
    for object in victims.iter().map(|victim| victim.2).chain([now]) {
        collector.live.remove(meta::uid(object));
    }
    if meta::finalizers(now).next().is_some() {
        task.notes.push("it has finalizers, whose controllers may delete more".to_owned());
    }
}

fn review_set<'a>(task: &mut Task<'a>, then: &Value, now: Option<&Value>, present: &'a Items) {
    task.spared = scaled_away(task.key, then, now, present);
    if !task.spared.is_empty() {
        let mut set = then.clone();
        set["spec"][RETENTION]["whenScaled"] = "Retain".into();
        task.amend(
            set,
            "whenScaled is Retain instead of Delete, which would delete the claims of the removed replicas",
        );
    }
}

fn review_autoscaler<'a>(
    task: &mut Task<'a>,
    then: &Value,
    restored_sets: &HashMap<&Key, Value>,
    present: &'a Items,
) {
    let target = &then["spec"]["scaleTargetRef"];
    let Some(name) = target["name"].as_str().filter(|_| target["kind"] == "StatefulSet") else { return };
    let key = Key::new(crate::selection::resource("apps", "statefulsets"), &task.key.namespace, name);
    let Some(set) = restored_sets.get(&key).or_else(|| present.get(&key)?.now.as_ref()) else { return };
    let mut capped = set.clone();
    capped["spec"]["replicas"] = then["spec"]["maxReplicas"].clone();
    task.spared = scaled_away(&key, &capped, Some(set), present);
    if !task.spared.is_empty() {
        task.refuse("its maxReplicas would scale down a StatefulSet that has whenScaled: Delete, which would delete claims");
    }
}

fn review_volume(task: &mut Task<'_>, then: &Value, now: Option<&Value>) {
    let is_at_risk = match now {
        Some(now) => now["spec"][RECLAIM] == "Retain" && now["status"]["phase"] != "Bound",
        // A recreated volume whose claim is missing is released immediately. A local volume is instead
        // made to wait for its claim.
        None => then["spec"]["claimRef"]["uid"].is_string() && !content::is_local_volume(then),
    };
    if is_at_risk && then["spec"][RECLAIM] != "Retain" {
        let mut volume = then.clone();
        volume["spec"][RECLAIM] = "Retain".into();
        task.amend(
            volume,
            "its reclaim policy is Retain: it is not bound, so the earlier policy could erase its data",
        );
    }
}

/// The claims that the StatefulSet controller may delete under the spec `next`, but not under the spec `now`.
fn scaled_away<'a>(key: &Key, next: &Value, now: Option<&Value>, present: &'a Items) -> Vec<&'a Key> {
    let deletes = |set: &Value, ordinal: i64| {
        set["spec"][RETENTION]["whenScaled"] == "Delete" && !ordinals(set).contains(&ordinal)
    };
    let is_lost = |ordinal| deletes(next, ordinal) && now.is_none_or(|now| !deletes(now, ordinal));
    claims(key, next, present)
        .into_iter()
        .filter(|(_, ordinal)| is_lost(*ordinal))
        .map(|(claim, _)| claim)
        .collect()
}

/// The existing claims of a StatefulSet, with their ordinals.
fn claims<'a>(key: &Key, set: &Value, present: &'a Items) -> Vec<(&'a Key, i64)> {
    present.keys().filter_map(|claim| Some((claim, claim_ordinal(key, set, claim)?))).collect()
}

type Dependent<'a> = (&'a Key, &'a Item, &'a Value);

/// A model of the garbage collector, which deletes an object once all of its owners are gone.
struct Collector<'a> {
    present: &'a Items,
    by_owner: HashMap<&'a str, Vec<Dependent<'a>>>,
    /// The UIDs of the objects that remain after the deletions accepted so far.
    live: HashSet<&'a str>,
}

impl<'a> Collector<'a> {
    fn new(present: &'a Items) -> Self {
        let mut collector = Self { present, by_owner: HashMap::new(), live: HashSet::new() };
        for (key, item) in present {
            let Some(now) = item.now.as_ref().filter(|now| !meta::is_terminating(now)) else { continue };
            collector.live.insert(meta::uid(now));
            for owner in content::owner_uids(now) {
                collector.by_owner.entry(owner).or_default().push((key, item, now));
            }
        }
        collector
    }

    /// Returns the objects that would be garbage collected if the object with this UID were deleted.
    fn cascade(&self, uid: &'a str) -> Vec<Dependent<'a>> {
        let (mut gone, mut queue, mut victims) = (HashSet::from([uid]), vec![uid], Vec::new());
        while let Some(owner) = queue.pop() {
            for &(key, item, object) in self.by_owner.get(owner).into_iter().flatten() {
                let remains = |uid: &str| self.live.contains(uid) && !gone.contains(uid);
                if remains(meta::uid(object)) && !content::owner_uids(object).any(remains) {
                    gone.insert(meta::uid(object));
                    queue.push(meta::uid(object));
                    victims.push((key, item, object));
                }
            }
        }
        victims
    }
}
