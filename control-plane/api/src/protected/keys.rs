//! Decides who may change a label or an annotation (invariant C13).
//!
//! Kubernetes treats most metadata as inert, so it lets even a status update or a pod binding change it. A
//! key that makes Kontiki act would therefore widen those permissions, unless a [`KeyRow`] names its writers.

use serde_json::Value;

use super::{Requester, Writer, is_administrator, key_table::KEY_TABLE, matches};
use crate::meta;

/// A class of label and annotation keys. A trailing `*` in a pattern matches any suffix.
#[derive(Debug)]
#[non_exhaustive]
pub struct KeyRow {
    /// Identifies this class in error messages and RBAC rules, like [`Row::id`](super::Row::id).
    pub id: &'static str,
    /// Patterns for the API group and the resource on which the keys have a meaning.
    pub resource: (&'static str, &'static str),
    /// The key patterns.
    pub keys: &'static [&'static str],
    /// The users who may add, change or remove the keys, in addition to administrators.
    pub writers: &'static [KeyWriter],
}

impl KeyRow {
    /// Whether components maintain the keys. Settings and commands belong to the object's users instead.
    fn is_state(&self) -> bool {
        !self.writers.iter().any(|of| matches!(of, KeyWriter::Editor | KeyWriter::Permission(_, "pods/exec")))
    }
}

/// Users who may write a class of keys. They must also pass regular authorization.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyWriter {
    /// The users that this writer includes.
    Is(Writer),
    /// The user who creates the object.
    Creator,
    /// Users who may write the object itself, and not only one of its subresources.
    Editor,
    /// Users with this permission (verb, resource) for the object's API group, namespace and name.
    Permission(&'static str, &'static str),
}

/// A create or an update.
#[derive(Clone, Copy, Debug)]
pub struct Write<'a> {
    /// The API group and the resource.
    pub resource: (&'a str, &'a str),
    /// The subresource, or empty.
    pub subresource: &'a str,
    /// The stored object, or `None` for a create.
    pub old: Option<&'a Value>,
    /// The object to store.
    pub new: &'a Value,
}

impl<'a> Write<'a> {
    /// Returns the keys that `requester` changes without being one of their writers.
    pub fn forbidden_keys(&self, requester: &dyn Requester) -> Vec<(&'a str, &'static KeyRow)> {
        let (changed, mut forbidden) = (self.changed_keys(), Vec::new());
        for row in self.rows() {
            let mut keys = changed.iter().filter(|key| row.keys.iter().any(|of| matches(of, key))).peekable();
            if keys.peek().is_some()
                && !row.writers.iter().any(|writer| self.is_by(*writer, requester))
                && !is_administrator(requester, row.id)
            {
                forbidden.extend(keys.map(|key| (*key, row)));
            }
        }
        forbidden
    }

    /// Returns the changed keys that hold the state of a component, as opposed to a user's settings.
    pub fn state_keys(&self) -> Vec<&'a str> {
        let mut keys = self.changed_keys();
        keys.retain(|key| {
            self.rows().any(|row| row.is_state() && row.keys.iter().any(|of| matches(of, key)))
        });
        keys
    }

    /// Returns the classes of keys that have restricted writers on this resource.
    fn rows(&self) -> impl Iterator<Item = &'static KeyRow> {
        KEY_TABLE.iter().filter(move |row| {
            matches(row.resource.1, self.resource.1)
                && matches(row.resource.0, self.resource.0)
                && !row.writers.contains(&KeyWriter::Is(Writer::Authorized))
        })
    }

    fn changed_keys(&self) -> Vec<&'a str> {
        let entries = |map: &'a Value| map.as_object().into_iter().flatten();
        let mut changed = Vec::new();
        for field in ["labels", "annotations"] {
            let [old, new] = [self.old.unwrap_or(&Value::Null), self.new].map(|of| &of["metadata"][field]);
            let written = entries(new).filter(|(key, value)| old.get(key) != Some(value));
            let removed = entries(old).filter(|(key, _)| new.get(key).is_none());
            changed.extend(written.chain(removed).map(|(key, _)| key.as_str()));
        }
        changed
    }

    fn is_by(&self, writer: KeyWriter, requester: &dyn Requester) -> bool {
        let (namespace, name) = (meta::namespace(self.new), meta::name(self.new));
        let may = |verb, resource| requester.may(verb, self.resource.0, resource, namespace, name);
        match writer {
            KeyWriter::Is(writer) => writer.includes(requester, name),
            KeyWriter::Creator => self.old.is_none(),
            KeyWriter::Editor => {
                self.subresource.is_empty() || may("patch", self.resource.1) || may("update", self.resource.1)
            }
            KeyWriter::Permission(verb, resource) => may(verb, resource),
        }
    }
}
