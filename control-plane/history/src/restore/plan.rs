//! What a restore does with each object, and in which order. Pure.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    fmt,
    sync::Arc,
};

use api::{GroupResource, meta};
use registry::Resource;
use serde_json::Value;

use super::{Mode, content};
use crate::{
    fields::{self, View},
    limits,
    selection::{self, is_secrets},
    wire::{Fields, Verb},
};

/// What pods need comes first, so that they start once and with all of it. What is not listed comes in the place of the empty text.
/// A new quota refuses everything until its use is counted, so it is last.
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

/// Which object.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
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

/// An object at the moment, and now.
pub struct Item {
    pub row: Arc<Resource>,
    pub then: Option<Value>,
    pub now: Option<Value>,
}

pub type Items = BTreeMap<Key, Item>;

/// What was asked for.
#[derive(Clone, Copy)]
pub struct Intent<'a> {
    pub mode: Mode,
    /// Whether a rollback deletes what was made since.
    pub prune: bool,
    /// The object that was named.
    pub root: &'a Key,
}

/// One thing to do.
pub struct Task<'a> {
    pub key: &'a Key,
    pub item: &'a Item,
    pub verb: Verb,
    pub fields: Fields,
    pub note: Option<String>,
}

/// Creations and updates with owners before their dependents, and then deletions.
pub fn plan<'a>(items: &'a Items, intent: Intent<'_>) -> Vec<Task<'a>> {
    let by_uid: HashMap<&str, &Value> =
        items.values().filter_map(|item| item.then.as_ref()).map(|then| (meta::uid(then), then)).collect();
    let mut tasks: Vec<Task<'a>> =
        items.iter().filter_map(|(key, item)| decide(key, item, items, intent)).collect();
    tasks.sort_by_cached_key(|task| {
        // A controller that finds no claim or password makes an empty or a new one, so these come before their owners.
        let then = task.item.then.as_ref().filter(|then| !content::holds_state(&task.key.resource, then));
        let name = task.key.resource.to_string();
        let rank = |name: &str| ORDER.iter().position(|listed| *listed == name);
        (task.verb == Verb::Delete, then.map_or(0, |then| depth(then, &by_uid)), rank(&name).or(rank("")))
    });
    tasks
}

fn decide<'a>(key: &'a Key, item: &'a Item, items: &Items, intent: Intent<'_>) -> Option<Task<'a>> {
    let task = |verb| Task { key, item, verb, fields: Fields::default(), note: None };
    let skip = |note: &str| Some(Task { note: Some(note.to_owned()), ..task(Verb::Skip) });
    let (is_named, resource) = (key == intent.root, &key.resource);
    let object = item.then.as_ref().or(item.now.as_ref())?;
    if !is_named && is_automatic(key, items) {
        return None;
    }
    let is_controlled = content::controller(object).is_some();
    match (&item.then, &item.now) {
        (Some(then), None) => match content::controller(then) {
            Some(owner) if !content::holds_state(resource, then) => {
                let (kind, name) = (owner["kind"].as_str()?, owner["name"].as_str()?);
                skip(&format!("{kind} {name} makes what it needs itself")).filter(|_| is_named)
            }
            _ if content::has_finished(resource, then) && !is_named => {
                skip("it had finished, and would run again: undelete it by name for that")
            }
            _ => Some(task(Verb::Create)),
        },
        // Creating it fails and says why.
        (Some(_), Some(now)) if meta::is_terminating(now) => Some(task(Verb::Create)),
        (Some(then), Some(now)) => {
            if let Some(volume) =
                content::volume(resource, then).filter(|old| content::volume(resource, now) != Some(*old))
            {
                return skip(&format!(
                    "a new claim has its name: to get the volume {volume} back, stop its pods, delete the claim and undelete it as of this moment"
                ));
            }
            if intent.mode == Mode::Undelete || (is_controlled && !is_named) {
                return None;
            }
            let view = View { with_status: false, hides_values: is_secrets(resource) };
            let fields = fields::compare(now, &content::for_update(resource, then, now), view);
            (!fields.changes.is_empty()).then(|| Task { fields, ..task(Verb::Update) })
        }
        (None, Some(now)) if intent.mode == Mode::Undelete || meta::is_terminating(now) => None,
        (None, Some(_)) if is_controlled && !is_named => None,
        (None, Some(_)) if content::is_claims(resource) => {
            skip("it was made since; a rollback deletes no data")
        }
        (None, Some(_)) if intent.prune => Some(task(Verb::Delete)),
        (None, Some(_)) => skip("it was made since, and only pruning deletes it"),
        (None, None) => None,
    }
}

/// Whether the cluster makes it without naming an owner.
fn is_automatic(key: &Key, items: &Items) -> bool {
    match (key.resource.to_string().as_str(), key.name.as_str()) {
        ("configmaps", "kube-root-ca.crt") => true,
        ("serviceaccounts", "default") => items[key].then.is_none(),
        ("endpoints", _) => {
            let service = items.get(&Key { resource: selection::resource("", "services"), ..key.clone() });
            // Without its Service it belongs to one that a controller makes.
            service.is_none_or(|service| {
                service.then.iter().chain(&service.now).any(|service| service["spec"]["selector"].is_object())
            })
        }
        _ => false,
    }
}

/// How many owners are above an object, among those that are restored.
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

/// Those of `candidates` that belonged to `owners`, directly or through others.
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

#[cfg(test)]
mod tests {
    use registry::Catalog;
    use serde_json::json;

    use super::*;

    /// An object whose UID is its name. An owner with `!` in front is its controller.
    fn object(name: &str, owner: &str, spec: Value) -> Value {
        let uid = owner.trim_start_matches('!');
        let reference =
            json!({"kind": "Owner", "name": uid, "uid": uid, "controller": owner.starts_with('!')});
        let owners = if owner.is_empty() { json!([]) } else { json!([reference]) };
        json!({"metadata": {"name": name, "uid": name, "ownerReferences": owners}, "spec": spec})
    }

    fn items(all: Vec<(&str, Option<Value>, Option<Value>)>) -> Items {
        let catalog = Catalog::builtin();
        let item = |(plural, then, now): (&str, Option<Value>, Option<Value>)| {
            let row = catalog.rows().iter().find(|row| row.plural == plural).unwrap().clone();
            let name = meta::name(then.as_ref().or(now.as_ref()).unwrap()).to_owned();
            (Key { resource: row.group_resource(), namespace: "a".into(), name }, Item { row, then, now })
        };
        all.into_iter().map(item).collect()
    }

    fn steps(items: &Items, mode: Mode, prune: bool, named: &str) -> Vec<String> {
        let root = items.keys().find(|key| key.name == named).unwrap();
        let tasks = plan(items, Intent { mode, prune, root });
        tasks.iter().map(|task| format!("{:?} {}", task.verb, task.key.name)).collect()
    }

    fn gone<'a>(plural: &'a str, name: &str, owner: &str) -> (&'a str, Option<Value>, Option<Value>) {
        (plural, Some(object(name, owner, json!({}))), None)
    }

    #[test]
    fn a_namespace_returns_in_order_and_without_what_controllers_make() {
        let mut done = object("migration", "", json!({}));
        done["status"] = json!({"conditions": [{"type": "Complete", "status": "True"}]});
        let all = items(vec![
            gone("resourcequotas", "quota", ""),
            gone("configmaps", "of-db", "db"),
            gone("configmaps", "kube-root-ca.crt", ""),
            gone("statefulsets", "db", ""),
            gone("pods", "db-0", "!db"),
            gone("persistentvolumeclaims", "data-db-0", "!db"),
            gone("secrets", "password", "!db"),
            ("services", Some(object("svc", "", json!({"selector": {"a": "b"}}))), None),
            gone("endpoints", "svc", ""),
            ("jobs", Some(done), None),
            gone("namespaces", "a", ""),
        ]);
        let expected = [
            "Create a",
            "Create password",
            "Create data-db-0",
            "Create svc",
            "Create db",
            "Skip migration",
            "Create quota",
            "Create of-db",
        ];
        assert_eq!(steps(&all, Mode::Undelete, false, "a"), expected);
        assert!(steps(&all, Mode::Undelete, false, "migration").contains(&"Create migration".to_owned()));
        assert!(steps(&all, Mode::Undelete, false, "db-0").contains(&"Skip db-0".to_owned()));
    }

    #[test]
    fn only_a_rollback_changes_what_exists_and_only_pruning_deletes() {
        let with =
            |name: &str, owner: &str, replicas: i64| Some(object(name, owner, json!({"replicas": replicas})));
        let all = items(vec![
            ("deployments", with("web", "", 1), with("web", "", 2)),
            ("deployments", with("same", "", 1), with("same", "", 1)),
            ("secrets", with("renewed", "!web", 1), with("renewed", "!web", 2)),
            ("configmaps", None, with("new", "", 1)),
            ("persistentvolumeclaims", None, with("data", "", 1)),
        ]);
        assert!(steps(&all, Mode::Undelete, true, "same").is_empty());
        assert_eq!(steps(&all, Mode::Rollback, false, "same"), ["Skip new", "Skip data", "Update web"]);
        assert_eq!(steps(&all, Mode::Rollback, true, "same"), ["Skip data", "Update web", "Delete new"]);
    }

    #[test]
    fn dependents_are_found_through_others_and_a_cycle_ends() {
        let candidates = items(vec![
            gone("statefulsets", "set", "!db"),
            gone("persistentvolumeclaims", "data", "!set"),
            gone("configmaps", "x", "y"),
            gone("configmaps", "y", "x"),
        ]);
        assert_eq!(steps(&candidates, Mode::Undelete, false, "x"), ["Create data", "Create x", "Create y"]);
        let found = dependents(&items(vec![gone("deployments", "db", "")]), candidates);
        assert_eq!(found.keys().map(|key| key.name.as_str()).collect::<Vec<_>>(), ["data", "set"]);
    }
}
