//! Validation ratcheting.
//!
//! Finds values again in the object before, and tells whether they have changed.

use std::cell::RefCell;
use std::collections::{BTreeMap, HashMap};

use serde_json::Value as Json;

use crate::types::{Form, ListKind, Object, Schema};

/// Elements of a list by the fields that identify them.
pub(super) struct Elements<'j> {
    names: &'j [String],
    by_key: BTreeMap<Vec<String>, &'j Json>,
}

impl<'j> Elements<'j> {
    /// `None` if the elements cannot be identified.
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

    /// The element with the same identity.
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

/// A value and the one it replaces, and the closest ones above them. A value that did not change may break a rule: the
/// rule may be younger than the object.
#[derive(Clone, Copy, Default)]
pub(super) struct Pair<'j> {
    current: Option<(&'j Json, &'j Json, &'j Schema)>,
    above: Option<(&'j Json, &'j Json, &'j Schema)>,
}

/// What was compared before, by addresses. Many rules below an unchanged list ask for the same list.
#[derive(Default)]
pub(super) struct Compared(RefCell<HashMap<(usize, usize), bool>>);

impl<'j> Pair<'j> {
    pub fn root(new: &'j Json, old: Option<&'j Json>, schema: &'j Schema) -> Self {
        Self { current: old.map(|old| (new, old, schema)), above: None }
    }

    /// The value of a field or of an entry.
    pub fn field(self, name: &str) -> Self {
        let Some((new, old, schema)) = self.current else { return self };
        // All versions have other ones, so they say nothing.
        if self.above.is_none() && matches!(name, "apiVersion" | "kind") {
            return Self::default();
        }
        let below =
            field_schema(schema, name).and_then(|schema| Some((new.get(name)?, old.get(name)?, schema)));
        Self { current: below, above: self.current }
    }

    /// An element of a list with the one that it replaces.
    pub fn element(self, new: &'j Json, old: Option<&'j Json>) -> Self {
        let Some((_, _, schema)) = self.current else { return self };
        let items = if let Form::List { items, .. } = &schema.form { Some(&**items) } else { None };
        Self { current: items.and_then(|items| Some((new, old?, items))), above: self.current }
    }

    /// Within `allOf`, only what is above counts.
    pub fn only_above(self) -> Self {
        Self { current: None, ..self }
    }

    pub fn is_unchanged(self, compared: &Compared) -> bool {
        let Some((new, old, schema)) = self.current.or(self.above) else { return false };
        let addresses = (std::ptr::from_ref(new).addr(), std::ptr::from_ref(old).addr());
        if let Some(known) = compared.0.borrow().get(&addresses) {
            return *known;
        }
        let unchanged = same(new, old, schema);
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

/// Equality that ignores the order of lists whose elements can be identified. Fields without a schema are never the
/// same, as upstream has it.
fn same(new: &Json, old: &Json, schema: &Schema) -> bool {
    match (new, old) {
        (Json::Array(a), Json::Array(b)) => {
            let Some(elements) = Elements::of(old, schema) else { return a == b };
            let Form::List { items, .. } = &schema.form else { return a == b };
            a.len() == b.len()
                && a.iter().all(|element| elements.find(element).is_some_and(|old| same(element, old, items)))
        }
        (Json::Object(a), Json::Object(b)) => {
            let is_same = |(name, value): (&String, &Json)| {
                let (Some(old), Some(schema)) = (b.get(name), field_schema(schema, name)) else {
                    return false;
                };
                same(value, old, schema)
            };
            a.len() == b.len() && a.iter().all(is_same)
        }
        _ => new == old,
    }
}
