//! The keys that kube-apiserver writes as `null`.

use api::{GroupVersionResource, objects::Target};
use registry::PatchBody;
use serde_json::{Value, json};

use crate::support::{at, pod, world};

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
        ("discovery.k8s.io", "endpointslices", json!({"addressType": "IPv4"}), "endpoints ports"),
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
async fn the_condition_of_a_gated_pod_has_a_transition_time() {
    let mut gated = pod("p");
    gated["spec"]["schedulingGates"] = json!([{"name": "wait"}]);
    let created = world().await.create("pods", gated).await.unwrap();
    assert_eq!(nulls(&created["status"]["conditions"][0]), "lastProbeTime");
}
