//! Strategic merge patch: a merge patch that can merge lists by key.
//!
//! Strategies and merge keys come from the schema table (`x-kubernetes-patch-strategy`,
//! `x-kubernetes-patch-merge-key`). The supported directives are `$patch` (`replace`, `delete`),
//! `$retainKeys`, `$setElementOrder/<list>` and `$deleteFromPrimitiveList/<list>`. Behavior follows
//! k8s.io/apimachinery `pkg/util/strategicpatch`.

use std::{
    cell::Cell,
    collections::{HashMap, HashSet},
};

use serde_json::{Map, Value};

use crate::{
    schema::{PatchStrategy, Shape, Table, TypeId},
    status::{Reason, Status},
};

const DIRECTIVE: &str = "$patch";
const RETAIN_KEYS: &str = "$retainKeys";
const SET_ORDER: &str = "$setElementOrder/";
const DELETE_PRIMITIVES: &str = "$deleteFromPrimitiveList/";

/// Maximum number of list items and map entries that one patch may visit. This stops patches that repeat a
/// list item and thus re-merge its nested lists each time. Normal patches visit each item only a few times.
const STEPS_MAX: usize = 1_000_000;
/// Number of merge key bytes that count as one extra step toward a patch's work limit.
const STEP_BYTES: usize = 64;

/// Maps each list item's [`identity`] to the index of its first occurrence.
type Positions = HashMap<String, usize>;

/// Applies `patch` to `object`, an object of type `ty`, and returns the result.
pub fn apply(table: &Table, ty: TypeId, object: &Value, patch: &Value) -> Result<Value, Status> {
    let (Value::Object(object), Value::Object(patch)) = (object, patch) else {
        return Err(Status::bad_request("a strategic merge patch must be a JSON object"));
    };
    Merger { table, steps: Cell::new(0) }.object(Some(ty), object.clone(), patch.clone()).map(Value::Object)
}

/// Formats a patch in Go notation for error messages: `map[metadata:map[labels:x]]`.
pub fn format_go(patch: &Value) -> String {
    let list = |items: Vec<String>| items.join(" ");
    match patch {
        Value::Null => "<nil>".to_owned(),
        Value::String(text) => text.clone(),
        Value::Bool(_) | Value::Number(_) => patch.to_string(),
        Value::Array(items) => format!("[{}]", list(items.iter().map(format_go).collect())),
        Value::Object(fields) => {
            let mut fields: Vec<_> = fields.iter().collect();
            fields.sort_by_key(|(name, _)| *name);
            let fields = fields.iter().map(|(name, value)| format!("{name}:{}", format_go(value)));
            format!("map[{}]", list(fields.collect()))
        }
    }
}

/// A field's type and patch strategy.
#[derive(Default)]
struct Rule {
    ty: Option<TypeId>,
    strategy: PatchStrategy,
}

struct Merger<'a> {
    table: &'a Table,
    steps: Cell<usize>,
}

impl Merger<'_> {
    fn rule(&self, ty: Option<TypeId>, field: &str) -> Rule {
        let Some(ty) = ty else { return Rule::default() };
        if let Some(field) = self.table.field(ty, field) {
            return Rule { ty: Some(field.ty), strategy: field.patch.clone() };
        }
        match &self.table.get(ty).shape {
            Shape::Map { value, .. } => Rule { ty: Some(*value), strategy: PatchStrategy::default() },
            _ => Rule::default(),
        }
    }

    fn item_type(&self, ty: Option<TypeId>) -> Option<TypeId> {
        match &self.table.get(ty?).shape {
            Shape::List { item, .. } => Some(*item),
            _ => None,
        }
    }

    fn object(
        &self,
        ty: Option<TypeId>,
        mut original: Map<String, Value>,
        mut patch: Map<String, Value>,
    ) -> Result<Map<String, Value>, Status> {
        match patch.remove(DIRECTIVE) {
            None => {}
            Some(Value::String(directive)) => match directive.as_str() {
                "replace" => return Ok(strip_directives(patch)),
                "delete" => return Ok(Map::new()),
                other => return Err(bad(format!("unknown patch type: {other:?}"))),
            },
            Some(other) => return Err(bad(format!("{DIRECTIVE} must be a string, found {other}"))),
        }
        if let Some(keys) = patch.remove(RETAIN_KEYS) {
            self.spend(original.len())?;
            retain(&mut original, &patch, &keys)?;
        }
        let (orders, deletions, fields) = split_directives(patch)?;
        let mut before = Vec::new();
        for (name, order) in &orders {
            let key = self.rule(ty, name).strategy.merge_key;
            let (current, patch) = (items(original.get(name)), items(fields.get(name)));
            check_order(key.as_deref(), name, patch, order)?;
            before.push(self.positions_before(key.as_deref(), current, patch)?);
        }
        for (name, value) in fields {
            self.field(ty, &mut original, name, value)?;
        }
        for (name, values) in deletions {
            if let Some(Value::Array(list)) = original.get_mut(&name) {
                let (deleted, mut bytes) = (self.positions_by_key(None, &values)?, 0);
                list.retain(|item| {
                    let id = identity(None, item);
                    bytes += STEP_BYTES + id.len();
                    !deleted.contains_key(&id)
                });
                self.spend(bytes / STEP_BYTES)?;
            }
        }
        for ((name, order), before) in orders.iter().zip(before) {
            self.reorder(ty, &mut original, name, order, &before)?;
        }
        Ok(original)
    }

    fn field(
        &self,
        ty: Option<TypeId>,
        original: &mut Map<String, Value>,
        name: String,
        value: Value,
    ) -> Result<(), Status> {
        let rule = self.rule(ty, &name);
        let current = match value {
            Value::Null => {
                original.remove(&name);
                return Ok(());
            }
            _ => original.remove(&name),
        };
        let merged = match (current, value) {
            (Some(Value::Object(current)), Value::Object(value)) if !rule.strategy.replace => {
                Value::Object(self.object(rule.ty, current, value)?)
            }
            (Some(Value::Array(current)), Value::Array(value)) if rule.strategy.merge => {
                Value::Array(self.list(&rule, current, value)?)
            }
            (Some(Value::Array(_)), value @ Value::Array(_))
            | (Some(Value::Object(_)), value @ Value::Object(_)) => value,
            (None, value) if is_deletion(&value) => return Ok(()),
            // A new value is not merged with itself: its lists can repeat a key, such as a port for two protocols.
            (_, value) => clean(value),
        };
        original.insert(name, merged);
        Ok(())
    }

    fn list(&self, rule: &Rule, current: Vec<Value>, patch: Vec<Value>) -> Result<Vec<Value>, Status> {
        let key = rule.strategy.merge_key.as_deref();
        let deleted = self.positions_by_key(key, patch.iter().filter(|item| is_deletion(item)))?;
        let mut server = self.positions_by_key(key, &current)?;
        server.retain(|id, _| !deleted.contains_key(id));
        let named = self.positions_by_key(key, patch.iter().filter(|item| item.get(DIRECTIVE).is_none()))?;
        let merged = match key {
            Some(key) if current.iter().chain(&patch).all(Value::is_object) => {
                self.objects(self.item_type(rule.ty), key, current, patch)?
            }
            _ => {
                let mut present = HashSet::new();
                current.into_iter().chain(patch).filter(|item| present.insert(identity(None, item))).collect()
            }
        };
        Ok(sort_by_order(key, merged, &named, &server))
    }

    fn objects(
        &self,
        ty: Option<TypeId>,
        key: &str,
        mut merged: Vec<Value>,
        patch: Vec<Value>,
    ) -> Result<Vec<Value>, Status> {
        let missing_key =
            |item: &Value| bad(format!("map: {item} does not contain declared merge key: {key}"));
        let (directives, patch): (Vec<_>, Vec<_>) =
            patch.into_iter().partition(|item| item.get(DIRECTIVE).is_some());
        let (mut deleted, mut replaces) = (HashSet::new(), false);
        for item in &directives {
            match item[DIRECTIVE].as_str() {
                Some("delete") => {
                    _ = deleted.insert(item.get(key).ok_or_else(|| missing_key(item))?.to_string())
                }
                Some("replace") => replaces = true,
                _ => return Err(bad(format!("unknown patch type: {}", item[DIRECTIVE]))),
            }
        }
        if replaces {
            return Ok(patch.into_iter().map(clean).collect());
        }
        // Deletions come first wherever they are listed, so a patch can delete an item and add it again.
        merged.retain(|item| !deleted.contains(&identity(Some(key), item)));
        let mut positions = self.positions_by_key(Some(key), &merged)?;
        for item in patch {
            let id = item.get(key).ok_or_else(|| missing_key(&item))?.to_string();
            let at = *positions.entry(id).or_insert(merged.len());
            match (merged.get_mut(at).map(Value::take), item) {
                (Some(Value::Object(current)), Value::Object(item)) => {
                    merged[at] = Value::Object(self.object(ty, current, item)?);
                }
                (_, item) => merged.push(clean(item)),
            }
        }
        Ok(merged)
    }

    /// Returns the positions by which `$setElementOrder` places the items that it omits. As in Kubernetes, each
    /// deletion lets one added item count as if it had been at the end of the list.
    fn positions_before(
        &self,
        key: Option<&str>,
        current: &[Value],
        patch: &[Value],
    ) -> Result<Positions, Status> {
        let deleted = self.positions_by_key(key, patch.iter().filter(|item| is_deletion(item)))?;
        let mut present = self.positions_by_key(key, current)?;
        present.retain(|id, _| !deleted.contains_key(id));
        let is_present = |item: &Value| present.contains_key(&identity(key, item));
        let added = patch.iter().filter(|item| item.get(DIRECTIVE).is_none() && !is_present(item));
        self.positions_by_key(
            key,
            current.iter().filter(|item| is_present(item)).chain(added).take(current.len()),
        )
    }

    /// Applies a `$setElementOrder` directive to a merged list. `before` holds the item positions in the
    /// original list.
    fn reorder(
        &self,
        ty: Option<TypeId>,
        object: &mut Map<String, Value>,
        name: &str,
        order: &[Value],
        before: &Positions,
    ) -> Result<(), Status> {
        let rule = self.rule(ty, name);
        let key = rule.strategy.merge_key.as_deref();
        if let Some(Value::Array(list)) = object.get_mut(name) {
            *list = sort_by_order(key, std::mem::take(list), &self.positions_by_key(key, order)?, before);
        }
        Ok(())
    }

    fn positions_by_key<'v>(
        &self,
        key: Option<&str>,
        items: impl IntoIterator<Item = &'v Value>,
    ) -> Result<Positions, Status> {
        let mut places = Positions::new();
        for (at, item) in items.into_iter().enumerate() {
            let id = identity(key, item);
            self.spend(1 + id.len() / STEP_BYTES)?;
            places.entry(id).or_insert(at);
        }
        Ok(places)
    }

    fn spend(&self, steps: usize) -> Result<(), Status> {
        self.steps.set(self.steps.get() + steps);
        if self.steps.get() > STEPS_MAX {
            let message = format!("the patch visits more than {STEPS_MAX} list items");
            return Err(Status::failure(Reason::RequestEntityTooLarge, message));
        }
        Ok(())
    }
}

fn items(list: Option<&Value>) -> &[Value] {
    list.and_then(Value::as_array).map(Vec::as_slice).unwrap_or_default()
}

fn is_deletion(item: &Value) -> bool {
    item[DIRECTIVE] == "delete"
}

/// Checks that a `$setElementOrder` directive lists the items of the patch in their order.
fn check_order(key: Option<&str>, name: &str, patch: &[Value], order: &[Value]) -> Result<(), Status> {
    let mut listed = order.iter().map(|item| identity(key, item));
    let mut patched =
        patch.iter().filter(|item| item.get(DIRECTIVE).is_none()).map(|item| identity(key, item));
    if order.is_empty() || patched.all(|id| listed.any(|next| next == id)) {
        return Ok(());
    }
    Err(bad(format!("the order in the patch list doesn't match {SET_ORDER}{name}")))
}

/// Returns a list item's merge key, or its canonical JSON if the list has no merge key.
fn identity(key: Option<&str>, item: &Value) -> String {
    match key {
        Some(key) if item.is_object() => item.get(key).map(Value::to_string).unwrap_or_default(),
        _ => crate::json::canonical(item),
    }
}

/// Sorts a merged list into the order given by `wanted`. An item that is absent from `wanted` stays after the
/// items that preceded it in the server's list. Newly added items are placed before such items, so a
/// container added by a patch comes first, as in Kubernetes.
fn sort_by_order(
    key: Option<&str>,
    merged: Vec<Value>,
    wanted: &Positions,
    server: &Positions,
) -> Vec<Value> {
    // Pair each item with its position in the list before the patch, if it had one.
    let (mut named, mut kept) = (Vec::new(), Vec::new());
    for item in merged {
        let id = identity(key, &item);
        let place = server.get(&id).copied();
        match wanted.get(&id) {
            Some(at) => named.push((*at, place, item)),
            None => kept.push((place, item)),
        }
    }
    named.sort_by_key(|(at, ..)| *at);
    kept.sort_by_key(|(place, _)| *place);
    let mut list = Vec::with_capacity(named.len() + kept.len());
    let mut named = named.into_iter().map(|(_, place, item)| (place, item)).peekable();
    for (at, item) in kept {
        let is_before =
            |(next, _): &(Option<usize>, Value)| next.is_none_or(|next| at.is_none_or(|at| at > next));
        while let Some((_, next)) = named.next_if(is_before) {
            list.push(next);
        }
        list.push(item);
    }
    list.extend(named.map(|(_, item)| item));
    list
}

type Directives = Vec<(String, Vec<Value>)>;

fn split_directives(
    patch: Map<String, Value>,
) -> Result<(Directives, Directives, Map<String, Value>), Status> {
    let (mut orders, mut deletions, mut fields) = (Vec::new(), Vec::new(), Map::new());
    for (name, value) in patch {
        let (directives, list) = if let Some(list) = name.strip_prefix(SET_ORDER) {
            (&mut orders, list)
        } else if let Some(list) = name.strip_prefix(DELETE_PRIMITIVES) {
            // Null removes the whole field, and any other value that is not a list has no effect.
            if value.is_null() {
                fields.insert(list.to_owned(), Value::Null);
            }
            if !value.is_array() {
                continue;
            }
            (&mut deletions, list)
        } else {
            fields.insert(name, value);
            continue;
        };
        let Value::Array(values) = value else {
            return Err(bad(format!("{name} must be a list")));
        };
        directives.push((list.to_owned(), values));
    }
    Ok((orders, deletions, fields))
}

fn retain(original: &mut Map<String, Value>, patch: &Map<String, Value>, keys: &Value) -> Result<(), Status> {
    let keys = keys.as_array().ok_or_else(|| bad(format!("{RETAIN_KEYS} must be a list")))?;
    let keys: HashSet<&str> = keys.iter().filter_map(Value::as_str).collect();
    let stray = patch
        .iter()
        .find(|(name, value)| !value.is_null() && !name.starts_with('$') && !keys.contains(name.as_str()));
    if let Some((name, _)) = stray {
        return Err(bad(format!("{RETAIN_KEYS} must contain every field of the patch, {name:?} is missing")));
    }
    original.retain(|name, _| keys.contains(name.as_str()));
    Ok(())
}

/// Strips directives and nulls from a subtree that is copied without merging.
fn strip_directives(map: Map<String, Value>) -> Map<String, Value> {
    let is_directive = |name: &str| {
        [DIRECTIVE, RETAIN_KEYS, SET_ORDER, DELETE_PRIMITIVES].iter().any(|known| name.starts_with(known))
    };
    map.into_iter()
        .filter(|(name, value)| !is_directive(name) && !value.is_null() && !is_deletion(value))
        .map(|(name, value)| (name, clean(value)))
        .collect()
}

fn clean(value: Value) -> Value {
    match value {
        Value::Object(map) => Value::Object(strip_directives(map)),
        Value::Array(items) => {
            items.into_iter().filter(|item| item.get(DIRECTIVE).is_none()).map(clean).collect()
        }
        other => other,
    }
}

fn bad(message: String) -> Status {
    Status::bad_request(message)
}

#[cfg(test)]
mod tests;
