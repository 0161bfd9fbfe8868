//! Validation ratcheting.
//!
//! Correlates values with the old object and determines whether they changed.

use std::cell::RefCell;
use std::collections::{BTreeMap, HashMap};

use serde_json::Value as Json;

use crate::types::{Form, ListKind, Object, Schema};

/// The elements of a map list, indexed by their key fields.
pub(super) struct Elements<'j> {
    names: &'j [String],
    by_key: BTreeMap<Vec<String>, &'j Json>,
}

impl<'j> Elements<'j> {
    /// Indexes a list. Returns `None` unless its list type is `map`.
    pub fn of(list: &'j Json, schema: &'j Schema) -> Option<Self> {
        let Form::List { kind: ListKind::Map(names), .. } = &schema.form else { return None };
        let mut by_key = BTreeMap::new();
        for element in list.as_array()? {
            if let Some(key) = key(element, names) {
                by_key.entry(key).or_insert(element);
            }
        }
        Some(Self { names, by_key })
    }

    /// Returns the element with the same key.
    pub fn find(&self, element: &Json) -> Option<&'j Json> {
        self.by_key.get(&key(element, self.names)?).copied()
    }
}

fn key(element: &Json, names: &[String]) -> Option<Vec<String>> {
    let value = |name| match element.get(name)? {
        Json::Null | Json::Array(_) | Json::Object(_) => None,
        scalar => Some(scalar.to_string()),
    };
    names.iter().map(value).collect()
}

/// A new value paired with its old value, and the nearest ancestor that has such a pair. Used for validation
/// ratcheting: an unchanged value is allowed to violate a rule, because the rule may be newer than the
/// object.
#[derive(Clone, Copy, Default)]
pub(super) struct Pair<'j> {
    current: Option<(&'j Json, &'j Json, &'j Schema)>,
    above: Option<(&'j Json, &'j Json, &'j Schema)>,
}

/// Caches whether an old and a new value are equal, keyed by their memory addresses. Without it, the rules on
/// a list's elements would compare the same list many times.
#[derive(Default)]
pub(super) struct EqualityCache(RefCell<HashMap<(usize, usize), bool>>);

impl<'j> Pair<'j> {
    pub fn root(new: &'j Json, old: Option<&'j Json>, schema: &'j Schema) -> Self {
        Self { current: old.map(|old| (new, old, schema)), above: None }
    }

    /// Descends into a field or map entry.
    pub fn field(self, name: &str) -> Self {
        let Some((new, old, schema)) = self.current else { return self };
        // `apiVersion` and `kind` may differ between API versions, so comparing them is meaningless.
        if self.above.is_none() && matches!(name, "apiVersion" | "kind") {
            return Self::default();
        }
        let below =
            field_schema(schema, name).and_then(|schema| Some((new.get(name)?, old.get(name)?, schema)));
        Self { current: below, above: self.current }
    }

    /// Descends into a list element and its correlated old element.
    pub fn element(self, new: &'j Json, old: Option<&'j Json>) -> Self {
        let Some((_, _, schema)) = self.current else { return self };
        let items = if let Form::List { items, .. } = &schema.form { Some(&**items) } else { None };
        Self { current: items.and_then(|items| Some((new, old?, items))), above: self.current }
    }

    /// Drops the current old and new values, so that ratcheting compares only those of the nearest ancestor.
    /// Used for rules inside `allOf`.
    pub fn compare_ancestor_only(self) -> Self {
        Self { current: None, ..self }
    }

    pub fn is_unchanged(self, compared: &EqualityCache) -> bool {
        let Some((new, old, schema)) = self.current.or(self.above) else { return false };
        let addresses = (std::ptr::from_ref(new).addr(), std::ptr::from_ref(old).addr());
        if let Some(known) = compared.0.borrow().get(&addresses) {
            return *known;
        }
        let unchanged = deep_equal(new, old, schema);
        compared.0.borrow_mut().insert(addresses, unchanged);
        unchanged
    }
}

fn field_schema<'j>(schema: &'j Schema, name: &str) -> Option<&'j Schema> {
    match &schema.form {
        Form::Map { values } => Some(values),
        Form::Object(object) => Object::known_field(object, name),
        _ => None,
    }
}

/// Deep equality that ignores the order of map lists. As upstream, fields without a schema are never equal.
fn deep_equal(new: &Json, old: &Json, schema: &Schema) -> bool {
    match (new, old) {
        (Json::Array(a), Json::Array(b)) => {
            let Some(elements) = Elements::of(old, schema) else { return a == b };
            let Form::List { items, .. } = &schema.form else { return a == b };
            a.len() == b.len()
                && a.iter()
                    .all(|element| elements.find(element).is_some_and(|old| deep_equal(element, old, items)))
        }
        (Json::Object(a), Json::Object(b)) => {
            let is_same = |(name, value): (&String, &Json)| {
                let (Some(old), Some(schema)) = (b.get(name), field_schema(schema, name)) else {
                    return false;
                };
                deep_equal(value, old, schema)
            };
            a.len() == b.len() && a.iter().all(is_same)
        }
        _ => new == old,
    }
}
