//! Gang scheduling tests against the fake API server. The single node fits four pods.

use std::time::Duration;

use api::objects::Target;
use k8s_openapi::api::core::v1::{Event, Pod};
use serde_json::{Value, json};

use super::service::Api;
use crate::gang::PodGroup;

fn gang(name: &str, min: usize) -> Value {
    json!({"pod-group.scheduling.sigs.k8s.io/name": name, "pod-group.scheduling.sigs.k8s.io/min-available": min.to_string()})
}

async fn member(api: &Api, name: &str, labels: &Value) {
    let containers = json!([{"name": "c", "resources": {"requests": {"cpu": "250m"}}}]);
    api.create::<Pod>(json!({"metadata": {"name": name, "namespace": "ns", "labels": labels}, "spec": {"containers": containers}})).await;
}

#[tokio::test(start_paused = true)]
async fn gang_scheduling_is_all_or_nothing() {
    let api = Api::start().await;
    for (name, group) in [("a1", "a"), ("b1", "b"), ("a2", "a"), ("b2", "b")] {
        member(&api, name, &gang(group, 3)).await;
    }
    api.event("FailedScheduling", "pod group ns/a has fewer than its minMember of 3 pods").await;
    assert_eq!(api.all_bound().await, [""; 0]);
    member(&api, "a3", &gang("a", 3)).await;
    assert_eq!(api.all_bound().await, ["a1", "a2", "a3"]);
    member(&api, "b3", &gang("b", 3)).await;
    api.event("FailedScheduling", "of 3 pods together: 0/1 nodes are available: 1 Insufficient cpu.").await;
    // The second gang's tentative placement has been released. The first gang is already running, so an
    // additional member is scheduled on its own.
    member(&api, "a4", &gang("a", 3)).await;
    assert_eq!(api.all_bound().await, ["a1", "a2", "a3", "a4"]);
    let now = client::DeleteParams::default().grace_period(0);
    for name in ["a1", "a2", "a3"] {
        api.client.namespaced::<Pod>("ns").delete_with(name, &now).await.unwrap();
    }
    assert_eq!(api.all_bound().await, ["a4", "b1", "b2", "b3"]);
}

#[tokio::test(start_paused = true)]
async fn a_gang_that_is_complete_within_a_moment_is_bound_at_once_and_never_reported() {
    let api = Api::start().await;
    for name in ["a1", "a2", "a3"] {
        member(&api, name, &gang("a", 3)).await;
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    assert!(api.get_pod("a1").await.spec.unwrap().node_name.is_some());
    assert_eq!(api.all_bound().await, ["a1", "a2", "a3"]);
    let events = api.client.namespaced::<Event>("ns").list().await.unwrap();
    assert_eq!(
        events.iter().map(|event| event.reason.as_deref()).collect::<Vec<_>>(),
        [Some("Scheduled"); 3]
    );
}

#[tokio::test(start_paused = true)]
async fn an_incomplete_gang_is_reported_although_nothing_else_changes() {
    let api = Api::start().await;
    tokio::time::sleep(Duration::from_secs(1)).await;
    member(&api, "a1", &gang("a", 3)).await;
    api.event("FailedScheduling", "fewer than its minMember").await;
}

#[tokio::test(start_paused = true)]
async fn a_pod_group_sets_min_member() {
    let api = Api::start().await;
    for at in 0..5 {
        member(&api, &format!("p{at}"), &json!({"scheduling.x-k8s.io/pod-group": "g"})).await;
    }
    api.event("FailedScheduling", "PodGroup ns/g not found").await;
    let group = json!({"metadata": {"name": "g", "namespace": "ns"}, "spec": {"minMember": 2}});
    let target = Target::new(PodGroup::resource(), "ns", "g");
    api.client.objects().create(&target, group.to_string().into(), &Default::default()).await.unwrap();
    assert_eq!(api.all_bound().await.len(), 4);
}
