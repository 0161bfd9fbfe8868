//! Flattens an object into the fields that are compared (rule 2).

use std::{collections::BTreeMap, sync::LazyLock};

use api::meta;
use regex::Regex;
use serde_json::Value;

use crate::objects::kind;

/// A kind, an object's name, and the keys that lead to a field.
pub(super) type Path = Vec<String>;
/// Scalar values as JSON, by their keys.
pub(super) type Fields = BTreeMap<Path, String>;

/// Fields that identify an object, and so are not part of its content.
const IDENTITY: &[&str] =
    &[".apiVersion", ".kind", ".metadata.creationTimestamp", ".metadata.name", ".metadata.uid"];
/// The names, at any depth, of the fields that hold a counter or a choice of the cluster.
const ASSIGNED_FIELDS: &[&str] =
    &["generation", "managedFields", "nodeName", "nodePort", "observedGeneration", "resourceVersion"];
/// Matches UIDs, RFC 3339 timestamps, the addresses of pods and Services, and the name of a pod's token volume.
static ASSIGNED_VALUES: LazyLock<Regex> = LazyLock::new(|| {
    let uid = "[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}";
    let time = "[0-9]{4}-[0-9]{2}-[0-9]{2}T[0-9:.]{8,}(Z|[+-][0-9]{2}:[0-9]{2})?";
    Regex::new(&format!(r"{uid}|{time}|10\.(96|244)\.[0-9]+\.[0-9]+|kube-api-access-[a-z0-9]+"))
        .expect("the pattern is valid")
});

/// Replaces the parts of a value that differ in every cluster.
pub(super) fn normalize(value: &str) -> String {
    ASSIGNED_VALUES.replace_all(value, "*").into_owned()
}

/// Returns the kind and the name. Objects with the same `generateName` share one.
pub(super) fn identity(object: &Value) -> Path {
    let generated = object["metadata"]["generateName"].as_str().map(|prefix| format!("{prefix}*"));
    let name = format!("{}/{}", meta::namespace(object), generated.as_deref().unwrap_or(meta::name(object)));
    vec![kind(object).to_owned(), normalize(name.trim_start_matches('/'))]
}

/// Returns the fields that no rule ignores, or `None` if one ignores the whole kind. Null has no fields.
pub(super) fn fields(object: &Value, rules: &[String]) -> Option<Fields> {
    let rules = rules.iter().map(|rule| rule.split_at(rule.find('.').unwrap_or(rule.len())));
    let selected = rules.filter(|(selected, _)| ["*", kind(object)].contains(selected));
    let ignored: Vec<_> = selected.map(|(_, path)| path).chain(IDENTITY.iter().copied()).collect();
    let mut fields = Fields::new();
    flatten(object, &mut Vec::new(), &ignored, &mut fields);
    // Generations depend on the number of attempts, but the status must catch up with the last one.
    let conditions = object["status"]["conditions"].as_array();
    let conditions = conditions.filter(|_| !ignored.contains(&".status.conditions")).into_iter().flatten();
    let observed = |it: &Value| it["observedGeneration"].as_i64();
    if let Some(observed) = observed(&object["status"]).or_else(|| conditions.filter_map(observed).max())
        && !ignored.contains(&".status")
        && !meta::is_terminating(object)
    {
        let state = if object["metadata"]["generation"] == observed { "current" } else { "outdated" };
        let mut path = vec!["status".to_owned(), "observedGeneration".to_owned()];
        flatten(&state.into(), &mut path, &ignored, &mut fields);
    }
    (!ignored.contains(&"")).then_some(fields)
}

/// Returns the `fields` of the `value` at `path`, with list items in their actual order.
pub(super) fn in_order<'a>(value: &Value, path: &Path, fields: &'a Fields) -> Vec<(&'a Path, &'a String)> {
    let mut children: Vec<(String, &Value)> =
        value.as_object().into_iter().flatten().map(|(key, child)| (key.clone(), child)).collect();
    children.sort_by(|a, b| a.0.cmp(&b.0));
    if let Value::Array(items) = value {
        children.extend(list_keys(items, path).into_iter().zip(items));
    }
    let nested =
        children.into_iter().flat_map(|(key, child)| in_order(child, &[&path[..], &[key]].concat(), fields));
    fields.get_key_value(path).into_iter().chain(nested).collect()
}

/// Returns keys as the user writes them, such as `.spec.replicas`.
pub(super) fn dotted(keys: &[String]) -> String {
    keys.iter().flat_map(|key| [".", key]).collect()
}

fn flatten(value: &Value, path: &mut Path, ignored: &[&str], fields: &mut Fields) {
    let children: Vec<(String, &Value)> = match value {
        _ if value.is_null() || ignored.contains(&dotted(path).as_str()) => return,
        Value::Object(map) if !map.is_empty() || !matters_if_empty(path) => {
            let content = map.iter().filter(|(key, _)| !ASSIGNED_FIELDS.contains(&key.as_str()));
            content.map(|(key, child)| (key.clone(), child)).collect()
        }
        Value::Array(items) => list_keys(items, path).into_iter().zip(items).collect(),
        scalar => return drop(fields.insert(path.clone(), scalar.to_string())),
    };
    for (key, child) in children {
        path.push(key);
        flatten(child, path, ignored, fields);
        path.pop();
    }
}

/// Identifies items by name if possible, because their order often depends on timing or on a hash map.
fn list_keys(items: &[Value], path: &Path) -> Vec<String> {
    let is_set = path.last().is_some_and(|key| key == "finalizers");
    let unique = |pointer: &&str| {
        let keys: Vec<_> = items.iter().map(|it| Some(normalize(it.pointer(pointer)?.as_str()?))).collect();
        let keys: Vec<_> = keys.into_iter().collect::<Option<_>>()?;
        (std::collections::BTreeSet::from_iter(&keys).len() == keys.len()).then_some(keys)
    };
    let pointers: &[&str] = if is_set { &[""] } else { &["/name", "/type", "/targetRef/name", "/ip"] };
    pointers.iter().find_map(unique).unwrap_or_else(|| (0..items.len()).map(|at| at.to_string()).collect())
}

/// Whether `{}` differs from an absent value. An empty NetworkPolicy rule or selector matches everything.
fn matters_if_empty(path: &Path) -> bool {
    path.last()
        .is_some_and(|key| key.parse::<usize>().is_ok() || key == "namespaceSelector" || key == "podSelector")
}
