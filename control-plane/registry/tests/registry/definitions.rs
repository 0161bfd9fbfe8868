//! How the details of a CRD affect its status and its custom resources.

use std::time::Duration;

use futures::StreamExt as _;
use registry::{EventKind, ListOptions, Options, PatchBody, WatchOptions, WriteOptions};
use serde_json::{Value, json};

use crate::{
    custom::{boat, boats, definition, definitions},
    support::{World, until, world},
};

/// Returns the schemas of the fields under `spec` in the CRD's version with the given index.
fn spec_fields(definition: &mut Value, version: usize) -> &mut Value {
    let schema = &mut definition["spec"]["versions"][version]["schema"]["openAPIV3Schema"];
    &mut schema["properties"]["spec"]["properties"]
}

#[tokio::test]
async fn an_embedded_resource_gets_its_defaults_without_unknown_metadata() {
    let world = world().await;
    let text = |default: &str| json!({"type": "string", "default": default});
    let embedded = |metadata: Value| {
        json!({"type": "object", "x-kubernetes-embedded-resource": true,
            "properties": {"apiVersion": text("v1"), "kind": text("Raft"), "metadata": metadata}})
    };
    let metadata = json!({"name": "r", "unknown": "x"});
    let mut defined = definition();
    let fields = spec_fields(&mut defined, 0);
    fields["a"] =
        embedded(json!({"type": "object", "properties": {"name": text("r"), "unknown": text("x")}}));
    fields["b"] = embedded(json!({"type": "object", "default": metadata}));
    fields["c"] = embedded(json!({"type": "object"}));
    fields["c"]["default"] = json!({"apiVersion": "v1", "kind": "Raft", "metadata": metadata});
    world.define_as(defined).await;
    let object = boat("a", json!({"sail": "gaff", "a": {"metadata": {}}, "b": {}}));
    let created = world.create_at(&boats("v1", ""), object).await.unwrap();
    for field in ["a", "b", "c"] {
        let expect = json!({"apiVersion": "v1", "kind": "Raft", "metadata": {"name": "r"}});
        assert_eq!(created["spec"][field], expect, "{field}");
    }
}

#[tokio::test]
async fn the_response_to_a_write_has_the_defaults_of_the_storage_version() {
    let world = world().await;
    let mut defined = definition();
    spec_fields(&mut defined, 0)["replicas"]["default"] = json!(2);
    world.define_as(defined).await;
    let object = json!({"metadata": {"name": "a"}, "spec": {"sail": "gaff"}});
    assert_eq!(world.create_at(&boats("v1beta1", ""), object).await.unwrap()["spec"]["replicas"], 2);
}

#[tokio::test]
async fn the_response_to_a_create_has_the_default_status() {
    let world = world().await;
    let mut defined = definition();
    defined["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["properties"]["status"]["default"] =
        json!({"speed": 1});
    world.define_as(defined).await;
    let created = world.create_at(&boats("v1", ""), boat("a", json!({"sail": "gaff"}))).await.unwrap();
    assert_eq!(created["status"], json!({"speed": 1}));
    assert_eq!(created, world.read(&boats("v1", "a")).await.unwrap());
}

#[tokio::test]
async fn a_field_that_is_removed_from_the_schema_is_pruned_on_reads() {
    let world = world().await;
    let (mut defined, target) = (world.define().await, boats("v1", "a"));
    world.create_at(&boats("v1", ""), boat("a", json!({"sail": "gaff", "cargo": {}}))).await.unwrap();
    spec_fields(&mut defined, 0).as_object_mut().unwrap().remove("cargo");
    world.merge(&definitions("boats.example.com"), json!({"spec": defined["spec"]})).await.unwrap();
    until("the pruning", async || {
        world.read(&target).await.is_ok_and(|read| read["spec"] == json!({"sail": "gaff", "crew": 6}))
    })
    .await;
    // A strict patch does not fail because of the stored field.
    world.merge(&target, json!({"spec": {"crew": 7}})).await.unwrap();
}

#[tokio::test]
async fn a_field_that_becomes_an_embedded_resource_loses_its_malformed_metadata_on_reads() {
    let world = world().await;
    let (mut defined, target) = (world.define().await, boats("v1", "a"));
    let cargo =
        json!({"apiVersion": "v1", "kind": 1, "metadata": {"name": "a", "labels": {"a": 1}, "unknown": 1}});
    world.create_at(&boats("v1", ""), boat("a", json!({"sail": "gaff", "cargo": cargo}))).await.unwrap();
    spec_fields(&mut defined, 0)["cargo"]["x-kubernetes-embedded-resource"] = json!(true);
    world.merge(&definitions("boats.example.com"), json!({"spec": defined["spec"]})).await.unwrap();
    let expected = json!({"apiVersion": "v1", "metadata": {"name": "a"}});
    until("the pruning", async || {
        world.read(&target).await.is_ok_and(|read| read["spec"]["cargo"] == expected)
    })
    .await;
    world.merge(&target, json!({"spec": {"cargo": {"kind": "Raft"}}})).await.unwrap();
}

#[tokio::test]
async fn a_conversion_prunes_the_fields_that_its_target_version_lacks() {
    let world = world().await;
    let mut defined = definition();
    spec_fields(&mut defined, 0)["mast"] = json!({"type": "string"});
    spec_fields(&mut defined, 1)["oar"] = json!({"type": "string"});
    world.define_as(defined).await;
    for (written, field, read) in [("v1", "mast", "v1beta1"), ("v1beta1", "oar", "v1")] {
        let object = json!({"metadata": {"name": field}, "spec": {"sail": "gaff", field: "balsa"}});
        world.create_at(&boats(written, ""), object).await.unwrap();
        let found = world.read(&boats(read, field)).await.unwrap();
        assert_eq!(found["spec"], json!({"sail": "gaff", "crew": 6}));
    }
}

#[tokio::test]
async fn watches_end_when_their_definition_changes() {
    let world = world().await;
    let mut defined = world.define().await;
    let mut watch = world.registry.watch(&boats("v1", "").scope, &WatchOptions::default()).await.unwrap();
    spec_fields(&mut defined, 0)["replicas"]["default"] = json!(2);
    world.merge(&definitions("boats.example.com"), json!({"spec": defined["spec"]})).await.unwrap();
    assert!(tokio::time::timeout(Duration::from_secs(30), watch.next()).await.unwrap().is_none());
}

#[tokio::test]
async fn a_definition_is_established_only_with_a_valid_ca_bundle() {
    let world = world().await;
    let (mut defined, target) = (definition(), definitions("boats.example.com"));
    defined["spec"]["conversion"] = json!({"strategy": "Webhook", "webhook": {"conversionReviewVersions": ["v1"],
        "clientConfig": {"url": "https://example.com", "caBundle": "Cg=="}}});
    world.create_at(&definitions(""), defined).await.unwrap();
    let has = async |reason: &str| world.read(&target).await.unwrap()["status"].to_string().contains(reason);
    let with =
        |bundle: Value| json!({"spec": {"conversion": {"webhook": {"clientConfig": {"caBundle": bundle}}}}});
    until("the refusal", async || has("InvalidCABundle").await).await;
    world.merge(&target, with(Value::Null)).await.unwrap();
    until("the CRD to be established", async || has("InitialNamesAccepted").await).await;
    assert_eq!(world.merge(&target, with("Cg==".into())).await.unwrap_err().code, 422);
}

#[tokio::test]
async fn a_definition_is_terminating_from_the_moment_of_its_deletion() {
    let world = world().await;
    let (target, options) = (definitions("boats.example.com"), WriteOptions::default());
    let resource_version = api::meta::resource_version(&world.define().await).to_owned();
    world.registry.delete(&world.caller, &target, Value::Null, &options).await.unwrap();
    let since = WatchOptions { resource_version, ..WatchOptions::default() };
    let mut watch = world.registry.watch(&target.scope, &since).await.unwrap();
    let deleted = watch.next().await.unwrap().unwrap().object.unwrap().json.bytes();
    assert!(String::from_utf8_lossy(&deleted).contains("InstanceDeletionPending"));
}

#[tokio::test]
async fn a_custom_resource_refuses_strategic_merge_patches() {
    let world = world().await;
    world.define().await;
    world.create_at(&boats("v1", ""), boat("a", json!({"sail": "gaff"}))).await.unwrap();
    for subresource in ["", "status", "scale"] {
        let (target, patch) = (boats("v1", "a").subresource(subresource), PatchBody::Strategic(json!({})));
        assert_eq!(world.patch(&target, patch).await.unwrap_err().code, 415);
    }
}

#[tokio::test]
async fn another_kind_and_an_unknown_field_selector_get_the_errors_of_custom_resources() {
    let world = world().await;
    let mut defined = definition();
    defined["spec"]["scope"] = json!("Cluster");
    world.define_as(defined).await;
    let mut target = boats("v1", "");
    target.scope.namespace.clear();
    let raft = json!({"apiVersion": "example.com/v1", "kind": "Raft", "metadata": {"name": "a"}});
    assert_eq!(
        world.create_at(&target, raft).await.unwrap_err().message,
        r#"Raft.example.com "a" is invalid: kind: Invalid value: "Raft": must be Boat"#
    );
    for field in ["spec.other", "metadata.namespace"] {
        let options = ListOptions { field_selector: format!("{field}=a"), ..ListOptions::default() };
        let refusal = world.registry.list(&target.scope, &options).await.err().map(|status| status.message);
        assert_eq!(refusal, Some(format!("field label not supported: {field}")));
    }
}

#[tokio::test]
async fn a_custom_resource_without_replicas_does_not_count_as_scaled_to_zero() {
    let world = world().await;
    world.define().await;
    world.create_at(&boats("v1", ""), boat("a", json!({"sail": "gaff"}))).await.unwrap();
    let scale = boats("v1", "a").subresource("scale");
    assert_eq!(world.read(&scale).await.unwrap_err().code, 500);
    assert_eq!(world.merge(&scale, json!({})).await.unwrap_err().code, 400);
    world.merge(&scale, json!({"spec": {"replicas": 0}})).await.unwrap();
    world.read(&scale).await.unwrap();
}

#[tokio::test]
async fn emptied_stored_versions_default_to_the_storage_version() {
    let world = world().await;
    world.define().await;
    let status = definitions("boats.example.com").subresource("status");
    let changed = world.merge(&status, json!({"status": {"storedVersions": []}})).await.unwrap();
    assert_eq!(changed["status"]["storedVersions"], json!(["v1"]));
}

#[tokio::test]
async fn deleting_a_definition_without_served_versions_deletes_its_objects() {
    let world = world().await;
    let mut spec = world.define().await["spec"].take();
    world.create_at(&boats("v1", ""), boat("a", json!({"sail": "gaff"}))).await.unwrap();
    spec["versions"].as_array_mut().unwrap().iter_mut().for_each(|version| version["served"] = json!(false));
    world.merge(&definitions("boats.example.com"), json!({"spec": spec})).await.unwrap();
    world.undefine("boats.example.com").await;
    world.define().await;
    world.create_at(&boats("v1", ""), boat("a", json!({"sail": "gaff"}))).await.unwrap();
}

#[tokio::test]
async fn a_definition_that_a_finalizer_holds_reports_its_cleanup_but_rejects_creates() {
    let world = world().await;
    let (mut defined, target) = (definition(), definitions("boats.example.com"));
    defined["metadata"]["finalizers"] = json!(["example.com/hold"]);
    world.define_as(defined).await;
    world.registry.delete(&world.caller, &target, Value::Null, &WriteOptions::default()).await.unwrap();
    let condition = async || world.read(&target).await.unwrap()["status"]["conditions"][2].take();
    until("the cleanup", async || condition().await["reason"] == "InstanceDeletionCompleted").await;
    assert_eq!(condition().await["status"], "False");
    let late = world.create_at(&boats("v1", ""), boat("a", json!({"sail": "gaff"}))).await;
    assert_eq!(late.unwrap_err().code, 403);
    let row = world.registry.resource(&boats("v1", "").scope.resource).await.unwrap();
    assert_eq!(row.listed_verbs(), ["delete", "deletecollection", "get", "list", "watch"]);
}

#[tokio::test]
async fn a_name_stays_with_its_definition_across_restarts_and_passes_to_only_one_other() {
    let world = world().await;
    world.define().await;
    let rivals = ["arks", "barks"];
    let has = async |plural: &str, reason: &str| {
        let found = world.read(&definitions(&format!("{plural}.example.com"))).await.unwrap();
        found["status"].to_string().contains(reason)
    };
    for plural in rivals {
        let mut rival = definition();
        rival["metadata"]["name"] = json!(format!("{plural}.example.com"));
        rival["spec"]["names"] =
            json!({"plural": plural, "kind": plural.to_uppercase(), "shortNames": ["bo"]});
        world.create_at(&definitions(""), rival).await.unwrap();
        until("the conflict", async || has(plural, "ShortNamesConflict").await).await;
    }
    let other = World::start(world.kv.clone(), Options::default(), Default::default()).await;
    until("the other server", async || {
        other.read(&boats("v1", "a")).await.is_err_and(|why| why.message.contains("boats"))
    })
    .await;
    assert!(has("arks", "ShortNamesConflict").await);
    let release = json!({"spec": {"names": {"shortNames": null}}});
    world.merge(&definitions("boats.example.com"), release).await.unwrap();
    until("the name to pass on", async || has("arks", "InitialNamesAccepted").await).await;
    assert!(has("barks", "ShortNamesConflict").await);
}

#[tokio::test]
async fn a_watch_reports_the_objects_that_are_deleted_with_their_definition() {
    let world = world().await;
    world.define().await;
    world.create_at(&boats("v1", ""), boat("a", json!({"sail": "gaff"}))).await.unwrap();
    let watch = world.registry.watch(&boats("v1", "").scope, &WatchOptions::default()).await.unwrap();
    let target = definitions("boats.example.com");
    world.registry.delete(&world.caller, &target, Value::Null, &WriteOptions::default()).await.unwrap();
    let kinds = watch.map(|event| event.unwrap().kind).collect::<Vec<_>>();
    let kinds = tokio::time::timeout(Duration::from_secs(30), kinds).await.unwrap();
    assert_eq!(kinds.last(), Some(&EventKind::Deleted));
}

#[tokio::test]
async fn removing_a_broken_conversion_webhook_unblocks_the_deletion_of_a_definition() {
    let world = world().await;
    let (mut spec, target) = (world.define().await["spec"].take(), definitions("boats.example.com"));
    world.create_at(&boats("v1", ""), boat("a", json!({"sail": "gaff"}))).await.unwrap();
    spec["versions"][0]["storage"] = json!(false);
    spec["versions"][1]["storage"] = json!(true);
    spec["conversion"] = json!({"strategy": "Webhook",
        "webhook": {"conversionReviewVersions": ["v1"], "clientConfig": {"url": "https://example.com"}}});
    world.merge(&target, json!({"spec": spec})).await.unwrap();
    world.registry.delete(&world.caller, &target, Value::Null, &WriteOptions::default()).await.unwrap();
    until("the failure", async || {
        world.read(&target).await.unwrap()["status"].to_string().contains("InstanceDeletionFailed")
    })
    .await;
    let repair = json!({"spec": {"conversion": {"strategy": "None", "webhook": null}}});
    world.merge(&target, repair).await.unwrap();
    until("the CRD to go", async || world.read(&target).await.is_err_and(|why| why.code == 404)).await;
}

#[tokio::test]
async fn the_accepted_list_kind_must_differ_from_the_kind() {
    let world = world().await;
    world.define().await;
    let status = definitions("boats.example.com").subresource("status");
    let patch = json!({"status": {"acceptedNames": {"listKind": "Boat"}}});
    assert_eq!(world.merge(&status, patch).await.unwrap_err().code, 422);
}

#[tokio::test]
async fn a_policy_for_a_version_that_is_not_served_applies_to_the_others() {
    let world = world().await;
    let mut defined = definition();
    defined["spec"]["versions"][1]["served"] = json!(false);
    world.define_as(defined).await;
    let rule = json!({"apiGroups": ["example.com"], "apiVersions": ["v1beta1"], "operations": ["CREATE"], "resources": ["boats"]});
    let spec = json!({"matchConstraints": {"resourceRules": [rule]},
        "validations": [{"expression": "false", "messageExpression": "'as ' + object.apiVersion"}]});
    crate::policies::bind(&world, "validating", "old", spec, json!({"validationActions": ["Deny"]})).await;
    let refused = world.create_at(&boats("v1", ""), boat("a", json!({"sail": "gaff"}))).await.unwrap_err();
    assert!(refused.message.ends_with("as example.com/v1beta1"), "{refused}");
    assert!(world.registry.resource(&boats("v1beta1", "").scope.resource).await.is_none());
}
