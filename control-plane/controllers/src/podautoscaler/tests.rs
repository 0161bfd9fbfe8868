//! Tests the autoscaler against an in-memory API server, with paused time.

use std::{sync::Arc, time::Duration};

use client::{Client, fake};
use k8s_openapi::api::{
    apps::v1::Deployment,
    autoscaling::v2::HorizontalPodAutoscaler,
    core::v1::{Event, Pod},
};
use serde_json::{Value, json};

use crate::tests::restricted::Running;

struct Cluster {
    objects: fake::Objects,
    client: Client,
    _controller: Running,
}

impl Cluster {
    /// Sets up an autoscaler and its target Deployment, which has two ready pods that request one CPU each.
    async fn start(spec: Value) -> Self {
        let objects = fake::Objects::new();
        let client = Client::new(Arc::new(objects.clone()));
        let cluster =
            Self { _controller: Running::only(&objects, "horizontalpodautoscaling"), objects, client };
        let labels = json!({"app": "web"});
        let web = json!({"metadata": {"name": "web", "namespace": "ns"}, "status": {"replicas": 2},
            "spec": {"replicas": 2, "selector": {"matchLabels": labels}, "template": {}}});
        cluster.create::<Deployment>(web).await;
        for name in ["a", "b"] {
            let long_ago = "2026-01-01T00:00:00Z";
            let pod = json!({"metadata": {"name": name, "namespace": "ns", "labels": labels},
                "spec": {"containers": [{"name": "c", "resources": {"requests": {"cpu": "1"}}}]},
                "status": {"phase": "Running", "startTime": long_ago,
                    "conditions": [{"type": "Ready", "status": "True", "lastTransitionTime": long_ago}]}});
            cluster.create::<Pod>(pod).await;
        }
        let mut spec = spec;
        spec["scaleTargetRef"] = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"});
        let autoscaler = json!({"metadata": {"name": "web", "namespace": "ns"}, "spec": spec});
        cluster.create::<HorizontalPodAutoscaler>(autoscaler).await;
        cluster
    }

    async fn create<K: client::Object>(&self, object: Value) {
        self.client.create(&serde_json::from_value::<K>(object).unwrap()).await.unwrap();
    }

    /// Sets the CPU usage reported for each pod.
    fn uses(&self, cpu: &str) {
        let pod = |name: &str| {
            json!({"metadata": {"name": name}, "timestamp": client::clock::now().to_string(), "window": "15s",
            "containers": [{"name": "c", "usage": {"cpu": cpu, "memory": "1Mi"}}]})
        };
        let list = json!({"items": [pod("a"), pod("b")]});
        self.objects.set_response("/apis/metrics.k8s.io/v1beta1/namespaces/ns/pods", list);
    }

    /// Waits until the condition has this reason, and returns the full status.
    async fn status(&self, condition: &str, reason: &str) -> Value {
        let found = self.objects.wait_for(async |_| {
            let autoscaler =
                self.client.namespaced::<HorizontalPodAutoscaler>("ns").get("web").await.unwrap();
            let status = serde_json::to_value(autoscaler.status?).unwrap();
            let conditions = status["conditions"].as_array()?.clone();
            conditions.iter().any(|c| c["type"] == condition && c["reason"] == reason).then_some(status)
        });
        let found = tokio::time::timeout(Duration::from_secs(3600), found).await;
        found.unwrap_or_else(|_| panic!("waited for {condition} {reason}"))
    }

    async fn replicas(&self) -> Option<i32> {
        self.client.namespaced::<Deployment>("ns").get("web").await.unwrap().spec.replicas
    }

    async fn event(&self, reason: &str) -> String {
        let found = self.objects.wait_for(async |_| {
            let events = self.client.namespaced::<Event>("ns").list().await.unwrap();
            events.into_iter().find(|event| event.reason.as_deref() == Some(reason))?.message
        });
        tokio::time::timeout(Duration::from_secs(60), found).await.expect(reason)
    }
}

fn cpu(percent: i32) -> Value {
    json!({"type": "Resource", "resource": {"name": "cpu",
        "target": {"type": "Utilization", "averageUtilization": percent}}})
}

#[tokio::test(start_paused = true)]
async fn a_busy_deployment_grows_up_to_its_bound() {
    let cluster = Cluster::start(json!({"maxReplicas": 3, "metrics": [cpu(50)]})).await;
    // No metrics are available yet.
    let why = cluster.status("ScalingActive", "FailedGetResourceMetric").await;
    assert_eq!((why["currentReplicas"].as_i64(), cluster.replicas().await), (Some(2), Some(2)));
    cluster.uses("1");
    let status = cluster.status("AbleToScale", "SucceededRescale").await;
    assert_eq!((status["desiredReplicas"].as_i64(), cluster.replicas().await), (Some(3), Some(3)));
    let current = json!({"averageUtilization": 100, "averageValue": "1"});
    assert_eq!(
        status["currentMetrics"],
        json!([{"type": "Resource", "resource": {"name": "cpu", "current": current}}])
    );
    let message = cluster.event("SuccessfulRescale").await;
    assert_eq!(message, "New size: 3; reason: cpu resource utilization (percentage of request) above target");
    cluster.status("ScalingLimited", "TooManyReplicas").await;
}

#[tokio::test(start_paused = true)]
async fn the_pods_of_a_placed_deployment_stand_for_those_in_other_clusters() {
    let cluster = Cluster::start(json!({"maxReplicas": 20, "metrics": [cpu(50)]})).await;
    let placed = json!({"metadata": {"annotations": {client::placement::LOCAL_REPLICAS: "2"}}, "spec": {"replicas": 6}});
    cluster.client.namespaced::<Deployment>("ns").merge("web", &placed).await.unwrap();
    cluster.status("ScalingActive", "FailedGetResourceMetric").await;
    cluster.uses("750m");
    let status = cluster.status("AbleToScale", "SucceededRescale").await;
    assert_eq!(status["desiredReplicas"], 9);
}

#[tokio::test(start_paused = true)]
async fn metrics_of_adapters_count_too() {
    let queue = json!({"type": "External", "external": {"metric": {"name": "queue"},
        "target": {"type": "AverageValue", "averageValue": "10"}}});
    let cluster = Cluster::start(json!({"maxReplicas": 9, "metrics": [cpu(50), queue]})).await;
    cluster.uses("500m");
    let response = json!({"items": [{"value": 30}, {"value": "5"}]});
    cluster.objects.set_response("/apis/external.metrics.k8s.io/v1beta1/namespaces/ns/queue", response);
    let status = cluster.status("AbleToScale", "SucceededRescale").await;
    assert_eq!((status["desiredReplicas"].as_i64(), cluster.replicas().await), (Some(4), Some(4)));
    assert_eq!(status["currentMetrics"][1]["external"]["current"], json!({"averageValue": "17500m"}));
}

#[tokio::test(start_paused = true)]
async fn the_target_type_of_an_object_metric_selects_its_field() {
    let load = json!({"type": "Object", "object": {"metric": {"name": "load"},
        "describedObject": {"apiVersion": "v1", "kind": "Namespace", "name": "ns"},
        "target": {"type": "Value", "value": "100", "averageValue": "10"}}});
    let cluster = Cluster::start(json!({"maxReplicas": 9, "metrics": [load]})).await;
    let response = json!({"items": [{"value": "100"}]});
    cluster.objects.set_response("/apis/custom.metrics.k8s.io/v1beta2/namespaces/ns/metrics/load", response);
    let status = cluster.status("ScalingActive", "ValidMetricFound").await;
    assert_eq!(status["currentMetrics"][0]["object"]["current"], json!({"value": "100"}));
    assert_eq!(cluster.replicas().await, Some(2));
}

#[tokio::test(start_paused = true)]
async fn two_autoscalers_for_the_same_pods_do_nothing() {
    let cluster = Cluster::start(json!({"maxReplicas": 9, "metrics": [cpu(50)]})).await;
    let reference = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"});
    let spec = json!({"maxReplicas": 9, "scaleTargetRef": reference, "metrics": [cpu(50)]});
    let other = json!({"metadata": {"name": "other", "namespace": "ns"}, "spec": spec});
    cluster.create::<HorizontalPodAutoscaler>(other).await;
    cluster.status("ScalingActive", "AmbiguousSelector").await;
    assert_eq!(cluster.replicas().await, Some(2));
}

#[tokio::test(start_paused = true)]
async fn a_target_of_zero_replicas_is_left_alone() {
    let cluster = Cluster::start(json!({"maxReplicas": 9, "metrics": [cpu(50)]})).await;
    cluster.uses("1");
    let zero = json!({"spec": {"replicas": 0}});
    cluster.client.namespaced::<Deployment>("ns").merge("web", &zero).await.unwrap();
    cluster.status("ScalingActive", "ScalingDisabled").await;
    assert_eq!(cluster.replicas().await, Some(0));
}

#[tokio::test(start_paused = true)]
async fn an_idle_target_scales_to_zero_and_back_unless_a_user_stopped_it() {
    let queue = json!({"type": "External", "external": {"metric": {"name": "queue"},
        "target": {"type": "Value", "value": "10"}}});
    // Windows and periods are zero because they use the wall clock, which this test does not advance.
    let doubling = json!({"scaleUp": {"policies": [{"type": "Percent", "value": 100, "periodSeconds": 0}]},
        "scaleDown": {"stabilizationWindowSeconds": 0}});
    let spec = json!({"minReplicas": 0, "maxReplicas": 9, "metrics": [queue], "behavior": doubling});
    let cluster = Cluster::start(spec).await;
    let replicas_at = async |length: &str| {
        let response = json!({"items": [{"value": length}]});
        cluster.objects.set_response("/apis/external.metrics.k8s.io/v1beta1/namespaces/ns/queue", response);
        tokio::time::sleep(Duration::from_secs(60)).await;
        cluster.replicas().await
    };
    assert_eq!(replicas_at("0").await, Some(0));
    cluster.status("ScaledToZero", "ScaledToZero").await;
    assert_eq!(replicas_at("10").await, Some(1));
    let status = cluster.status("ScaledToZero", "NotScaledToZero").await;
    let autoscaler = cluster.client.namespaced::<HorizontalPodAutoscaler>("ns").get("web").await.unwrap();
    assert_eq!(status["observedGeneration"].as_i64(), autoscaler.metadata.generation);

    let zero = json!({"spec": {"replicas": 0}});
    cluster.client.namespaced::<Deployment>("ns").merge("web", &zero).await.unwrap();
    assert_eq!(replicas_at("10").await, Some(0));
}

#[tokio::test(start_paused = true)]
async fn a_failed_status_write_is_reported() {
    let cluster = Cluster::start(json!({"maxReplicas": 9, "metrics": [cpu(50)]})).await;
    tokio::time::sleep(Duration::from_secs(5)).await;
    cluster.uses("500m");
    cluster.objects.fail_writes(1, api::Status::internal("unavailable"));
    cluster.event("FailedUpdateStatus").await;
}
