//! Schema-directed traversal of objects: listing fields, comparing and merging.
//!
//! The schema determines field granularity. Scalars, atomic lists and atomic maps are leaves. Objects,
//! granular maps, keyed lists and sets are traversed. Where a custom resource has no schema
//! (`x-kubernetes-preserve-unknown-fields`), the type is deduced from the value: objects are granular maps,
//! and everything else is a leaf. Untyped fields of built-in kinds (`RawExtension`) are leaves.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::{Map, Value};

use super::set::{Element, Set};
use crate::schema::{ListKind, Shape, Table, TypeId, is_always_serialized};

/// How to traverse a value.
pub(super) enum Walk<'a> {
    Leaf,
    /// An object or a map. The type is `None` if it is deduced from the value.
    Fields(Option<TypeId>),
    /// A list whose items are identified by key or by value.
    Items {
        item: TypeId,
        keys: Option<&'a [String]>,
    },
}

pub(super) fn walk(table: &Table, ty: Option<TypeId>) -> Walk<'_> {
    let Some(id) = ty else { return Walk::Fields(None) };
    match &table.get(id).shape {
        Shape::Object { atomic: false, .. } | Shape::Map { atomic: false, .. } => Walk::Fields(ty),
        Shape::Any if table.is_custom() => Walk::Fields(None),
        Shape::List { item, kind: ListKind::Map { keys } } => Walk::Items { item: *item, keys: Some(keys) },
        Shape::List { item, kind: ListKind::Set } => Walk::Items { item: *item, keys: None },
        _ => Walk::Leaf,
    }
}

/// Returns a field's type, and whether it is a declared field rather than a map key.
pub(super) fn field_type(table: &Table, ty: Option<TypeId>, name: &str) -> (Option<TypeId>, bool) {
    let Some(ty) = ty else { return (None, false) };
    match table.field(ty, name) {
        // Object references are atomic, except for a PersistentVolume's: its user names the claim, and the
        // controller adds the UID. A deduced type makes the fields separate.
        Some(_) if name == "claimRef" && !table.is_custom() => (None, true),
        Some(field) => (Some(field.ty), true),
        None => match &table.get(ty).shape {
            Shape::Map { value, .. } => (Some(*value), false),
            _ => (None, false),
        },
    }
}

/// If the field is a struct or list that exists whenever its parent does, returns its empty value. No client
/// adds or removes such a field.
pub(super) fn implicit_value(table: &Table, ty: Option<TypeId>, name: &str) -> Option<Value> {
    let field = table.field(ty?, name)?;
    match walk(table, Some(field.ty)) {
        Walk::Fields(_) => is_always_serialized(table, field).then(|| Value::Object(Map::new())),
        Walk::Items { .. } => {
            let is_optional = table.is_custom() || field.go.omit_empty || field.go.omit_zero;
            (!is_optional).then(|| Value::Array(Vec::new()))
        }
        Walk::Leaf => None,
    }
}

/// Returns the path element that identifies a list item, or `None` if a keyed item has none of its key
/// fields. Validation rejects such items.
pub(super) fn identity(
    table: &Table,
    item: TypeId,
    keys: Option<&[String]>,
    value: &Value,
) -> Option<Element> {
    let Some(keys) = keys else { return Some(Element::Item(crate::json::canonical(value))) };
    // Fast path: most lists have a single string key, which can be encoded without an intermediate object.
    if let [name] = keys
        && let Some(Value::String(text)) = value.get(name)
    {
        let mut key = String::with_capacity(name.len() + text.len() + 7);
        key.push_str("{\"");
        crate::json::push_escaped(&mut key, name);
        key.push_str("\":\"");
        crate::json::push_escaped(&mut key, text);
        key.push_str("\"}");
        return Some(Element::Key(key));
    }
    let mut key = Map::new();
    for name in keys {
        let default = || table.field(item, name).and_then(|field| field.default.clone());
        if let Some(part) = value.get(name).filter(|part| !part.is_null()).cloned().or_else(default) {
            key.insert(name.clone(), part);
        }
    }
    (!key.is_empty()).then(|| Element::Key(crate::json::canonical(&Value::Object(key))))
}

/// Whether `value` has fields or items that are merged separately.
fn has_parts(table: &Table, ty: Option<TypeId>, value: &Value) -> bool {
    match (walk(table, ty), value) {
        (Walk::Fields(_), Value::Object(map)) => !map.is_empty(),
        (Walk::Items { .. }, Value::Array(list)) => !list.is_empty(),
        _ => false,
    }
}

/// Returns the fields that are set in `value`.
pub fn fields(table: &Table, ty: TypeId, value: &Value) -> Set {
    named(table, Some(ty), value)
}

fn named(table: &Table, ty: Option<TypeId>, value: &Value) -> Set {
    match (walk(table, ty), value) {
        (Walk::Fields(id), Value::Object(map)) => {
            let mut set = Set::default();
            for (name, value) in map {
                let (ty, declared) = field_type(table, id, name);
                let mut below = named(table, ty, value);
                below.here |= !declared || value.is_null() || value.as_object().is_some_and(Map::is_empty);
                set.insert(Element::Field(name.clone()), below);
            }
            set
        }
        (Walk::Items { item, keys }, Value::Array(list)) => {
            let mut set = Set::default();
            for value in list {
                if let Some(id) = identity(table, item, keys, value) {
                    let mut below = named(table, Some(item), value);
                    below.here = true;
                    set.insert(id, below);
                }
            }
            set
        }
        _ => Set::leaf(),
    }
}

/// How a new object differs from an old one.
#[derive(Debug, Default)]
pub struct Difference {
    /// Fields present only in the new object.
    pub added: Set,
    /// Fields whose value changed.
    pub modified: Set,
    /// Fields present only in the old object.
    pub removed: Set,
}

impl Difference {
    /// Added and modified fields.
    pub fn changed(&self) -> Set {
        let mut changed = self.added.clone();
        changed.add(self.modified.clone());
        changed
    }

    /// Whether no field was added, modified or removed.
    pub fn is_empty(&self) -> bool {
        self.added.is_empty() && self.modified.is_empty() && self.removed.is_empty()
    }

    /// See [`Set::strip_identity`].
    pub fn strip_identity(&mut self) {
        self.added.strip_identity();
        self.modified.strip_identity();
        self.removed.strip_identity();
    }
}

/// Compares two objects of type `ty`.
pub fn compare(table: &Table, ty: TypeId, old: &Value, new: &Value) -> Difference {
    let mut difference = Difference::default();
    differ(table, Some(ty), Some(old), Some(new), &mut difference);
    difference
}

fn differ(
    table: &Table,
    ty: Option<TypeId>,
    old: Option<&Value>,
    new: Option<&Value>,
    into: &mut Difference,
) {
    match (old, new) {
        (None, None) => {}
        (None, Some(new)) => into.added.add(subtree_fields(table, ty, new)),
        (Some(old), None) => into.removed.add(subtree_fields(table, ty, old)),
        (Some(old), Some(new)) => match (walk(table, ty), old, new) {
            (Walk::Fields(id), Value::Object(old), Value::Object(new)) => {
                let existing = old.iter().map(|(name, old)| (name, Some(old), new.get(name)));
                let added = new.iter().filter(|(name, _)| !old.contains_key(*name));
                for (name, old, new) in existing.chain(added.map(|(name, new)| (name, None, Some(new)))) {
                    if old == new {
                        continue;
                    }
                    let empty = implicit_value(table, id, name);
                    let absent = empty.as_ref();
                    let (ty, element) = (field_type(table, id, name).0, Element::Field(name.clone()));
                    step(table, ty, element, old.or(absent), new.or(absent), into);
                }
            }
            _ if old == new => {}
            (Walk::Items { item, keys }, Value::Array(old), Value::Array(new)) => {
                items(table, item, keys, old, new, into);
            }
            _ => {
                into.modified.here = true;
                // When an object replaces a scalar or vice versa, its fields count as added or removed.
                into.added.add(Set { here: false, ..subtree_fields(table, ty, new) });
                into.removed.add(Set { here: false, ..subtree_fields(table, ty, old) });
            }
        },
    }
}

fn step(
    table: &Table,
    ty: Option<TypeId>,
    element: Element,
    old: Option<&Value>,
    new: Option<&Value>,
    into: &mut Difference,
) {
    let mut below = Difference::default();
    differ(table, ty, old, new, &mut below);
    for (all, set) in [(&mut into.modified, below.modified), (&mut into.removed, below.removed)] {
        if !set.is_empty() {
            all.insert(element.clone(), set);
        }
    }
    into.added.insert(element, below.added);
}

fn items(
    table: &Table,
    item: TypeId,
    keys: Option<&[String]>,
    old: &[Value],
    new: &[Value],
    into: &mut Difference,
) {
    let (old, mut new) = (by_identity(table, item, keys, old), by_identity(table, item, keys, new));
    let whole = |items: &[&Value]| item_fields(table, item, items);
    for (id, old) in old {
        let new = new.remove(&id).unwrap_or_default();
        match (old.as_slice(), new.as_slice()) {
            _ if old == new => {}
            ([old], [new]) => step(table, Some(item), id, Some(*old), Some(*new), into),
            ([_, _, ..], [_, _, ..]) => into.modified.insert(id, Set::leaf()),
            _ => {
                into.removed.insert(id.clone(), whole(&old));
                into.added.insert(id, whole(&new));
            }
        }
    }
    for (id, new) in new {
        into.added.insert(id, whole(&new));
    }
}

/// Groups list items by identity. Some built-in lists, such as `env`, may repeat a key.
pub(super) fn by_identity<'v>(
    table: &Table,
    item: TypeId,
    keys: Option<&[String]>,
    list: &'v [Value],
) -> BTreeMap<Element, Vec<&'v Value>> {
    let mut groups: BTreeMap<Element, Vec<&Value>> = BTreeMap::new();
    for value in list {
        if let Some(id) = identity(table, item, keys, value) {
            groups.entry(id).or_default().push(value);
        }
    }
    groups
}

/// Returns the fields of the items with one identity. Several such items are owned together, as one leaf.
fn item_fields(table: &Table, item: TypeId, items: &[&Value]) -> Set {
    match items {
        [] => Set::default(),
        [only] => subtree_fields(table, Some(item), only),
        _ => Set::leaf(),
    }
}

/// Returns the field set of an added or removed subtree. Unlike the set of an applied configuration, it
/// includes the path of every container.
pub(super) fn subtree_fields(table: &Table, ty: Option<TypeId>, value: &Value) -> Set {
    let mut set = Set::leaf();
    match (walk(table, ty), value) {
        (Walk::Fields(id), Value::Object(map)) => {
            for (name, value) in map {
                let below = subtree_fields(table, field_type(table, id, name).0, value);
                set.insert(Element::Field(name.clone()), below);
            }
        }
        (Walk::Items { item, keys }, Value::Array(list)) => {
            for (id, items) in by_identity(table, item, keys, list) {
                set.insert(id, item_fields(table, item, &items));
            }
        }
        _ => {}
    }
    set
}

/// Replaces the paths inside each atomic value with the path of that value. A set has such paths if it was
/// recorded before the schema made the value atomic.
pub(super) fn collapse_atomic(table: &Table, ty: Option<TypeId>, set: &mut Set) {
    let how = walk(table, ty);
    if matches!(how, Walk::Leaf) && !set.below.is_empty() {
        *set = Set::leaf();
    }
    for (element, below) in &mut set.below {
        let ty = match (&how, element) {
            (Walk::Fields(id), Element::Field(name)) => field_type(table, *id, name).0,
            (Walk::Items { item, .. }, _) => Some(*item),
            _ => None,
        };
        if ty.is_some() {
            collapse_atomic(table, ty, below);
        }
    }
}

/// Merges `applied` into `live`. Applied fields take precedence, and other fields are preserved.
pub fn merge(table: &Table, ty: TypeId, live: Value, applied: &Value) -> Value {
    merge_value(table, Some(ty), live, applied)
}

fn merge_value(table: &Table, ty: Option<TypeId>, live: Value, applied: &Value) -> Value {
    match (walk(table, ty), live, applied) {
        (Walk::Fields(id), Value::Object(mut live), Value::Object(applied)) => {
            for (name, value) in applied {
                let ty = field_type(table, id, name).0;
                // Null names no parts, so it leaves those of other managers alone.
                if value.is_null() && live.get(name).is_some_and(|field| has_parts(table, ty, field)) {
                    continue;
                }
                // In a custom resource, null is an ordinary value. Nulls that the schema forbids are pruned
                // later.
                if value.is_null() && !table.is_custom() {
                    live.remove(name);
                } else if let Some(field) = live.get_mut(name) {
                    *field = merge_value(table, ty, field.take(), value);
                } else {
                    live.insert(name.clone(), value.clone());
                }
            }
            Value::Object(live)
        }
        (Walk::Items { item, keys }, Value::Array(live), Value::Array(applied)) => {
            Value::Array(merged_items(table, item, keys, live, applied))
        }
        _ => applied.clone(),
    }
}

/// Merges two lists. Applied items keep their applied order. An item found only in `live` stays before the
/// shared item that it preceded, and new items follow it.
fn merged_items(
    table: &Table,
    item: TypeId,
    keys: Option<&[String]>,
    mut live: Vec<Value>,
    applied: &[Value],
) -> Vec<Value> {
    let ids = |list: &[Value]| -> Vec<Option<Element>> {
        list.iter().map(|v| identity(table, item, keys, v)).collect()
    };
    let (live_ids, applied_ids) = (ids(&live), ids(applied));
    let is_applied: BTreeSet<_> = applied_ids.iter().collect();
    let mut places = BTreeMap::new();
    for (at, id) in live_ids.iter().enumerate().filter(|(_, id)| is_applied.contains(id)) {
        // An applied item replaces live items that share a key, at the position of the first one.
        let first = *places.entry(id).or_insert(at);
        if first != at {
            live[first] = Value::Null;
        }
    }
    let mut result = Vec::with_capacity(live.len() + applied.len());
    let mut next_live = 0;
    let positions: Vec<Option<usize>> =
        applied_ids.iter().map(|id| places.get(id).copied().filter(|_| id.is_some())).collect();
    let mut shared = positions.iter().flatten().copied().peekable();
    for (value, &at) in applied.iter().zip(&positions) {
        let next_shared = if at.is_some() { shared.next() } else { shared.peek().copied() };
        let end = next_shared.filter(|at| *at >= next_live).unwrap_or(live.len());
        while next_live < end {
            if !is_applied.contains(&live_ids[next_live]) {
                result.push(live[next_live].take());
            }
            next_live += 1;
        }
        let base = match at {
            // An admission policy may apply the same key twice.
            Some(at) if is_applied.len() < applied.len() => live[at].clone(),
            Some(at) => live[at].take(),
            None => Value::Null,
        };
        result.push(merge_value(table, Some(item), base, value));
    }
    for at in next_live..live.len() {
        if !is_applied.contains(&live_ids[at]) {
            result.push(live[at].take());
        }
    }
    result
}

/// Removes the `stale` fields from `value`, except for containers that still have fields in `kept`. A struct
/// with no fields in `kept` is removed entirely, including unowned defaults.
pub fn remove(table: &Table, ty: TypeId, value: &mut Value, stale: &Set, kept: &Set) {
    remove_stale(table, Some(ty), value, stale, Some(kept));
}

fn remove_stale(table: &Table, ty: Option<TypeId>, value: &mut Value, stale: &Set, kept: Option<&Set>) {
    match (walk(table, ty), value) {
        (Walk::Fields(id), Value::Object(map)) => {
            for (element, below) in &stale.below {
                let Element::Field(name) = element else { continue };
                let kept = kept.and_then(|kept| kept.below.get(element)).filter(|kept| !kept.is_empty());
                let declared = field_type(table, id, name).1;
                // A stale map entry is removed even if other managers own fields inside it. The same applies
                // to list items.
                if if declared { kept.is_none() } else { below.here } {
                    map.remove(name);
                } else if let Some(child) = map.get_mut(name) {
                    remove_stale(table, field_type(table, id, name).0, child, below, kept);
                }
            }
        }
        (Walk::Items { item, keys }, Value::Array(list)) => list.retain_mut(|value| {
            let Some(id) = identity(table, item, keys, value) else { return true };
            let Some(below) = stale.below.get(&id) else { return true };
            if below.here {
                return false;
            }
            let kept = kept.and_then(|kept| kept.below.get(&id)).filter(|kept| !kept.is_empty());
            remove_stale(table, Some(item), value, below, kept);
            true
        }),
        _ => {}
    }
}
