//! The four kinds of patch, applied to one Deployment.

use std::hash::{DefaultHasher, Hasher};

use api::GroupVersionKind;
use api::apply::{Manager, managed::Managers};
use api::schema::{Table, TypeId};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use serde_json::{Value, json};

const JSON_PATCHES: &[&str] = &[
    r#"[{"op":"test","path":"/spec/replicas","value":3},{"op":"replace","path":"/spec/paused","value":true}]"#,
    r#"[{"op":"add","path":"/metadata/labels/a~1b","value":"c"},{"op":"remove","path":"/metadata/finalizers/0"}]"#,
    r#"[{"op":"copy","from":"/spec","path":"/spec/template/spec/containers/-"},{"op":"move","from":"/spec/template","path":""}]"#,
];

const PATCHES: &[&str] = &[
    r#"{"metadata":{"labels":{"a":null,"c":"d"},"finalizers":["z"]},"spec":{"replicas":0}}"#,
    r#"{"metadata":{"$deleteFromPrimitiveList/finalizers":["x"],"labels":{"$patch":"replace"}}}"#,
    r#"{"spec":{"strategy":{"$retainKeys":["type"],"type":"Recreate"}}}"#,
    r#"{"spec":{"template":{"spec":{"$setElementOrder/containers":[{"name":"c"},{"name":"a"}],
        "containers":[{"name":"b","$patch":"delete"},{"name":"c","image":"j"}]}}}}"#,
    r#"{"apiVersion":"apps/v1","kind":"Deployment","metadata":{"name":"d"},"spec":{"template":{"spec":{"containers":
        [{"name":"a","args":["y"],"ports":[{"containerPort":53,"protocol":"UDP"}],"resources":{"limits":{"cpu":"0.5"}}}]}}}}"#,
];

/// A JSON Patch result matches that of an RFC 6902 reference implementation.
pub fn json(input: &[u8]) {
    let (mut object, patch) = (deployment(), document(input, JSON_PATCHES));
    let Ok(result) = api::patch::json(&object, &patch) else { return };
    // Kubernetes accepts some patches that the RFC does not.
    let Ok(operations) = serde_json::from_value::<json_patch::Patch>(patch) else { return };
    // Use the variant without rollback, because the rollback can panic when a patch has several operations.
    if json_patch::patch_unsafe(&mut object, &operations).is_ok() {
        assert_eq!(result, object);
    }
}

/// Seeds that cover each JSON Patch operation.
pub fn json_seeds() -> Vec<Vec<u8>> {
    crate::texts(JSON_PATCHES)
}

/// A merge patch result matches the definition in RFC 7396, except that objects in a list also lose their
/// nulls, unless the list replaces an object. Kubernetes' library does the same.
pub fn merge(input: &[u8]) {
    let patch = document(input, PATCHES);
    let expected = patch.is_object().then(|| merged(&deployment(), &patch));
    assert_eq!(api::patch::merge(&deployment(), &patch).ok(), expected);
}

fn merged(target: &Value, patch: &Value) -> Value {
    if let Value::Array(items) = patch
        && !target.is_object()
    {
        return items.iter().map(|item| merged(&Value::Null, item)).collect();
    }
    let Value::Object(changes) = patch else { return patch.clone() };
    let mut fields = target.as_object().cloned().unwrap_or_default();
    for (name, change) in changes {
        if change.is_null() {
            fields.remove(name);
        } else {
            fields.insert(name.clone(), merged(&target[name], change));
        }
    }
    Value::Object(fields)
}

/// A strategic merge patch leaves unmentioned fields unchanged, unless a sibling directive applies.
pub fn strategic(input: &[u8]) {
    let (object, patch) = (deployment(), document(input, PATCHES));
    let Ok(result) = api::patch::strategic::apply(Table::builtin(), ty(), &object, &patch) else { return };
    assert_unnamed_fields_stay(&object, &patch, &result);
}

fn assert_unnamed_fields_stay(object: &Value, patch: &Value, result: &Value) {
    let (Value::Object(fields), Value::Object(changes)) = (object, patch) else { return };
    if changes.keys().any(|name| name.starts_with('$')) {
        return;
    }
    for (name, value) in fields {
        match changes.get(name) {
            None => assert_eq!(&result[name], value, "{name}"),
            // Recurse only into `metadata`, because the schema may specify that other fields are replaced as
            // a whole.
            Some(change) if name == "metadata" => assert_unnamed_fields_stay(value, change, &result[name]),
            Some(_) => {}
        }
    }
}

/// Fuzzes server-side apply. Checks that `force` only overrides conflicts and that the resulting
/// `managedFields` can be parsed.
pub fn apply(input: &[u8]) {
    let applied = |live: Option<&Value>, configuration: &Value, name: &str, force: bool| {
        let manager = Manager {
            name,
            api_version: "apps/v1",
            subresource: "",
            time: "2026-01-01T00:00:00Z",
            versions: None,
        };
        api::apply::apply(Table::builtin(), ty(), live, configuration, &manager, force)
    };
    let live = applied(None, &deployment(), "owner", false).expect("the Deployment is valid");
    let configuration = document(input, PATCHES);
    // The API server rejects non-objects before this point.
    if !configuration.is_object() {
        return;
    }
    let forced = applied(Some(&live), &configuration, "other", true);
    match applied(Some(&live), &configuration, "other", false) {
        Ok(result) => assert_eq!(forced.as_ref().ok(), Some(&result)),
        Err(status) => assert_eq!(forced.is_ok(), status.code == 409, "{status:?}"),
    }
    if let Ok(result) = forced {
        Managers::read(&result).expect("managedFields can be read again");
        applied(Some(&result), &deployment(), "owner", true).expect("the owner can take its fields back");
    }
}

/// Seeds that cover each strategic merge directive, and an apply configuration.
pub fn seeds() -> Vec<Vec<u8>> {
    crate::texts(PATCHES)
}

fn ty() -> TypeId {
    Table::builtin().kind(&GroupVersionKind::new("apps", "v1", "Deployment")).expect("it is built in")
}

fn deployment() -> Value {
    let containers = json!([
        {"name": "a", "image": "i", "args": ["x"], "ports": [{"containerPort": 80, "protocol": "TCP"}]},
        {"name": "b", "image": "i"},
    ]);
    json!({
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": {"name": "d", "labels": {"a": "b"}, "finalizers": ["x", "y"]},
        "spec": {"replicas": 3, "strategy": {"type": "RollingUpdate"}, "template": {"spec": {"containers": containers}}},
    })
}

/// Parses the input as JSON. Most mutated inputs are invalid JSON. For those, builds a document by randomly
/// recombining the seed documents, with the input's hash as the random seed.
fn document(input: &[u8], seeds: &[&str]) -> Value {
    if let Ok(parsed) = api::schema::parse_json(input) {
        return parsed.value;
    }
    let mut hasher = DefaultHasher::new();
    hasher.write(input);
    let mut rng = StdRng::seed_from_u64(hasher.finish());
    let seed = |rng: &mut StdRng| -> Value {
        serde_json::from_str(seeds[rng.random_range(0..seeds.len())]).expect("seeds are JSON")
    };
    let mut document = seed(&mut rng);
    for _ in 0..rng.random_range(1..4_u8) {
        let mut donor = seed(&mut rng);
        let graft = part(&mut donor, &mut rng).take();
        match (part(&mut document, &mut rng), graft) {
            (Value::Object(fields), Value::Object(more)) => fields.extend(more),
            (Value::Array(items), item) => items.push(item),
            (place, other) => *place = other,
        }
    }
    document
}

/// Picks the value itself or a random descendant.
fn part<'a>(value: &'a mut Value, rng: &mut StdRng) -> &'a mut Value {
    let count = value.as_array().map(Vec::len).or(value.as_object().map(|fields| fields.len())).unwrap_or(0);
    if count == 0 || rng.random_ratio(1, 6) {
        return value;
    }
    let at = rng.random_range(0..count);
    match value {
        Value::Array(items) => part(&mut items[at], rng),
        Value::Object(fields) => part(fields.values_mut().nth(at).expect("it was counted"), rng),
        scalar => scalar,
    }
}
