//! Tests of strategic merge patches.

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
    check(finalizers(json!(["a", "b"])), finalizers(json!(["b", "c"])), finalizers(json!(["a", "b", "c"])));
    check(
        finalizers(json!(["a", "b"])),
        json!({"metadata": {"$deleteFromPrimitiveList/finalizers": ["a"]}}),
        finalizers(json!(["b"])),
    );
    for (value, expect) in [(json!("a"), finalizers(json!(["a"]))), (Value::Null, json!({"metadata": {}}))] {
        let patch = json!({"metadata": {"$deleteFromPrimitiveList/finalizers": value}});
        check(finalizers(json!(["a"])), patch, expect);
    }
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
fn a_replaced_field_keeps_its_nulls() {
    let table = Table::builtin();
    let ty = table.kind(&GroupVersionKind::new("policy", "v1", "PodDisruptionBudget")).unwrap();
    let budget = |value: Value| json!({"spec": {"selector": {"matchLabels": {"a": value}}}});
    assert_eq!(apply(table, ty, &budget(json!("b")), &budget(Value::Null)).unwrap(), budget(Value::Null));
}

#[test]
fn an_item_without_its_merge_key_is_refused() {
    let table = Table::builtin();
    let ty = table.kind(&GroupVersionKind::new("apps", "v1", "Deployment")).unwrap();
    let status = apply(table, ty, &containers(json!([])), &containers(json!([{"image": "x"}]))).unwrap_err();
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

#[test]
fn new_values_are_copied_without_merging() {
    let ports = json!([{"containerPort": 53, "protocol": "UDP"}, {"containerPort": 53, "protocol": "TCP"}]);
    let dns = containers(json!([{"name": "a", "ports": ports, "unknown": {"$ref": "x"}}]));
    check(containers(json!([])), dns.clone(), dns.clone());
    check(containers(json!([{"name": "a"}])), dns.clone(), dns);
    let patch = json!([{"name": "a", "livenessProbe": {"$patch": "delete"}}]);
    check(containers(json!([{"name": "a"}])), containers(patch), containers(json!([{"name": "a"}])));
}

#[test]
fn deletions_come_before_additions() {
    check(
        containers(json!([{"name": "a", "tty": true}])),
        containers(json!([{"name": "a", "image": "x"}, {"name": "a", "$patch": "delete"}])),
        containers(json!([{"name": "a", "image": "x"}])),
    );
    let patch = json!({"spec": {"template": {"spec": {"$setElementOrder/containers": [{"name": "new"}],
        "containers": [{"name": "new"}, {"name": "old", "$patch": "delete"}]}}}});
    check(
        containers(json!([{"name": "old"}, {"name": "injected"}])),
        patch,
        containers(json!([{"name": "injected"}, {"name": "new"}])),
    );
}

#[test]
fn existing_duplicates_are_grouped_or_removed() {
    let (a, b) = (json!({"name": "a"}), json!({"name": "b"}));
    check(containers(json!([a, b, a])), containers(json!([])), containers(json!([a, a, b])));
    let finalizers = |list: Value| json!({"metadata": {"finalizers": list}});
    check(finalizers(json!(["a", "a"])), finalizers(json!([])), finalizers(json!(["a"])));
}

#[test]
fn malformed_directives_are_refused() {
    let table = Table::builtin();
    let ty = table.kind(&GroupVersionKind::new("apps", "v1", "Deployment")).unwrap();
    for metadata in [
        json!({"$patch": "merge"}),
        json!({"$retainKeys": "name"}),
        json!({"$setElementOrder/finalizers": ["a", "b"], "finalizers": ["b", "a"]}),
    ] {
        let patched = apply(table, ty, &json!({"metadata": {}}), &json!({"metadata": metadata}));
        assert_eq!(patched.unwrap_err().code, 400, "{metadata}");
    }
}
