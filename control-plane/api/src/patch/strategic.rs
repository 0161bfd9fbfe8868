//! Strategic merge patch: a merge patch that can merge lists by key.
//!
//! Strategies and merge keys come from the schema table (`x-kubernetes-patch-strategy`,
//! `x-kubernetes-patch-merge-key`). The supported directives are `$patch` (`replace`, `merge`, `delete`),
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
                "merge" => {}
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
        for (name, _) in &orders {
            let list = original.get(name).and_then(Value::as_array).into_iter().flatten();
            before.push(self.positions_by_key(self.rule(ty, name).strategy.merge_key.as_deref(), list)?);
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
            (None, Value::Object(value)) => Value::Object(self.object(rule.ty, Map::new(), value)?),
            (current, Value::Array(value)) if rule.strategy.merge => {
                let current = match current {
                    Some(Value::Array(current)) => current,
                    _ => Vec::new(),
                };
                Value::Array(self.list(&rule, current, value)?)
            }
            (_, Value::Object(value)) => Value::Object(strip_directives(value)),
            (_, value) => value,
        };
        original.insert(name, merged);
        Ok(())
    }

    fn list(&self, rule: &Rule, current: Vec<Value>, patch: Vec<Value>) -> Result<Vec<Value>, Status> {
        let key = rule.strategy.merge_key.as_deref();
        let server = self.positions_by_key(key, &current)?;
        let named = self.positions_by_key(key, patch.iter().filter(|item| item.get(DIRECTIVE).is_none()))?;
        let merged = match key {
            Some(key) if current.iter().chain(&patch).all(Value::is_object) => {
                self.objects(self.item_type(rule.ty), key, current, patch)?
            }
            _ => {
                let mut present: HashSet<String> =
                    self.positions_by_key(None, &current)?.into_keys().collect();
                let mut merged = current;
                merged.extend(patch.into_iter().filter(|item| present.insert(identity(None, item))));
                merged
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
        if patch.iter().any(|item| item.get(DIRECTIVE).is_some_and(|d| d == "replace")) {
            let items = patch.into_iter().filter(|item| item.get(DIRECTIVE).is_none());
            return Ok(items
                .map(|item| {
                    if let Value::Object(item) = item { Value::Object(strip_directives(item)) } else { item }
                })
                .collect());
        }
        let mut positions: HashMap<String, Vec<usize>> = HashMap::new();
        for (at, item) in merged.iter().enumerate() {
            positions.entry(identity(Some(key), item)).or_default().push(at);
        }
        for item in patch {
            let Value::Object(item) = item else { continue };
            let id = item.get(key).map(Value::to_string).ok_or_else(|| {
                bad(format!(
                    "map: {} does not contain declared merge key: {key}",
                    Value::Object(item.clone())
                ))
            })?;
            if item.get(DIRECTIVE).is_some_and(|d| d == "delete") {
                // Replace a deleted list item with a null placeholder, so that the indexes of the other items
                // stay valid during the merge.
                positions.remove(&id).into_iter().flatten().for_each(|at| merged[at] = Value::Null);
                continue;
            }
            let at = positions.entry(id).or_insert_with(|| {
                merged.push(Value::Object(Map::new()));
                vec![merged.len() - 1]
            })[0];
            let Value::Object(current) = std::mem::take(&mut merged[at]) else { continue };
            merged[at] = Value::Object(self.object(ty, current, item)?);
        }
        merged.retain(|item| !item.is_null());
        Ok(merged)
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
    let keys: HashSet<&str> = keys.as_array().into_iter().flatten().filter_map(Value::as_str).collect();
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
    map.into_iter()
        .filter(|(name, value)| !name.starts_with('$') && !value.is_null())
        .map(|(name, value)| (name, clean(value)))
        .collect()
}

fn clean(value: Value) -> Value {
    match value {
        Value::Object(map) => Value::Object(strip_directives(map)),
        Value::Array(items) => Value::Array(items.into_iter().map(clean).collect()),
        other => other,
    }
}

fn bad(message: String) -> Status {
    Status::bad_request(message)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::resource::GroupVersionKind;
    use serde_json::json;

    fn check(object: Value, patch: Value, expect: Value) {
        let table = Table::builtin();
        let ty = table.kind(&GroupVersionKind::new("apps", "v1", "Deployment")).unwrap();
        assert_eq!(apply(table, ty, &object, &patch).unwrap(), expect, "{patch}");
    }

    fn containers(list: Value) -> Value {
        json!({"spec": {"template": {"spec": {"containers": list}}}})
    }

    #[test]
    fn patches_are_shown_in_the_notation_of_go() {
        let patch = json!({"b": [1, "x", null], "a": {"c": true}});
        assert_eq!(format_go(&patch), "map[a:map[c:true] b:[1 x <nil>]]");
    }

    #[test]
    fn lists_with_a_merge_key_merge_by_it() {
        check(
            containers(json!([{"name": "a", "image": "x:1", "tty": true}, {"name": "b", "image": "y"}])),
            containers(json!([{"name": "a", "image": "x:2"}, {"name": "c", "image": "z"}])),
            containers(
                json!([{"name": "a", "image": "x:2", "tty": true}, {"name": "c", "image": "z"}, {"name": "b", "image": "y"}]),
            ),
        );
        check(
            containers(json!([{"name": "a", "image": "x"}])),
            containers(json!([{"name": "new", "image": "y"}])),
            containers(json!([{"name": "new", "image": "y"}, {"name": "a", "image": "x"}])),
        );
    }

    #[test]
    fn items_are_deleted_and_lists_replaced_by_directive() {
        let two = json!([{"name": "a"}, {"name": "b"}]);
        check(
            containers(two.clone()),
            containers(json!([{"name": "a", "$patch": "delete"}])),
            containers(json!([{"name": "b"}])),
        );
        check(
            containers(two),
            containers(json!([{"name": "c"}, {"$patch": "replace"}])),
            containers(json!([{"name": "c"}])),
        );
    }

    #[test]
    fn element_order_is_set_and_unnamed_items_keep_their_place() {
        let patch = json!({"spec": {"template": {"spec": {
            "$setElementOrder/containers": [{"name": "new"}, {"name": "b"}, {"name": "a"}],
            "containers": [{"name": "new"}]}}}});
        check(
            containers(json!([{"name": "a"}, {"name": "b"}, {"name": "injected"}])),
            patch,
            containers(json!([{"name": "new"}, {"name": "b"}, {"name": "a"}, {"name": "injected"}])),
        );
    }

    #[test]
    fn primitive_lists_support_union_and_deletion() {
        let finalizers = |list: Value| json!({"metadata": {"finalizers": list}});
        check(
            finalizers(json!(["a", "b"])),
            finalizers(json!(["b", "c"])),
            finalizers(json!(["a", "b", "c"])),
        );
        check(
            finalizers(json!(["a", "b"])),
            json!({"metadata": {"$deleteFromPrimitiveList/finalizers": ["a"]}}),
            finalizers(json!(["b"])),
        );
    }

    #[test]
    fn retain_keys_clears_the_other_member_of_a_union() {
        check(
            json!({"spec": {"strategy": {"type": "RollingUpdate", "rollingUpdate": {"maxSurge": 1}}}}),
            json!({"spec": {"strategy": {"$retainKeys": ["type"], "type": "Recreate"}}}),
            json!({"spec": {"strategy": {"type": "Recreate"}}}),
        );
    }

    #[test]
    fn nulls_remove_and_atomic_lists_replace() {
        check(
            json!({"metadata": {"labels": {"a": "1", "b": "2"}}, "spec": {"replicas": 3}}),
            json!({"metadata": {"labels": {"a": null, "c": "3"}}, "spec": {"replicas": null}}),
            json!({"metadata": {"labels": {"b": "2", "c": "3"}}, "spec": {}}),
        );
        check(
            containers(json!([{"name": "a", "command": ["x", "y"]}])),
            containers(json!([{"name": "a", "command": ["z"]}])),
            containers(json!([{"name": "a", "command": ["z"]}])),
        );
    }

    #[test]
    fn an_item_without_its_merge_key_is_refused() {
        let table = Table::builtin();
        let ty = table.kind(&GroupVersionKind::new("apps", "v1", "Deployment")).unwrap();
        let status =
            apply(table, ty, &containers(json!([])), &containers(json!([{"image": "x"}]))).unwrap_err();
        assert!(status.message.contains("does not contain declared merge key: name"), "{}", status.message);
    }

    #[test]
    fn repeated_merges_of_long_lists_are_limited() {
        let table = Table::builtin();
        let ty = table.kind(&GroupVersionKind::new("apps", "v1", "Deployment")).unwrap();
        let env: Vec<Value> = (0..20_000).map(|n| json!({"name": format!("v{n}")})).collect();
        let object = containers(json!([{"name": "a", "env": env}]));
        assert_eq!(apply(table, ty, &object, &object).unwrap(), object);
        let again = containers(Value::Array(vec![json!({"name": "a", "env": []}); 20_000]));
        assert_eq!(apply(table, ty, &object, &again).unwrap_err().code, 413);
    }
}
