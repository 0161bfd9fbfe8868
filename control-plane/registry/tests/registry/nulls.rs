//! The keys that kube-apiserver writes as `null` or as a zero value.

use api::{GroupVersionResource, objects::Target};
use registry::PatchBody;
use serde_json::{Value, json};

use crate::support::{at, deployment, pod, world};

fn nulls(object: &Value) -> String {
    let fields = api::json::sorted(object.as_object().unwrap());
    fields.filter(|(_, value)| value.is_null()).map(|(key, _)| key.as_str()).collect::<Vec<_>>().join(" ")
}

#[tokio::test]
async fn unset_fields_are_null_and_writing_them_back_changes_nothing() {
    let world = world().await;
    let target = |group: &str, plural: &str, name: &str| {
        Target::new(GroupVersionResource::new(group, "v1", plural), "d", name)
    };
    let event = json!({"involvedObject": {"kind": "Pod", "namespace": "d", "name": "p"}, "firstTimestamp": "2026-01-01T00:00:00Z"});
    for (group, plural, mut object, expected) in [
        ("", "events", event, "eventTime lastTimestamp"),
        ("rbac.authorization.k8s.io", "roles", json!({}), "rules"),
        (
            "discovery.k8s.io",
            "endpointslices",
            json!({"addressType": "IPv4", "ports": []}),
            "endpoints ports",
        ),
    ] {
        object["metadata"] = json!({"name": "x"});
        let created = world.create_at(&target(group, plural, ""), object).await.unwrap();
        assert_eq!(nulls(&created), expected);
        let target = target(group, plural, "x");
        assert_eq!(world.read(&target).await.unwrap(), created);
        assert_eq!(world.update_at(&target, created.clone()).await.unwrap(), created);
        let removals = expected.split(' ').map(|key| json!({"op": "remove", "path": format!("/{key}")}));
        assert_eq!(world.patch(&target, PatchBody::Json(removals.collect())).await.unwrap(), created);
    }
    let converted = world.read(&target("events.k8s.io", "events", "x")).await.unwrap();
    assert_eq!(nulls(&converted), "deprecatedLastTimestamp eventTime");
}

#[tokio::test]
async fn a_condition_written_by_the_server_has_a_null_probe_time() {
    let world = world().await;
    world.create("pods", pod("p")).await.unwrap();
    world.bind("p", "n1").await.unwrap();
    let bound = world.get("pods", "p").await.unwrap();
    assert_eq!(nulls(&bound["status"]["conditions"][0]), "lastProbeTime");
    assert!(!bound["metadata"].to_string().contains("lastProbeTime"));
    let status = at("pods", "p").subresource("status");
    assert_eq!(world.update_at(&status, bound.clone()).await.unwrap(), bound);
}

#[tokio::test]
async fn required_fields_deep_in_a_status_get_their_zero_values() {
    let world = world().await;
    world.create("pods", pod("p")).await.unwrap();
    let patch = json!({"status": {"containerStatuses": [{"name": "a"}]}});
    let patched = world.merge(&at("pods", "p").subresource("status"), patch).await.unwrap();
    let container = &patched["status"]["containerStatuses"][0];
    assert_eq!((&container["ready"], &container["restartCount"]), (&json!(false), &json!(0)));
}

#[tokio::test]
async fn the_condition_of_a_gated_pod_has_a_transition_time() {
    let mut gated = pod("p");
    gated["spec"]["schedulingGates"] = json!([{"name": "wait"}]);
    let created = world().await.create("pods", gated).await.unwrap();
    assert_eq!(nulls(&created["status"]["conditions"][0]), "lastProbeTime");
}

/// The expected values are the responses of kube-apiserver 1.34.
#[tokio::test]
async fn specs_have_nulls_and_new_objects_have_an_empty_status() {
    let world = world().await;
    let backend = json!({"defaultBackend": {"resource": {"kind": "Bucket", "name": "b"}}});
    let with_group =
        json!({"defaultBackend": {"resource": {"apiGroup": null, "kind": "Bucket", "name": "b"}}});
    let scaler = json!({"maxReplicas": 2, "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "d"}});
    let unscaled = json!({"desiredReplicas": 0, "currentMetrics": null});
    for (group, version, plural, spec, key, expected) in [
        ("", "v1", "limitranges", json!({}), "spec", json!({"limits": null})),
        ("networking.k8s.io", "v1", "ingresses", backend, "spec", with_group),
        (
            "resource.k8s.io",
            "v1",
            "resourceclaims",
            json!({}),
            "spec",
            json!({"devices": {"requests": null}}),
        ),
        ("autoscaling", "v2", "horizontalpodautoscalers", scaler, "status", unscaled),
        ("", "v1", "resourcequotas", json!({}), "status", json!({})),
    ] {
        let target = |name: &str| Target::new(GroupVersionResource::new(group, version, plural), "d", name);
        let created =
            world.create_at(&target(""), json!({"metadata": {"name": "x"}, "spec": spec})).await.unwrap();
        assert_eq!(created[key], expected, "{plural}");
        assert_eq!(world.read(&target("x")).await.unwrap(), created);
        assert_eq!(world.update_at(&target("x"), created.clone()).await.unwrap(), created);
    }
    let v1 =
        Target::new(GroupVersionResource::new("autoscaling", "v1", "horizontalpodautoscalers"), "d", "x");
    assert_eq!(world.read(&v1).await.unwrap()["status"], json!({"currentReplicas": 0, "desiredReplicas": 0}));
}

#[tokio::test]
async fn the_zero_values_that_go_clients_add_are_not_a_change() {
    let world = world().await;
    let with_divisor = |mut object: Value, spec: &str, divisor: Option<&str>| {
        let source = json!({"resourceFieldRef": {"resource": "limits.cpu", "divisor": divisor}});
        object.pointer_mut(spec).unwrap()["containers"][0]["env"] =
            json!([{"name": "CPUS", "valueFrom": source}]);
        object
    };
    for (name, first, second) in [("a", None, Some("0")), ("b", Some("0"), None)] {
        for (plural, object, spec) in
            [("pods", pod(name), "/spec"), ("deployments", deployment(name), "/spec/template/spec")]
        {
            let created = world.create(plural, with_divisor(object, spec, first)).await.unwrap();
            assert_eq!(
                world.update(plural, with_divisor(created.clone(), spec, second)).await.unwrap(),
                created
            );
            let changed = world.update(plural, with_divisor(created, spec, Some("1m"))).await;
            let generation = changed.ok().and_then(|object| object["metadata"]["generation"].as_i64());
            assert_eq!(generation, (plural == "deployments").then_some(2));
        }
    }
}
