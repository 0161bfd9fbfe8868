//! Tests of deletion: finalizers, propagation, grace periods, preconditions, collections and namespaces.

use api::{Reason, objects::Target};
use registry::{Caller, Deleted, EventKind, ListOptions, WriteOptions};
use serde_json::{Value, json};
use store_client::{KeyRange, Kv as _, Op, Range, Txn};

use crate::support::{at, config_map, event, gvr, names, pod, scope, world};

fn terminating(deleted: Deleted) -> Value {
    match deleted {
        Deleted::Terminating(bytes) => serde_json::from_slice(&bytes).unwrap(),
        gone => panic!("gone: {gone:?}"),
    }
}

fn is_gone(deleted: &Deleted) -> bool {
    match deleted {
        Deleted::Gone(status) => status.code == 200 && status.status == "Success",
        Deleted::Removed(_) => true,
        Deleted::Terminating(_) => false,
    }
}

#[tokio::test]
async fn some_kinds_return_the_deleted_object() {
    let world = world().await;
    let spec = json!({"containers": [{"name": "c", "image": "i"}]});
    let template = json!({"metadata": {"name": "t"}, "template": {"spec": spec}});
    let created = world.create("podtemplates", template).await.unwrap();
    let Deleted::Removed(json) = world.delete("podtemplates", "t", Value::Null).await.unwrap() else {
        panic!("a pod template is shown");
    };
    let last: Value = serde_json::from_slice(&json).unwrap();
    assert_eq!(last["metadata"]["uid"], created["metadata"]["uid"]);
    assert_ne!(last["metadata"]["resourceVersion"], created["metadata"]["resourceVersion"]);
}

#[tokio::test]
async fn an_object_without_finalizers_is_deleted_immediately() {
    let world = world().await;
    world.create("configmaps", config_map("a", json!({}))).await.unwrap();
    assert!(is_gone(&world.delete("configmaps", "a", Value::Null).await.unwrap()));
    let missing = world.delete("configmaps", "a", Value::Null).await.unwrap_err();
    assert_eq!((missing.code, missing.message.as_str()), (404, "configmaps \"a\" not found"));
}

#[tokio::test]
async fn malformed_options_delete_nothing() {
    let world = world().await;
    world.create("configmaps", config_map("a", json!({}))).await.unwrap();
    for (options, code) in [
        (json!({"dryRun": ["all"]}), 422),
        (json!({"dryRun": "All"}), 400),
        (json!({"gracePeriodSeconds": "60"}), 400),
        (json!({"orphanDependents": "true"}), 400),
        (json!({"preconditions": "a"}), 400),
        (json!({"preconditions": {"resourceVersion": 1}}), 400),
        (json!({"preconditions": {"uid": 1}}), 400),
        (json!({"propagationPolicy": ["Orphan"]}), 400),
    ] {
        let result = world.delete("configmaps", "a", options.clone()).await;
        assert_eq!(result.unwrap_err().code, code, "{options}");
    }
    let unset = json!({"dryRun": [], "preconditions": {"uid": null}, "propagationPolicy": null});
    assert!(is_gone(&world.delete("configmaps", "a", unset).await.unwrap()));
}

#[tokio::test]
async fn a_claim_stays_until_the_controller_finds_it_free() {
    let world = world().await;
    let claim = json!({"metadata": {"name": "c"},
        "spec": {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}});
    world.create("persistentvolumeclaims", claim).await.unwrap();
    let marked = terminating(world.delete("persistentvolumeclaims", "c", json!({})).await.unwrap());
    assert_eq!(marked["metadata"]["finalizers"], json!(["kubernetes.io/pvc-protection"]));
    let free = json!({"metadata": {"finalizers": null}});
    world.merge(&at("persistentvolumeclaims", "c"), free).await.unwrap();
    assert_eq!(world.get("persistentvolumeclaims", "c").await.unwrap_err().code, 404);
}

#[tokio::test]
async fn finalizers_block_deletion_until_all_are_removed() {
    let world = world().await;
    let mut object = config_map("a", json!({}));
    object["metadata"]["finalizers"] = json!(["x.io/one"]);
    world.create("configmaps", object).await.unwrap();
    let marked = terminating(world.delete("configmaps", "a", Value::Null).await.unwrap());
    assert!(marked["metadata"]["deletionTimestamp"].is_string());
    let more = json!({"metadata": {"finalizers": ["x.io/one", "x.io/two"]}});
    let refused = world.merge(&at("configmaps", "a"), more).await.unwrap_err();
    assert!(
        refused.message.contains("no new finalizers can be added if the object is being deleted"),
        "{refused}"
    );
    let last = world.merge(&at("configmaps", "a"), json!({"metadata": {"finalizers": null}})).await.unwrap();
    assert_eq!(last["metadata"]["resourceVersion"], marked["metadata"]["resourceVersion"]);
    assert_eq!(world.get("configmaps", "a").await.unwrap_err().code, 404);
    world.create("configmaps", config_map("a", json!({}))).await.unwrap();
    assert_eq!(world.merge(&at("configmaps", "a"), marked).await.unwrap_err().code, 409, "a stale copy");
}

#[tokio::test]
async fn propagation_is_written_as_a_finalizer() {
    let world = world().await;
    for (policy, expected) in [("Foreground", "foregroundDeletion"), ("Orphan", "orphan")] {
        world.create("configmaps", config_map("a", json!({}))).await.unwrap();
        let marked =
            terminating(world.delete("configmaps", "a", json!({"propagationPolicy": policy})).await.unwrap());
        assert_eq!(marked["metadata"]["finalizers"], json!([expected]));
        assert!(is_gone(
            &world.delete("configmaps", "a", json!({"propagationPolicy": "Background"})).await.unwrap()
        ));
    }
    world.create("configmaps", config_map("a", json!({}))).await.unwrap();
    assert_eq!(
        world.delete("configmaps", "a", json!({"propagationPolicy": "No"})).await.unwrap_err().code,
        422
    );
}

#[tokio::test]
async fn preconditions_protect_a_recreated_object() {
    let world = world().await;
    world.create("configmaps", config_map("a", json!({}))).await.unwrap();
    for preconditions in [
        json!({"uid": "other"}),
        json!({"uid": ""}),
        json!({"resourceVersion": "1"}),
        json!({"resourceVersion": ""}),
    ] {
        let refused =
            world.delete("configmaps", "a", json!({"preconditions": preconditions})).await.unwrap_err();
        assert_eq!(refused.reason, Some(Reason::Conflict));
    }
}

#[tokio::test]
async fn a_running_pod_gets_a_grace_period_and_an_unscheduled_one_does_not() {
    let world = world().await;
    world.create("pods", pod("waiting")).await.unwrap();
    assert!(is_gone(&world.delete("pods", "waiting", Value::Null).await.unwrap()));
    world.create("pods", pod("p")).await.unwrap();
    world.bind("p", "n1").await.unwrap();
    let marked = terminating(world.delete("pods", "p", Value::Null).await.unwrap());
    assert_eq!(marked["metadata"]["deletionGracePeriodSeconds"], 30);
    let longer = terminating(world.delete("pods", "p", json!({"gracePeriodSeconds": 60})).await.unwrap());
    assert_eq!(longer["metadata"]["deletionGracePeriodSeconds"], 30, "never longer");
    let shorter = terminating(world.delete("pods", "p", json!({"gracePeriodSeconds": 5})).await.unwrap());
    assert_eq!(shorter["metadata"]["deletionGracePeriodSeconds"], 5);
    let patch = json!({"metadata": {"deletionGracePeriodSeconds": 1}});
    let refused = world.merge(&crate::support::at("pods", "p"), patch).await.unwrap_err();
    assert!(refused.message.ends_with("field is immutable"), "{refused}");
    assert!(is_gone(&world.delete("pods", "p", json!({"gracePeriodSeconds": 0})).await.unwrap()));
}

#[tokio::test]
async fn a_pod_without_a_grace_period_terminates_before_it_is_removed() {
    for (is_bound, options) in [(false, Value::Null), (true, json!({"gracePeriodSeconds": 0}))] {
        let world = world().await;
        let mut stream = world.watch("pods", Default::default()).await.unwrap();
        world.create("pods", pod("p")).await.unwrap();
        if is_bound {
            world.bind("p", "n1").await.unwrap();
        }
        let Deleted::Removed(last) = world.delete("pods", "p", options).await.unwrap() else {
            panic!("the pod is not removed");
        };
        let is_terminating = |json: &[u8]| api::meta::is_terminating(&serde_json::from_slice(json).unwrap());
        assert!(is_terminating(&last));
        let mut kinds = Vec::new();
        for _ in 0..3 + usize::from(is_bound) {
            let event = event(&mut stream).await;
            kinds.extend(is_terminating(&event.object.unwrap().json.bytes()).then_some(event.kind));
        }
        assert_eq!(kinds, [EventKind::Modified, EventKind::Deleted]);
    }
}

#[tokio::test]
async fn a_namespace_stays_until_it_is_finalized() {
    let world = world().await;
    let marked = terminating(world.delete("namespaces", "d", Value::Null).await.unwrap());
    assert_eq!(marked["status"]["phase"], json!("Terminating"));
    assert_eq!(marked["spec"]["finalizers"], json!(["kubernetes"]));
    assert!(marked["metadata"]["deletionGracePeriodSeconds"].is_null());
    let again = world.delete("namespaces", "d", json!({"propagationPolicy": "Orphan"})).await.unwrap();
    assert_eq!(terminating(again), marked);
    let refused = world.create("configmaps", config_map("a", json!({}))).await.unwrap_err();
    assert_eq!(refused.reason, Some(Reason::Forbidden));
    assert_eq!(
        refused.message,
        "configmaps \"a\" is forbidden: unable to create new content in namespace d because it is being terminated"
    );
    let mut finalized = marked.clone();
    finalized["spec"]["finalizers"] = json!([]);
    world.update_at(&at("namespaces", "d").subresource("finalize"), finalized).await.unwrap();
    assert_eq!(world.get("namespaces", "d").await.unwrap_err().code, 404);
}

#[tokio::test]
async fn a_collection_is_deleted_by_selector() {
    let world = world().await;
    for n in 0..150 {
        world
            .create("configmaps", config_map(&format!("c{n:03}"), json!({"n": (n % 3).to_string()})))
            .await
            .unwrap();
    }
    let options = ListOptions { label_selector: "n in (0,1)".into(), ..Default::default() };
    let scope = scope("configmaps");
    let (deleted, _) = world
        .registry
        .delete_collection(&world.caller, &scope, &options, Value::Null, &WriteOptions::default())
        .await
        .unwrap();
    assert_eq!(deleted.items.len(), 100);
    assert_eq!(names(&world.list("configmaps", ListOptions::default()).await.unwrap()).len(), 50);
}

#[tokio::test]
async fn system_namespaces_cannot_be_deleted() {
    let world = world().await;
    let target = Target::new(gvr("namespaces"), "", "default");
    let namespace = json!({"metadata": {"name": "default"}});
    world.create_at(&target, namespace).await.unwrap();
    let refused = world.delete("namespaces", "default", Value::Null).await.unwrap_err();
    assert_eq!(refused.message, "namespaces \"default\" is forbidden: this namespace may not be deleted");
}

#[tokio::test]
async fn an_administrator_removes_an_object_that_cannot_be_processed() {
    const OPTION: &str = "ignoreStoreReadErrorWithClusterBreakingPotential";
    let world = world().await;
    for name in ["damaged", "readable"] {
        let object = json!({"metadata": {"name": name, "finalizers": ["x.io/never"]}});
        world.create("configmaps", object).await.unwrap();
    }
    let key_of = async |name: &str| {
        let all = world.kv.range(Range::new(KeyRange::prefix("/registry/"))).await.unwrap().kvs;
        all.into_iter().map(|kv| kv.key).find(|key| key.ends_with(name.as_bytes()))
    };
    let success = vec![Op::put(key_of("damaged").await.unwrap(), "{")];
    world.kv.txn(Txn { compare: Vec::new(), success, failure: Vec::new() }).await.unwrap();
    for name in ["damaged", "readable"] {
        let delete = async |caller: &Caller, options: Value| {
            let deleted = world
                .registry
                .delete(caller, &at("configmaps", name), options, &WriteOptions::default())
                .await;
            deleted.map_or_else(|status| status.code, |_| 200)
        };
        delete(&world.caller, json!({OPTION: false})).await;
        assert_eq!(delete(&Caller::new("bob", &[]), json!({OPTION: true})).await, 403);
        assert_eq!(delete(&world.caller, json!({OPTION: true, "preconditions": {"uid": "1"}})).await, 422);
        assert_eq!(delete(&world.caller, json!({OPTION: true, "dryRun": ["All"]})).await, 200);
        assert!(key_of(name).await.is_some());
        assert_eq!(delete(&world.caller, json!({OPTION: true})).await, 200);
        assert!(key_of(name).await.is_none());
        assert_eq!(delete(&world.caller, json!({OPTION: true})).await, 404);
    }
}

#[tokio::test]
async fn an_event_ignores_the_propagation_policy() {
    let world = world().await;
    let event = json!({"metadata": {"name": "a"}, "involvedObject": {"namespace": "d"}});
    world.create("events", event).await.unwrap();
    assert!(is_gone(&world.delete("events", "a", json!({"propagationPolicy": "Foreground"})).await.unwrap()));
}

#[tokio::test]
async fn a_service_is_deleted_with_its_endpoints() {
    let world = world().await;
    world.create("services", crate::support::service("a", json!({"clusterIP": "None"}))).await.unwrap();
    world.create("endpoints", json!({"metadata": {"name": "a"}})).await.unwrap();
    for (options, is_kept) in [(json!({"dryRun": ["All"]}), true), (Value::Null, false)] {
        world.delete("services", "a", options).await.unwrap();
        assert_eq!(world.get("endpoints", "a").await.is_ok(), is_kept);
    }
}

#[tokio::test]
async fn system_priority_classes_cannot_be_deleted() {
    let world = world().await;
    let classes = api::GroupVersionResource::new("scheduling.k8s.io", "v1", "priorityclasses");
    let target = Target::new(classes, "", "system-node-critical");
    world.create_at(&target, json!({"value": 2_000_001_000})).await.unwrap();
    for (name, code) in [("system-node-critical", 403), ("system-foo", 404)] {
        let target = Target { name: name.to_owned(), ..target.clone() };
        let refused =
            world.registry.delete(&world.caller, &target, Value::Null, &WriteOptions::default()).await;
        assert_eq!(refused.err().map(|status| status.code), Some(code));
    }
}

#[tokio::test]
async fn a_terminating_object_keeps_its_name_and_the_order_of_its_finalizers() {
    let world = world().await;
    let object = json!({"metadata": {"name": "a", "finalizers": ["orphan", "a.io/b"]}});
    world.create("configmaps", object.clone()).await.unwrap();
    let marked = terminating(world.delete("configmaps", "a", Value::Null).await.unwrap());
    assert_eq!(marked["metadata"]["finalizers"], object["metadata"]["finalizers"]);
    let taken = world.create("configmaps", object).await.unwrap_err();
    assert!(taken.message.starts_with("object is being deleted: "), "{taken}");
}

#[tokio::test]
async fn a_dry_run_returns_a_removed_pod_as_terminating() {
    let world = world().await;
    let created = world.create("pods", pod("p")).await.unwrap();
    let deleted = world.delete("pods", "p", json!({"dryRun": ["All"]})).await.unwrap();
    let Deleted::Removed(json) = deleted else { panic!("not removed: {deleted:?}") };
    assert!(api::meta::is_terminating(&serde_json::from_slice::<Value>(&json).unwrap()));
    assert_eq!(world.get("pods", "p").await.unwrap()["metadata"], created["metadata"]);
}

#[tokio::test]
async fn a_core_event_may_have_a_finalizer_without_a_domain() {
    let object =
        json!({"metadata": {"name": "a", "finalizers": ["mine"]}, "involvedObject": {"namespace": "d"}});
    world().await.create("events", object).await.unwrap();
}

#[tokio::test]
async fn admission_sees_the_effective_grace_period_of_a_pod() {
    let world = world().await;
    let rule =
        json!({"apiGroups": [""], "apiVersions": ["v1"], "operations": ["DELETE"], "resources": ["pods"]});
    let spec = json!({"matchConstraints": {"resourceRules": [rule]}, "validations": [{"expression": "false",
        "messageExpression": "'period ' + string(request.options.gracePeriodSeconds)"}]});
    crate::policies::bind(&world, "validating", "p", spec, json!({"validationActions": ["Deny"]})).await;
    for name in ["waiting", "bound"] {
        world.create("pods", pod(name)).await.unwrap();
    }
    world.bind("bound", "n1").await.unwrap();
    let five = json!({"gracePeriodSeconds": 5});
    for (name, options, expected) in
        [("bound", Value::Null, 30), ("bound", five.clone(), 5), ("waiting", five, 0)]
    {
        let refused = world.delete("pods", name, options).await.unwrap_err();
        assert!(refused.message.ends_with(&format!("period {expected}")), "{refused}");
    }
}
