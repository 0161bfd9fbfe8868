//! Tests of create, get, update, dry run, conflicts, and the status and scale subresources.

use api::{Reason, objects::Fence};
use registry::{PatchBody, WriteOptions};
use serde_json::json;
use store_client::{KeyRange, Kv as _, Range};

use crate::{
    custom::{boat, boats, definitions},
    support::{World, at, bare, config_map, deployment, until, world},
};

#[tokio::test]
async fn a_created_object_has_an_identity_and_reads_back_unchanged() {
    let world = world().await;
    let created = world.create("configmaps", config_map("a", json!({"x": "y"}))).await.unwrap();
    let metadata = &created["metadata"];
    assert_eq!(metadata["namespace"], "d");
    assert_eq!(metadata["uid"].as_str().unwrap().len(), 36);
    assert!(metadata["creationTimestamp"].as_str().unwrap().ends_with('Z'));
    assert!(metadata["resourceVersion"].as_str().unwrap().parse::<i64>().unwrap() > 1);
    assert_eq!(metadata["managedFields"][0]["manager"], "test");
    assert_eq!(world.get("configmaps", "a").await.unwrap(), created);
}

#[tokio::test]
async fn the_namespace_of_a_cluster_scoped_object_is_ignored() {
    let world = world().await;
    let node = json!({"metadata": {"name": "n", "namespace": "d"}});
    let created = world.create("nodes", node).await.unwrap();
    assert!(created["metadata"]["namespace"].is_null());
}

#[tokio::test]
async fn names_are_unique_and_generated_names_do_not_conflict() {
    let world = world().await;
    world.create("configmaps", config_map("a", json!({}))).await.unwrap();
    let again = world.create("configmaps", config_map("a", json!({}))).await.unwrap_err();
    assert_eq!((again.reason, again.code), (Some(Reason::AlreadyExists), 409));
    assert_eq!(again.message, "configmaps \"a\" already exists");
    let generated = json!({"metadata": {"generateName": "g-"}});
    let one = world.create("configmaps", generated.clone()).await.unwrap();
    let two = world.create("configmaps", generated).await.unwrap();
    assert!(one["metadata"]["name"].as_str().unwrap().starts_with("g-"));
    assert_ne!(one["metadata"]["name"], two["metadata"]["name"]);
}

#[tokio::test]
async fn a_stale_resource_version_is_a_conflict_and_a_missing_one_is_not() {
    let world = world().await;
    let first = world.create("configmaps", config_map("a", json!({}))).await.unwrap();
    let mut change = first.clone();
    change["data"]["k"] = json!("2");
    let second = world.update("configmaps", change.clone()).await.unwrap();
    assert_ne!(second["metadata"]["resourceVersion"], first["metadata"]["resourceVersion"]);
    let stale = world.update("configmaps", change.clone()).await.unwrap_err();
    assert_eq!(stale.reason, Some(Reason::Conflict));
    assert_eq!(
        stale.message,
        "Operation cannot be fulfilled on configmaps \"a\": the object has been modified; please apply your changes to the latest version and try again"
    );
    change["metadata"].as_object_mut().unwrap().remove("resourceVersion");
    change["data"]["k"] = json!("3");
    assert_eq!(world.update("configmaps", change).await.unwrap()["data"]["k"], "3");
    assert_eq!(world.update("configmaps", config_map("none", json!({}))).await.unwrap_err().code, 404);
}

#[tokio::test]
async fn a_write_that_changes_nothing_stores_nothing() {
    let world = world().await;
    let first = world.create("configmaps", config_map("a", json!({}))).await.unwrap();
    let revision = world.kv.revision();
    assert_eq!(world.update("configmaps", first.clone()).await.unwrap(), first);
    assert_eq!(world.merge(&at("configmaps", "a"), json!({"data": {"k": "v"}})).await.unwrap(), first);
    assert_eq!(world.kv.revision(), revision);
}

#[tokio::test]
async fn a_dry_run_responds_normally_and_stores_nothing() {
    let world = world().await;
    world.create("configmaps", config_map("old", json!({}))).await.unwrap();
    let revision = world.kv.revision();
    let dry = WriteOptions { dry_run: true, ..World::strict() };
    let (caller, registry) = (&world.caller, &world.registry);
    let created =
        registry.create(caller, &at("configmaps", ""), config_map("a", json!({})), &dry).await.unwrap();
    let created: serde_json::Value = serde_json::from_slice(&created.json).unwrap();
    assert!(created["metadata"]["uid"].is_string() && created["metadata"]["resourceVersion"].is_null());
    let taken =
        registry.create(caller, &at("configmaps", ""), config_map("old", json!({})), &dry).await.unwrap_err();
    assert_eq!(taken.reason, Some(Reason::AlreadyExists));
    let patch = PatchBody::Merge(json!({"data": {"k": "dry"}}));
    let patched = registry.patch(caller, &at("configmaps", "old"), patch, &dry).await.unwrap();
    assert!(std::str::from_utf8(&patched.json).unwrap().contains("dry"));
    registry.delete(caller, &at("configmaps", "old"), json!({}), &dry).await.unwrap();
    assert_eq!(world.kv.revision(), revision);
    assert_eq!(world.get("configmaps", "old").await.unwrap()["data"]["k"], "v");
}

#[tokio::test]
async fn status_and_spec_update_separately_and_generation_tracks_the_spec() {
    let world = world().await;
    let mut object = deployment("web");
    object["status"] = json!({"replicas": 9});
    let created = world.create("deployments", object).await.unwrap();
    assert_eq!(created["status"]["replicas"], json!(null));
    assert_eq!(created["metadata"]["generation"], json!(1));
    assert_eq!(created["spec"]["strategy"]["rollingUpdate"]["maxSurge"], "25%");
    assert_eq!(created["spec"]["template"]["spec"]["containers"][0]["imagePullPolicy"], "IfNotPresent");

    let mut both = created.clone();
    both["spec"]["replicas"] = json!(5);
    both["status"] = json!({"replicas": 5, "observedGeneration": 1});
    let status =
        world.update_at(&at("deployments", "web").subresource("status"), both.clone()).await.unwrap();
    assert_eq!((&status["spec"]["replicas"], &status["status"]["replicas"]), (&json!(2), &json!(5)));
    assert_eq!(status["metadata"]["generation"], 1);
    both["metadata"]["resourceVersion"] = status["metadata"]["resourceVersion"].clone();
    both["status"] = json!({"replicas": 77});
    let main = world.update("deployments", both).await.unwrap();
    assert_eq!((&main["spec"]["replicas"], &main["status"]["replicas"]), (&json!(5), &json!(5)));
    assert_eq!(main["metadata"]["generation"], 2);
}

#[tokio::test]
async fn scale_is_a_view_of_replicas() {
    let world = world().await;
    world.create("deployments", deployment("web")).await.unwrap();
    let target = at("deployments", "web").subresource("scale");
    let scale = world.read(&target).await.unwrap();
    assert_eq!((&scale["kind"], &scale["spec"]["replicas"]), (&json!("Scale"), &json!(2)));
    assert_eq!(scale["status"]["selector"], "app=web");
    let patched = world.merge(&target, json!({"spec": {"replicas": 7}})).await.unwrap();
    assert_eq!((&patched["kind"], &patched["spec"]["replicas"]), (&json!("Scale"), &json!(7)));
    let mut put = patched.clone();
    put["spec"]["replicas"] = json!(3);
    world.update_at(&target, put.clone()).await.unwrap();
    assert_eq!(world.update_at(&target, put).await.unwrap_err().reason, Some(Reason::Conflict));
    assert_eq!(world.get("deployments", "web").await.unwrap()["spec"]["replicas"], 3);
}

#[tokio::test]
async fn a_scale_sorts_its_selector_and_its_only_owner_scales_to_zero_by_omitting_the_count() {
    let world = world().await;
    let mut object = deployment("web");
    object["spec"]["selector"]["matchExpressions"] = json!([{"key": "a", "operator": "DoesNotExist"}]);
    world.create("deployments", object).await.unwrap();
    let target = at("deployments", "web").subresource("scale");
    for (spec, expected) in [
        (json!({}), json!({"replicas": 2})),
        (json!({"replicas": 3}), json!({"replicas": 3})),
        (json!({}), json!({})),
    ] {
        let object = json!({"apiVersion": "autoscaling/v1", "kind": "Scale", "metadata": {"name": "web"}, "spec": spec});
        let scale = world.patch(&target, PatchBody::Apply { object, force: true }).await.unwrap();
        assert_eq!((&scale["spec"], &scale["status"]["selector"]), (&expected, &json!("!a,app=web")));
    }
    assert_eq!(world.get("deployments", "web").await.unwrap()["spec"]["replicas"], 0);
}

#[tokio::test]
async fn every_stored_kind_can_be_listed_and_its_row_is_complete() {
    let world = bare().await;
    let catalog = world.registry.catalog();
    assert!(catalog.rows().len() > 60);
    for row in catalog.rows() {
        // The metrics API is not part of the built-in Kubernetes schema.
        assert!(row.schema.is_some() || row.group == "metrics.k8s.io", "{row:?} has no schema");
        if row.location.is_some() {
            let scope = api::objects::Scope { resource: row.gvr(), namespace: String::new() };
            let listed = world.registry.list(&scope, &registry::ListOptions::default()).await.unwrap();
            assert!(listed.items.is_empty());
        }
    }
}

#[tokio::test]
async fn an_update_without_a_resource_version_is_refused_only_where_there_is_an_object() {
    let world = world().await;
    world.define().await;
    let object = || boat("a", json!({"sail": "gaff"}));
    assert_eq!(world.update_at(&boats("v1", "a"), object()).await.unwrap_err().code, 404);
    world.create_at(&boats("v1", ""), object()).await.unwrap();
    for subresource in ["", "status"] {
        let refused =
            world.update_at(&boats("v1", "a").subresource(subresource), object()).await.unwrap_err();
        assert!(refused.message.ends_with("must be specified for an update"), "{refused}");
    }
}

#[tokio::test]
async fn an_update_cannot_set_a_deletion_grace_period() {
    let world = world().await;
    world.create("configmaps", json!({"metadata": {"name": "a"}})).await.unwrap();
    let patch = json!({"metadata": {"deletionGracePeriodSeconds": 1}});
    let refused = world.merge(&at("configmaps", "a"), patch).await.unwrap_err();
    assert!(refused.message.ends_with("Seconds: Invalid value: 1: field is immutable"), "{refused}");
}

#[tokio::test]
async fn a_no_op_update_migrates_the_storage_version() {
    let world = world().await;
    let mut definition = world.define().await;
    world.create_at(&boats("v1", ""), boat("a", json!({"sail": "gaff"}))).await.unwrap();
    for (at, is_stored) in [(0, false), (1, true)] {
        definition["spec"]["versions"][at]["storage"] = json!(is_stored);
    }
    world.update_at(&definitions("boats.example.com"), definition).await.unwrap();
    let key = KeyRange::Key("/registry/example.com/boats/d/a".into());
    until("the new stored version", async || {
        let same = world.read(&boats("v1", "a")).await.unwrap();
        world.update_at(&boats("v1", "a"), same).await.unwrap();
        let stored = world.kv.range(Range::new(key.clone())).await.unwrap().kvs[0].value.clone();
        String::from_utf8_lossy(&stored).contains("\"apiVersion\":\"example.com/v1beta1\",\"kind\"")
    })
    .await;
}

#[tokio::test]
async fn a_fenced_write_needs_the_lease() {
    let world = world().await;
    let lease = |holder: &str, transitions: i64| json!({"metadata": {"name": "leader"}, "spec": {"holderIdentity": holder, "leaseTransitions": transitions}});
    let held = world.create("leases", lease("a", 1)).await.unwrap();
    let fence = Fence { namespace: "d".into(), name: "leader".into(), holder: "a".into(), transitions: 1 };
    let options = WriteOptions { fence: Some(fence), ..World::strict() };
    let create =
        async |name: &str| world.create_with("configmaps", config_map(name, json!({})), &options).await;
    create("one").await.unwrap();
    let mut next = lease("b", 2);
    next["metadata"]["resourceVersion"] = held["metadata"]["resourceVersion"].clone();
    world.update("leases", next).await.unwrap();
    let refused = create("two").await.unwrap_err();
    assert_eq!(refused.reason, Some(Reason::Conflict));
    assert_eq!(world.get("configmaps", "two").await.unwrap_err().code, 404);
}

#[tokio::test]
async fn bootstrap_replaces_a_default_binding_to_another_role() {
    let world = bare().await;
    let bindings = api::GroupVersionResource::new("rbac.authorization.k8s.io", "v1", "clusterrolebindings");
    let target = |name: &str| api::objects::Target::new(bindings.clone(), "", name);
    let table = [("system:discovery", "true", "system:discovery"), ("system:basic-user", "false", "other")];
    for (name, autoupdate, _) in table {
        let binding = json!({"metadata": {"annotations": {"rbac.authorization.kubernetes.io/autoupdate": autoupdate}},
            "roleRef": {"kind": "ClusterRole", "name": "other"}});
        world.create_at(&target(name), binding).await.unwrap();
    }
    registry::bootstrap::ensure(&world.registry).await.unwrap();
    for (name, _, role) in table {
        assert_eq!(world.read(&target(name)).await.unwrap()["roleRef"]["name"], role);
    }
}

#[tokio::test]
async fn the_public_binding_inherits_a_restriction_of_discovery() {
    let world = bare().await;
    let bindings = api::GroupVersionResource::new("rbac.authorization.k8s.io", "v1", "clusterrolebindings");
    let target = |name: &str| api::objects::Target::new(bindings.clone(), "", name);
    let subjects = json!([{"apiGroup": "rbac.authorization.k8s.io", "kind": "Group", "name": "staff"}]);
    let binding = json!({"metadata": {"annotations": {"rbac.authorization.kubernetes.io/autoupdate": "false"}},
        "roleRef": {"kind": "ClusterRole", "name": "system:discovery"}, "subjects": subjects});
    world.create_at(&target("system:discovery"), binding).await.unwrap();
    registry::bootstrap::ensure(&world.registry).await.unwrap();
    assert_eq!(world.read(&target("system:public-info-viewer")).await.unwrap()["subjects"], subjects);
}

#[tokio::test]
async fn bootstrap_gives_every_cluster_its_objects_and_can_be_repeated() {
    let world = bare().await;
    let servers = ["192.0.2.1:6443".parse().unwrap()];
    for _ in 0..2 {
        registry::bootstrap::ensure(&world.registry).await.unwrap();
        registry::bootstrap::publish_api(&world.registry, 6443).await.unwrap();
        let services = api::GroupVersionResource::new("", "v1", "services");
        world.registry.get(&api::objects::Target::new(services, "default", "kubernetes"), "").await.unwrap();
        registry::bootstrap::publish_dns(&world.registry, [10, 96, 0, 10].into()).await.unwrap();
        registry::bootstrap::publish_servers(&world.registry, &servers).await.unwrap();
    }
    let revision = world.kv.revision();
    registry::bootstrap::publish_servers(&world.registry, &servers).await.unwrap();
    assert_eq!(world.kv.revision(), revision, "nothing changed, so nothing is written");
    let target = api::objects::Target::new(crate::support::gvr("services"), "default", "kubernetes");
    let service = world.read(&target).await.unwrap();
    assert_eq!(service["spec"]["clusterIP"], "10.96.0.1");
    let dns = api::objects::Target::new(crate::support::gvr("services"), "kube-system", "kube-dns");
    world.registry.get(&dns, "").await.expect("software finds cluster DNS by it");
    let class = world.get("storageclasses", "local").await.unwrap();
    assert_eq!(class["volumeBindingMode"], "WaitForFirstConsumer");
    let roles = api::GroupVersionResource::new("rbac.authorization.k8s.io", "v1", "clusterroles");
    let cached = world.registry.cached(&roles).unwrap();
    assert!(cached.get("", "cluster-admin").is_some() && cached.get("", "system:node").is_some());
    let roles = api::GroupVersionResource::new("rbac.authorization.k8s.io", "v1", "roles");
    let reader = api::objects::Target::new(roles, "kube-system", "extension-apiserver-authentication-reader");
    world.registry.get(&reader, "").await.expect("installers of extension API servers bind to it");
}

#[tokio::test]
async fn events_are_shared_by_both_api_groups_and_expire() {
    let world = world().await;
    let event = json!({"metadata": {"name": "e"}, "reason": "Started", "message": "m", "type": "Normal",
        "involvedObject": {"kind": "Pod", "namespace": "d", "name": "p"}});
    world.create("events", event).await.unwrap();
    let other = api::GroupVersionResource::new("events.k8s.io", "v1", "events");
    let target = api::objects::Target::new(other, "d", "e");
    let seen = world.read(&target).await.unwrap();
    assert_eq!((&seen["apiVersion"], &seen["note"]), (&json!("events.k8s.io/v1"), &json!("m")));
    assert_eq!(seen["regarding"]["name"], "p");
    assert!(seen.get("message").is_none());
    let options =
        registry::ListOptions { field_selector: "involvedObject.name=p".into(), ..Default::default() };
    assert_eq!(world.list("events", options).await.unwrap().items.len(), 1);
}

#[tokio::test]
async fn events_are_selectable_by_reporter_in_both_api_groups() {
    let world = world().await;
    let event = json!({"metadata": {"name": "e"}, "reason": "R", "type": "Normal", "reportingComponent": "tester",
        "involvedObject": {"kind": "Pod", "namespace": "d", "name": "p"}});
    world.create("events", event).await.unwrap();
    let found = async |group: &str, selector: &str| {
        let resource = api::GroupVersionResource::new(group, "v1", "events");
        let scope = api::objects::Scope { resource, namespace: "d".into() };
        let options = registry::ListOptions { field_selector: selector.into(), ..Default::default() };
        world.registry.list(&scope, &options).await.unwrap().items.len()
    };
    // Without a `source`, the selector falls back to the reporting component.
    assert_eq!(found("", "source=tester").await, 1);
    assert_eq!(found("", "source=other").await, 0);
    assert_eq!(found("events.k8s.io", "reportingController=tester,regarding.name=p").await, 1);
    assert_eq!(found("events.k8s.io", "regarding.name=q").await, 0);
}

#[tokio::test]
async fn managed_fields_are_dropped_if_the_object_is_too_large_with_them() {
    let world = world().await;
    let data: serde_json::Value = (0..4_000).map(|at| (format!("{at:0>230}"), "x")).collect();
    let created = world.create("configmaps", json!({"metadata": {"name": "a"}, "data": data})).await.unwrap();
    world.create("configmaps", config_map("b", json!({}))).await.unwrap();
    let patched = world.merge(&at("configmaps", "b"), json!({"data": data})).await.unwrap();
    for written in [created, patched] {
        assert!(written["metadata"]["managedFields"].is_null());
        assert!(written["data"].as_object().unwrap().len() >= 4_000);
    }
}

#[tokio::test]
async fn an_update_that_creates_ignores_the_resource_version() {
    let lease = json!({"metadata": {"name": "a", "resourceVersion": "1"}});
    world().await.update("leases", lease).await.unwrap();
}

#[tokio::test]
async fn a_patch_removes_generate_name_and_loses_duplicate_owners_after_admission() {
    let world = world().await;
    world.create("configmaps", json!({"metadata": {"name": "a", "generateName": "a-"}})).await.unwrap();
    let owner = json!({"apiVersion": "v1", "kind": "Node", "name": "n", "uid": "u"});
    let patch = json!({"metadata": {"generateName": null, "ownerReferences": [owner, owner]}});
    let written =
        world.patch_as(&world.caller, &at("configmaps", "a"), PatchBody::Merge(patch)).await.unwrap();
    assert!(written.warnings[0].contains("after mutating admission"), "{:?}", written.warnings);
    assert!(world.get("configmaps", "a").await.unwrap()["metadata"]["generateName"].is_null());
}

#[tokio::test]
async fn a_lease_drops_the_fields_for_coordinated_leader_election() {
    let world = world().await;
    let spec = json!({"holderIdentity": "a", "strategy": "Unknown", "preferredHolder": "b"});
    let mut lease = world.create("leases", json!({"metadata": {"name": "a"}, "spec": spec})).await.unwrap();
    assert_eq!(lease["spec"], json!({"holderIdentity": "a"}));
    lease["spec"] = spec;
    assert_eq!(world.update("leases", lease).await.unwrap()["spec"], json!({"holderIdentity": "a"}));
}

#[tokio::test]
async fn bootstrap_restores_the_spec_of_a_built_in_api_service() {
    let world = bare().await;
    registry::bootstrap::ensure(&world.registry).await.unwrap();
    let resource = api::GroupVersionResource::new("apiregistration.k8s.io", "v1", "apiservices");
    let unlabeled = json!({"labels": null});
    for (name, metadata, expected) in
        [("v1.", json!({}), 1), ("v1.apps", unlabeled, 7), ("v1beta1.metrics.k8s.io", json!({}), 7)]
    {
        let target = api::objects::Target::new(resource.clone(), "", name);
        world.merge(&target, json!({"metadata": metadata, "spec": {"versionPriority": 7}})).await.unwrap();
        registry::bootstrap::ensure(&world.registry).await.unwrap();
        assert_eq!(world.read(&target).await.unwrap()["spec"]["versionPriority"], expected, "{name}");
    }
}
