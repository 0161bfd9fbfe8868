use serde_json::json;

use super::*;
use crate::resource::GroupVersionKind;

const NOW: &str = "2026-01-01T00:00:00Z";

fn deployment() -> (&'static Table, TypeId) {
    let table = Table::builtin();
    (table, table.kind(&GroupVersionKind::new("apps", "v1", "Deployment")).unwrap())
}

fn by(name: &str) -> Manager<'_> {
    Manager { name, api_version: "apps/v1", subresource: "", time: NOW, versions: None }
}

fn applied(live: Option<&Value>, config: Value, name: &str, force: bool) -> Result<Value, Status> {
    let (table, ty) = deployment();
    apply(table, ty, live, &config, &by(name), force)
}

fn config(spec: Value) -> Value {
    json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": "d"}, "spec": spec})
}

fn owned(object: &Value, manager: &str) -> Value {
    let entries = object["metadata"]["managedFields"].as_array().unwrap();
    entries.iter().find(|e| e["manager"] == manager).map_or(Value::Null, |e| e["fieldsV1"].clone())
}

#[test]
fn an_applier_owns_the_applied_fields() {
    let object =
        applied(None, config(json!({"replicas": 3, "selector": {"matchLabels": {"a": "b"}}})), "me", false)
            .unwrap();
    // A selector is atomic, so it is owned as a single field.
    assert_eq!(owned(&object, "me"), json!({"f:spec": {"f:replicas": {}, "f:selector": {}}}));
    assert_eq!(object["metadata"]["managedFields"][0]["operation"], "Apply");
}

#[test]
fn omitted_fields_are_pruned_unless_another_manager_owns_them() {
    let containers = |names: &[&str]| {
        let list: Vec<Value> = names.iter().map(|n| json!({"name": n, "image": "x"})).collect();
        config(json!({"template": {"spec": {"containers": list}}}))
    };
    let first = applied(None, containers(&["a", "b"]), "me", false).unwrap();
    let shared = applied(Some(&first), containers(&["b"]), "you", false).unwrap();
    let second = applied(Some(&shared), containers(&[]), "me", false).unwrap();
    assert_eq!(second["spec"]["template"]["spec"]["containers"], json!([{"name": "b", "image": "x"}]));
}

#[test]
fn new_list_items_follow_those_of_other_managers() {
    let containers = |names: &str| -> Value { names.chars().map(|name| json!({"name": name})).collect() };
    let of = |names: &str| config(json!({"template": {"spec": {"containers": containers(names)}}}));
    for (live, sent, expected) in [
        ("ab", "x", "abx"),
        ("ab", "xb", "axb"),
        ("ab", "xa", "xab"),
        ("ab", "ax", "abx"),
        ("abc", "ba", "bca"),
    ] {
        let merged = applied(Some(&of(live)), of(sent), "me", false).unwrap();
        assert_eq!(merged["spec"]["template"]["spec"]["containers"], containers(expected), "{live} {sent}");
    }
}

#[test]
fn changing_a_field_of_another_manager_conflicts_unless_forced() {
    let live = applied(None, config(json!({"replicas": 3})), "me", false).unwrap();
    let status = applied(Some(&live), config(json!({"replicas": 5})), "you", false).unwrap_err();
    assert_eq!((status.code, status.reason), (409, Some(Reason::Conflict)));
    assert_eq!(status.message, "Apply failed with 1 conflict: conflict with \"me\": .spec.replicas");
    let causes = &status.details.unwrap().causes;
    assert_eq!(
        (causes[0].kind, causes[0].field.as_str()),
        (CauseType::FieldManagerConflict, ".spec.replicas")
    );

    let forced = applied(Some(&live), config(json!({"replicas": 5})), "you", true).unwrap();
    assert_eq!(forced["spec"]["replicas"], 5);
    assert_eq!(owned(&forced, "me"), Value::Null);
    assert_eq!(owned(&forced, "you"), json!({"f:spec": {"f:replicas": {}}}));
}

#[test]
fn conflicts_repeat_a_long_key_or_manager_only_up_to_a_limit() {
    let long = "k".repeat(CONFLICT_BYTES_MAX / 4);
    for (name, manager) in [(long.as_str(), "me"), ("c", long.as_str())] {
        let with = |value: &str| {
            let env: Vec<Value> = (0..50).map(|n| json!({"name": format!("v{n}"), "value": value})).collect();
            config(json!({"template": {"spec": {"containers": [{"name": name, "env": env}]}}}))
        };
        let live = applied(None, with("a"), manager, false).unwrap();
        let status = applied(Some(&live), with("b"), "you", false).unwrap_err();
        assert!(status.message.starts_with("Apply failed with 50 conflicts"));
        assert!(status.message.len() < 2 * CONFLICT_BYTES_MAX);
        assert_eq!(status.details.unwrap().causes.len(), 4);
    }
}

#[test]
fn an_entry_is_parsed_instead_of_searched_for_many_fields() {
    let (table, ty) = deployment();
    let record = r#"[{"manager":"you","operation":"Update","fieldsV1":{"f:x":{}}}]"#;
    for (count, is_parsed) in [(3, false), (100, true)] {
        let new: Value = (0..count).map(|n| (format!("k{n}"), 1)).collect();
        let difference = walk::compare(table, ty, &json!({}), &new);
        let managers = Managers::from_text(record, &by("me"), &difference).unwrap();
        assert_ne!(managers.union().is_empty(), is_parsed);
    }
}

#[test]
fn the_same_value_is_shared_without_conflict() {
    let live = applied(None, config(json!({"replicas": 3})), "me", false).unwrap();
    let both = applied(Some(&live), config(json!({"replicas": 3})), "you", false).unwrap();
    assert_eq!(owned(&both, "me"), owned(&both, "you"));
}

#[test]
fn an_update_takes_ownership_of_changed_fields() {
    let (table, ty) = deployment();
    let live = applied(None, config(json!({"replicas": 3, "paused": true})), "me", false).unwrap();
    let mut new = live.clone();
    new["spec"]["replicas"] = json!(7);
    new["metadata"]["labels"] = json!({"x": "y"});
    track(table, ty, Some(&live), &mut new, &by("scaler")).unwrap();
    assert_eq!(owned(&new, "me"), json!({"f:spec": {"f:paused": {}}}));
    assert_eq!(
        owned(&new, "scaler"),
        json!({"f:metadata": {"f:labels": {".": {}, "f:x": {}}}, "f:spec": {"f:replicas": {}}})
    );
    let status = applied(Some(&new), config(json!({"replicas": 3})), "me", false).unwrap_err();
    assert!(
        status.message.contains("conflict with \"scaler\" using apps/v1: .spec.replicas"),
        "{}",
        status.message
    );
}

#[test]
fn a_no_op_write_leaves_managed_fields_unchanged() {
    let (table, ty) = deployment();
    let live = applied(None, config(json!({"replicas": 3})), "me", false).unwrap();
    let mut same = live.clone();
    same["metadata"]["resourceVersion"] = json!("77");
    track(table, ty, Some(&live), &mut same, &by("other")).unwrap();
    assert_eq!(same["metadata"]["managedFields"], live["metadata"]["managedFields"]);
    let mut ignorant = live.clone();
    ignorant["metadata"].as_object_mut().unwrap().remove("managedFields");
    track(table, ty, Some(&live), &mut ignorant, &by("other")).unwrap();
    assert_eq!(ignorant["metadata"]["managedFields"], live["metadata"]["managedFields"]);
}

#[test]
fn managed_fields_round_trip() {
    let live = applied(
        None,
        config(json!({"template": {"spec": {"containers": [{"name": "a", "ports": [{"containerPort": 80, "protocol": "TCP"}]}]}}})),
        "me",
        false,
    )
    .unwrap();
    let written = owned(&live, "me");
    assert_eq!(Set::read(&written).unwrap().write(), written);
    let ports = &written["f:spec"]["f:template"]["f:spec"]["f:containers"][r#"k:{"name":"a"}"#]["f:ports"];
    assert!(ports.get(r#"k:{"containerPort":80,"protocol":"TCP"}"#).is_some(), "{ports}");
}

#[test]
fn an_applied_configuration_must_not_set_managed_fields() {
    let mut config = config(json!({}));
    config["metadata"]["managedFields"] = json!([{"manager": "x"}]);
    assert_eq!(applied(None, config, "me", false).unwrap_err().code, 400);
}

#[test]
fn a_list_that_names_an_item_twice_is_refused() {
    let env = json!([{"name": "MODE", "value": "a"}, {"name": "MODE", "value": "b"}]);
    let twice = config(json!({"template": {"spec": {"containers": [{"name": "c", "env": env}]}}}));
    let refused = applied(None, twice, "me", false).unwrap_err();
    let why = "failed to create typed patch object (/d; apps/v1, Kind=Deployment): \
        .spec.template.spec.containers[name=\"c\"].env: duplicate entries for key [name=\"MODE\"]";
    assert_eq!((refused.code, refused.message.as_str()), (500, why));
}

#[test]
fn a_list_item_without_a_key_is_refused_unless_the_key_has_a_default() {
    let table = Table::builtin();
    let ty = table.kind(&GroupVersionKind::new("", "v1", "ServiceAccount")).unwrap();
    for (mut account, is_accepted) in [
        (json!({"secrets": [{}]}), false),
        (json!({"secrets": [{"name": null}]}), true),
        (json!({"metadata": {"finalizers": [null]}}), false),
        (json!({"metadata": {"ownerReferences": [null]}}), false),
        (json!({"metadata": {"ownerReferences": [{}]}}), true),
        (json!({"imagePullSecrets": [null]}), true),
    ] {
        schema::check_applied(table, ty, &mut account, false).unwrap();
        assert_eq!(apply(table, ty, None, &account, &by("me"), false).is_ok(), is_accepted, "{account}");
    }
    applied(None, config(json!({"template": {"spec": {"imagePullSecrets": [{}]}}})), "me", false).unwrap();
}

#[test]
fn a_field_that_no_schema_declares_is_refused_with_the_path_to_it() {
    let check = |spec: Value, expect: &str| {
        let refused = applied(None, config(spec), "me", false).unwrap_err();
        let why = format!(
            "failed to create typed patch object (/d; apps/v1, Kind=Deployment): {expect}: field not declared in schema"
        );
        assert_eq!((refused.code, refused.message), (500, why));
    };
    check(json!({"replicaz": 1}), ".spec.replicaz");
    let container = json!({"name": "c", "command": ["a"], "imagePolicy": "Always"});
    check(
        json!({"template": {"spec": {"containers": [container]}}}),
        ".spec.template.spec.containers[name=\"c\"].imagePolicy",
    );
    // Items of atomic lists are validated too.
    check(
        json!({"template": {"spec": {"tolerations": [{}, {"kay": "a"}]}}}),
        ".spec.template.spec.tolerations[1].kay",
    );
}

#[test]
fn the_last_applied_annotation_is_updated_only_if_it_exists_and_fits() {
    let noted = |annotations: Value, applied: &Value| {
        let mut object = json!({"metadata": {"annotations": annotations}});
        update_last_applied(&mut object, applied);
        meta::annotation(&object, LAST_APPLIED).map(str::to_owned)
    };
    let labeled = |value: &str| config(json!({"template": {"metadata": {"labels": {"a": value}}}}));
    let text = noted(json!({LAST_APPLIED: "{}"}), &labeled("<b>")).unwrap();
    assert!(text.contains(r"\u003cb\u003e") && text.ends_with("}\n"), "{text}");
    assert_eq!(serde_json::from_str::<Value>(&text).unwrap(), labeled("<b>"));
    assert_eq!(noted(json!({}), &labeled("b")), None);
    assert_eq!(noted(json!({LAST_APPLIED: "{}"}), &labeled(&"x".repeat(256 * 1024))), None);
}

#[test]
fn a_tree_without_a_schema_is_owned_key_by_key() {
    let gvk = GroupVersionKind::new("example.com", "v1", "Release");
    for values in [
        json!({"x-kubernetes-preserve-unknown-fields": true}),
        json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true}),
    ] {
        let table =
            Table::custom(&gvk, &json!({"type": "object", "properties": {"values": values}})).unwrap();
        let applied = |live: Option<&Value>, name: &str, values: Value| {
            let config = json!({"metadata": {"name": "r"}, "values": values});
            apply(&table, table.kind(&gvk).unwrap(), live, &config, &by(name), false)
        };
        let live = applied(None, "chart", json!({"image": {"name": "n"}, "ports": [1], "off": 1})).unwrap();
        let live = applied(Some(&live), "bot", json!({"image": {"tag": "t"}})).unwrap();
        assert_eq!(live["values"]["image"], json!({"name": "n", "tag": "t"}));
        assert_eq!(owned(&live, "bot"), json!({"f:values": {"f:image": {".": {}, "f:tag": {}}}}));
        for (taken, field) in
            [(json!({"ports": [2]}), ".values.ports"), (json!({"image": 1}), ".values.image")]
        {
            let refused = applied(Some(&live), "third", taken).unwrap_err();
            assert!(refused.message.contains(field), "{refused}");
        }
        let live = applied(Some(&live), "chart", json!({"off": null})).unwrap();
        assert_eq!(live["values"], json!({"image": {"tag": "t"}, "off": null}));
    }
}

#[test]
fn text_and_tree_tracking_produce_the_same_managed_fields() {
    let (table, ty) = deployment();
    let with = |replicas: u32, containers: Value| {
        config(json!({"replicas": replicas, "template": {"spec": {"containers": containers}}}))
    };
    let writes = [
        ("me", with(1, json!([{"name": "a \"b\"", "image": "x"}, {"name": "c", "image": "x"}]))),
        ("you", with(2, json!([{"name": "a \"b\"", "image": "y"}, {"name": "c", "image": "x"}]))),
        ("me", with(3, json!([{"name": "c", "image": "x"}]))),
        ("nobody", with(3, json!([{"name": "c", "image": "x"}]))),
    ];
    let (mut tree, mut bare, mut text) = (None, None, None::<String>);
    for (manager, new) in writes {
        text = track_text(table, ty, bare.as_ref(), &new, text.as_deref(), &by(manager)).unwrap();
        let mut tracked = new.clone();
        track(table, ty, tree.as_ref(), &mut tracked, &by(manager)).unwrap();
        assert_eq!(text.as_deref().unwrap(), tracked["metadata"]["managedFields"].to_string());
        (tree, bare) = (Some(tracked), Some(new));
    }
    assert_eq!(owned(&tree.unwrap(), "you"), Value::Null);
}

/// Asserts that tracking ownership on JSON text and on parsed values yields the same `managedFields` after
/// each write.
fn assert_same_records(kind: &str, writes: impl IntoIterator<Item = (String, Value)>) {
    let table = Table::builtin();
    let ty = table.kind(&GroupVersionKind::new("", "v1", kind)).unwrap();
    let (mut tree, mut bare, mut text) = (None::<Value>, None::<Value>, None::<String>);
    for (manager, new) in writes {
        text = track_text(table, ty, bare.as_ref(), &new, text.as_deref(), &by(&manager)).unwrap();
        let mut tracked = new.clone();
        track(table, ty, tree.as_ref(), &mut tracked, &by(&manager)).unwrap();
        assert_eq!(text, tracked["metadata"].get("managedFields").map(crate::json::canonical), "{new}");
        (tree, bare) = (Some(tracked), Some(new));
    }
}

#[test]
fn the_fields_of_a_new_object_equal_its_difference_from_an_empty_one() {
    let odd = "a\"\\\n\u{1}é";
    let container = json!({"name": odd, "args": ["a"], "resources": {"limits": {"cpu": "1"}}, "volumeMounts": [{}],
        "ports": [{"containerPort": 80}, {"containerPort": 53, "protocol": "UDP"}], "securityContext": {},
        "env": [{"name": "A", "value": "1"}, {"name": "A", "valueFrom": {"fieldRef": {"fieldPath": "x"}}}]});
    let spec = json!({"containers": [{"name": "z"}, container], "overhead": {"cpu": "1"}, "nodeSelector": {"a": "b"},
        "volumes": [], "hostname": null, "unknown": {"a": {"b": [1]}}});
    for (kind, object) in [
        ("Pod", json!({"kind": "Pod", "metadata": {"name": "p"}})),
        ("Pod", json!({"spec": {"containers": [{}]}, "status": {}})),
        ("Pod", json!({"metadata": {"name": "p", "labels": {"a": "b"}, "finalizers": ["f"]}, "spec": spec})),
        ("Node", json!({"spec": {"podCIDRs": ["b", "a"]}})),
        ("ConfigMap", json!({"data": {odd: "1"}, "binaryData": {}, "immutable": true})),
        ("ServiceAccount", json!({"secrets": [{"name": "s"}]})),
    ] {
        assert_same_records(kind, [("me".to_owned(), object)]);
    }
    let key = walk::identity(Table::builtin(), TypeId(0), Some(&["name".to_owned()]), &container);
    assert_eq!(key, Some(set::Element::Key(json!({"name": odd}).to_string())));
}

#[test]
fn unparsed_entries_are_kept_taken_over_and_folded_like_parsed_ones() {
    let write = |count: usize| {
        let conditions: Vec<Value> = (0..count).map(|at| json!({"type": at.to_string()})).collect();
        let mut pod = json!({"spec": {"hostname": "h", "priority": count / 4}});
        if count > 0 {
            pod["status"] = json!({"conditions": conditions});
        }
        (format!("manager-{count}"), pod)
    };
    assert_same_records("Pod", (0..14).chain([2, 0, 1]).map(write));
}

#[test]
fn subtracting_a_large_set_from_many_small_ones_is_not_quadratic() {
    use super::set::{Element, Set};
    let of = |range: std::ops::Range<usize>| Set {
        here: false,
        below: range.map(|at| (Element::Index(at), Set::leaf())).collect(),
    };
    let large = of(1..200_000);
    for _ in 0..50_000 {
        assert_eq!(of(0..2).minus(&large), of(0..1));
    }
}

#[test]
fn list_keys_in_managed_fields_are_validated_and_canonicalized() {
    let read = |key: &str| Set::read(&json!({format!("k:{key}"): {}})).map(|set| set.write());
    for key in [r#"{"a":"b"}"#, r#"{"a": "b"}"#, r#"{"a":"\u0062"}"#, r#"{"a":"c","a":"b"}"#] {
        assert_eq!(read(key), Some(json!({r#"k:{"a":"b"}"#: {}})), "{key}");
    }
    for key in [r#"{"a":"b"}"}"#, "{\"a\":\"\n\"}", r#"{"$serde_json::private::RawValue":"1"}"#] {
        assert_eq!(read(key), None, "{key}");
    }
}

/// Builds a `managedFields` entry that owns the top-level field named `field`.
fn entry(manager: &str, operation: &str, version: &str, field: &str) -> Value {
    json!({"manager": manager, "operation": operation, "apiVersion": version, "fieldsType": "FieldsV1",
        "fieldsV1": {format!("f:{field}"): {}}})
}

#[test]
fn supplied_entries_are_validated_deduplicated_sorted_and_capped() {
    let (table, ty) = deployment();
    let live = applied(None, config(json!({"replicas": 3})), "me", false).unwrap();
    let stored = |entries: Vec<Value>| {
        let mut new = live.clone();
        new["metadata"]["managedFields"] = entries.into();
        track(table, ty, Some(&live), &mut new, &by("other")).unwrap();
        new["metadata"]["managedFields"].as_array().unwrap().clone()
    };
    let (update, apply) = (entry("a", "Update", "v1", "x"), entry("b", "Apply", "v2", "y"));
    let repeated = vec![update.clone(), entry("b", "Apply", "v1", "z"), apply.clone()];
    assert_eq!(stored(repeated), [apply, update]);
    assert_eq!(stored(vec![entry("a", "Update", "", "x")])[0]["manager"], "me");

    let version = |at: u8| if at == 1 { "v2" } else { "v1" };
    let many = (0..11).map(|at| entry(&format!("m{at:02}"), "Update", version(at), &at.to_string()));
    let capped = stored(many.collect());
    assert_eq!((capped.len(), &capped[0]["manager"]), (10, &json!("ancient-changes")));
    assert_eq!(capped[0]["fieldsV1"], json!({"f:0": {}, "f:2": {}}));
}

#[test]
fn items_that_share_a_key_are_owned_and_replaced_together() {
    let (table, ty) = deployment();
    let with =
        |env: Value| config(json!({"template": {"spec": {"containers": [{"name": "c", "env": env}]}}}));
    let env = |object: &Value, manager: &str| {
        owned(object, manager)["f:spec"]["f:template"]["f:spec"]["f:containers"][r#"k:{"name":"c"}"#]["f:env"]
            .clone()
    };
    let twice = |first: &str| with(json!([{"name": "A", "value": first}, {"name": "A", "value": "z"}]));
    let (mut created, mut updated) = (twice("1"), twice("2"));
    track(table, ty, None, &mut created, &by("creator")).unwrap();
    assert_eq!(env(&created, "creator"), json!({".": {}, r#"k:{"name":"A"}"#: {}}));
    track(table, ty, Some(&created), &mut updated, &by("updater")).unwrap();
    assert_eq!(env(&updated, "updater"), json!({r#"k:{"name":"A"}"#: {}}));

    let once = with(json!([{"name": "A"}]));
    assert_eq!(applied(Some(&updated), once.clone(), "me", false).unwrap_err().code, 409);
    let forced = applied(Some(&updated), once.clone(), "me", true).unwrap();
    assert_eq!((&forced["spec"], owned(&forced, "updater")), (&once["spec"], Value::Null));
}

#[test]
fn the_fields_of_a_claim_reference_have_separate_owners() {
    let table = Table::builtin();
    let ty = table.kind(&GroupVersionKind::new("", "v1", "PersistentVolume")).unwrap();
    let volume = json!({"metadata": {"name": "v"}, "spec": {"claimRef": {"name": "c"}}});
    let live = apply(table, ty, None, &volume, &by("me"), false).unwrap();
    let mut bound = live.clone();
    bound["spec"]["claimRef"]["uid"] = json!("1");
    track(table, ty, Some(&live), &mut bound, &by("binder")).unwrap();
    assert_eq!(apply(table, ty, Some(&bound), &volume, &by("me"), false).unwrap()["spec"], bound["spec"]);
}

/// Applies `spec` to a custom resource whose `spec` is a map of the given `x-kubernetes-map-type`.
fn applied_map(kind: &str, live: Option<&Value>, spec: Value, name: &str) -> Result<Value, Status> {
    let gvk = GroupVersionKind::new("example.com", "v1", "Release");
    let map =
        json!({"type": "object", "additionalProperties": {"type": "integer"}, "x-kubernetes-map-type": kind});
    let table = Table::custom(&gvk, &json!({"type": "object", "properties": {"spec": map}})).unwrap();
    let config = json!({"metadata": {"name": "r"}, "spec": spec});
    apply(&table, table.kind(&gvk).unwrap(), live, &config, &by(name), false)
}

#[test]
fn the_owner_of_a_key_owns_the_map_once_it_is_atomic() {
    let live = applied_map("granular", None, json!({"a": 1}), "me").unwrap();
    assert_eq!(applied_map("atomic", Some(&live), json!({"b": 1}), "you").unwrap_err().code, 409);
}

#[test]
fn an_applied_empty_map_survives_the_pruning_of_its_keys() {
    let live = applied_map("granular", None, json!({"a": 1}), "me").unwrap();
    assert_eq!(applied_map("granular", Some(&live), json!({}), "me").unwrap()["spec"], json!({}));
}

#[test]
fn an_applied_null_clears_a_scalar_and_conflicts_with_its_owner() {
    let (table, ty) = deployment();
    let live = applied(None, config(json!({"replicas": 3})), "me", false).unwrap();
    let mut cleared = config(json!({"replicas": null, "strategy": null}));
    schema::check_applied(table, ty, &mut cleared, false).unwrap();
    assert_eq!(applied(Some(&live), cleared.clone(), "you", false).unwrap_err().code, 409);
    let forced = applied(Some(&live), cleared, "you", true).unwrap();
    assert_eq!(
        (&forced["spec"], owned(&forced, "you")),
        (&json!({}), json!({"f:spec": {"f:replicas": {}, "f:strategy": {}}}))
    );
}

#[test]
fn an_applied_null_prunes_only_the_keys_of_its_manager() {
    let live = applied_map("granular", None, json!({"a": 1}), "me").unwrap();
    let shared = applied_map("granular", Some(&live), json!({"b": 1}), "you").unwrap();
    let cleared = applied_map("granular", Some(&shared), Value::Null, "me").unwrap();
    assert_eq!((&cleared["spec"], owned(&cleared, "me")), (&json!({"b": 1}), json!({"f:spec": {}})));
    assert_eq!(applied_map("granular", Some(&live), Value::Null, "me").unwrap()["spec"], Value::Null);
}

#[test]
fn a_keyed_list_has_no_owner_if_it_is_applied_empty_or_always_exists() {
    let with = |containers: Value| config(json!({"template": {"spec": {"containers": containers}}}));
    assert_eq!(applied(None, with(json!([])), "me", false).unwrap()["metadata"].get("managedFields"), None);
    let ((table, ty), mut created) = (deployment(), with(json!([{"name": "c"}])));
    track(table, ty, None, &mut created, &by("me")).unwrap();
    assert_eq!(owned(&created, "me")["f:spec"]["f:template"]["f:spec"]["f:containers"].get("."), None);
}

#[test]
fn an_apply_renews_its_time_only_if_it_changes_the_object() {
    let (table, ty) = deployment();
    let mut live = applied(None, config(json!({"replicas": 3})), "me", false).unwrap();
    live["spec"]["paused"] = json!(true);
    let later = Manager { time: "2026-01-02T00:00:00Z", ..by("me") };
    for (replicas, time) in [(3, NOW), (4, later.time)] {
        let wanted = config(json!({"replicas": replicas, "paused": true}));
        let object = apply(table, ty, Some(&live), &wanted, &later, false).unwrap();
        assert_eq!(object["metadata"]["managedFields"][0]["time"], time);
    }
}

#[test]
fn an_update_drops_entries_that_cannot_be_read() {
    let (table, ty) = deployment();
    let entries = json!([{"manager": "me", "operation": "Update", "apiVersion": "apps/v1",
        "fieldsType": "FieldsV1", "fieldsV1": {"spec": {}}}]);
    let (mut live, mut new) = (config(json!({"replicas": 1})), config(json!({"replicas": 2})));
    let record = entries.to_string();
    assert_eq!(track_text(table, ty, Some(&live), &new, Some(&record), &by("me")).unwrap(), None);
    live["metadata"]["managedFields"] = entries;
    track(table, ty, Some(&live), &mut new, &by("me")).unwrap();
    assert_eq!(new["metadata"].get("managedFields"), None);
}
