//! Lists whose items have an identity, and whole objects of the API inside a custom resource.

use std::cell::OnceCell;
use std::collections::{BTreeSet, HashMap};

use serde_json::{Map, Value};

use super::{ListKind, Node, Path};
use crate::status::Cause;

/// The items of a list as they were before an update, by the keys that make each the same one. Lists without keys, sets too,
/// are judged as a whole, as upstream judges them.
pub(super) struct Before<'a> {
    kind: &'a ListKind,
    items: &'a [Value],
    /// Made when an item is not where it was.
    by_identity: OnceCell<HashMap<String, &'a Value>>,
}

impl<'a> Before<'a> {
    pub(super) fn new(node: &'a Node, old: Option<&'a Value>) -> Self {
        let kind = node.list.as_ref().unwrap_or(&ListKind::Atomic);
        let items = old.and_then(Value::as_array).map_or(&[][..], Vec::as_slice);
        Self { kind, items, by_identity: OnceCell::new() }
    }

    /// What the item at this place was before.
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

/// What makes an item the same one.
fn identity(kind: &ListKind, item: &Value) -> String {
    crate::json::canonical(&shown_identity(kind, item))
}

fn shown_identity(kind: &ListKind, item: &Value) -> Value {
    match kind {
        ListKind::Atomic | ListKind::Set => item.clone(),
        ListKind::Map { keys } => {
            let found = keys.iter().filter_map(|key| Some((key.clone(), item.get(key)?.clone())));
            Value::Object(found.collect::<Map<_, _>>())
        }
    }
}

/// Items that are there twice in a set or a map, each named once.
pub(super) fn duplicates(node: &Node, value: &Value, path: &Path<'_>, causes: &mut Vec<Cause>) {
    match value {
        Value::Object(map) => {
            for (key, value) in map {
                if let Some(of) = node.property(key).or(node.additional.as_deref()) {
                    duplicates(of, value, &path.key(key), causes);
                }
            }
        }
        Value::Array(list) => {
            if let Some(kind) = node.list.as_ref().filter(|kind| **kind != ListKind::Atomic) {
                repeated(list.iter().map(|item| shown_identity(kind, item)), path, causes);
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

fn repeated(items: impl Iterator<Item = Value>, path: &Path<'_>, causes: &mut Vec<Cause>) {
    let (mut seen, mut named) = (BTreeSet::new(), BTreeSet::new());
    for (at, item) in items.enumerate() {
        let text = crate::json::canonical(&item);
        if !seen.insert(text.clone()) && named.insert(text) {
            causes.push(Cause::duplicate(path.index(at).to_string(), &item));
        }
    }
}

/// Objects of the API inside a custom resource must say what they are.
pub(super) fn embedded(node: &Node, value: &Value, path: &Path<'_>, causes: &mut Vec<Cause>) {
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
                if let Some(of) = node.property(key).or(node.additional.as_deref()) {
                    embedded(of, value, &path.key(key), causes);
                }
            }
        }
        Value::Array(list) => {
            if let Some(of) = &node.items {
                for (at, item) in list.iter().enumerate() {
                    embedded(of, item, &path.index(at), causes);
                }
            }
        }
        _ => {}
    }
}
