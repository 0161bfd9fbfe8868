//! Validation of lists whose `x-kubernetes-list-type` is `set` or `map`, and of embedded resources.

use std::cell::OnceCell;
use std::collections::{BTreeSet, HashMap};

use serde_json::{Map, Value};

use super::{ListKind, Node, Path};
use crate::status::Cause;

/// Matches list items to their previous versions by map key, for validation ratcheting. As in Kubernetes,
/// lists without keys, including sets, are compared as a whole.
pub(super) struct OldItems<'a> {
    kind: &'a ListKind,
    items: &'a [Value],
    /// The old items, indexed by identity. Built lazily, the first time an item is not found at the same
    /// position in the old list.
    by_identity: OnceCell<HashMap<String, &'a Value>>,
}

impl<'a> OldItems<'a> {
    pub(super) fn new(node: &'a Node, old: Option<&'a Value>) -> Self {
        let kind = node.list.as_ref().unwrap_or(&ListKind::Atomic);
        let items = old.and_then(Value::as_array).map_or(&[][..], Vec::as_slice);
        Self { kind, items, by_identity: OnceCell::new() }
    }

    /// Returns the old version of `item`, which is now at index `at`.
    pub(super) fn of(&self, at: usize, item: &Value) -> Option<&'a Value> {
        let ListKind::Map { keys } = self.kind else { return None };
        let is_same = |other: &&Value| keys.iter().all(|key| other.get(key) == item.get(key));
        if self.items.is_empty() {
            return None;
        }
        self.items.get(at).filter(is_same).or_else(|| {
            let all = || self.items.iter().rev().map(|old| (identity(self.kind, old), old)).collect();
            self.by_identity.get_or_init(all).get(&identity(self.kind, item)).copied()
        })
    }
}

/// Returns an item's identity as canonical JSON.
fn identity(kind: &ListKind, item: &Value) -> String {
    crate::json::canonical(&display_identity(kind, item))
}

fn display_identity(kind: &ListKind, item: &Value) -> Value {
    match kind {
        ListKind::Atomic | ListKind::Set => item.clone(),
        ListKind::Map { keys } => {
            let found = keys.iter().filter_map(|key| Some((key.clone(), item.get(key)?.clone())));
            Value::Object(found.collect::<Map<_, _>>())
        }
    }
}

/// Reports duplicate items in set and map lists, once per value.
pub(super) fn duplicates(node: &Node, value: &Value, path: &Path<'_>, causes: &mut Vec<Cause>) {
    match value {
        Value::Object(map) => {
            for (key, value) in map {
                if let Some((of, path)) = child(node, path, key) {
                    duplicates(of, value, &path, causes);
                }
            }
        }
        Value::Array(list) => {
            if let Some(kind) = node.list.as_ref().filter(|kind| **kind != ListKind::Atomic) {
                report_duplicates(list.iter().map(|item| display_identity(kind, item)), path, causes);
            }
            if let Some(of) = &node.items {
                for (at, item) in list.iter().enumerate() {
                    duplicates(of, item, &path.index(at), causes);
                }
            }
        }
        _ => {}
    }
}

/// Returns the schema and the path of a field or a map entry.
fn child<'a>(node: &'a Node, path: &'a Path<'a>, key: &'a str) -> Option<(&'a Node, Path<'a>)> {
    match node.property(key) {
        Some(of) => Some((of, path.key(key))),
        None => Some((node.additional.as_deref()?, Path::Subscript(path, key))),
    }
}

fn report_duplicates(items: impl Iterator<Item = Value>, path: &Path<'_>, causes: &mut Vec<Cause>) {
    let (mut seen, mut named) = (BTreeSet::new(), BTreeSet::new());
    for (at, item) in items.enumerate() {
        let text = crate::json::canonical(&item);
        if !seen.insert(text.clone()) && named.insert(text) {
            causes.push(Cause::duplicate(path.index(at).to_string(), &item));
        }
    }
}

/// Checks that embedded resources have an `apiVersion` and a `kind`.
pub(super) fn validate_embedded(node: &Node, value: &Value, path: &Path<'_>, causes: &mut Vec<Cause>) {
    match value {
        Value::Object(map) => {
            if node.embedded {
                for key in ["apiVersion", "kind"] {
                    let at = path.key(key).to_string();
                    match map.get(key) {
                        None => causes.push(Cause::required(at, "")),
                        Some(Value::String(text)) if text.is_empty() => {
                            causes.push(Cause::invalid(at, &text.as_str().into(), "must not be empty"));
                        }
                        Some(Value::String(_)) => {}
                        Some(other) => causes.push(Cause::invalid(at, other, "must be a string")),
                    }
                }
            }
            for (key, value) in map {
                if let Some((of, path)) = child(node, path, key) {
                    validate_embedded(of, value, &path, causes);
                }
            }
        }
        Value::Array(list) => {
            if let Some(of) = &node.items {
                for (at, item) in list.iter().enumerate() {
                    validate_embedded(of, item, &path.index(at), causes);
                }
            }
        }
        _ => {}
    }
}
