//! Tests of admission and preemption among several pods.

use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::{Node, is_ready, phase};
use crate::{
    cri::{Error, Kind},
    limits,
    sys::Pressure,
};

fn requesting(name: &str, cpu: &str, priority: i32) -> Value {
    let container = json!({"name": name, "image": "web:1", "resources": {"requests": {"cpu": cpu}}});
    json!({"nodeName": "n1", "priority": priority, "containers": [container]})
}

impl Node {
    /// Creates a pod whose name sorts before that of [`Node::create`].
    async fn create_other(&self, spec: Value) {
        let pod = json!({"metadata": {"name": "a", "namespace": "default"}, "spec": spec});
        self.client.create::<Pod>(&serde_json::from_value(pod).unwrap()).await.unwrap();
    }

    /// Keeps containers from being stopped for the next `attempts`.
    fn delay_stops(&self, attempts: u32) {
        for call in ["stop_container", "stop_sandbox"] {
            self.runtime.refuse(call, attempts, Error::new(Kind::Timeout, "still stopping"));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_critical_pod_preempts_another_pod_and_waits_for_it() {
    for is_resize in [false, true] {
        let node = Node::start().await;
        node.create(requesting("victim", "1", 0)).await;
        node.wait_for_pod("ready", is_ready).await;
        let large = requesting("critical", "2", limits::PRIORITY_SYSTEM);
        let call = if is_resize {
            node.create_other(requesting("critical", "1", limits::PRIORITY_SYSTEM)).await;
            node.wait_until("both run", || node.runtime.running().len() == 2).await;
            node.delay_stops(1);
            node.client.namespaced::<Pod>("default").merge("a", &json!({"spec": large})).await.unwrap();
            "update_container critical"
        } else {
            node.delay_stops(1);
            node.create_other(large).await;
            "create_container critical"
        };
        let status = node.wait_for_pod("failed", |pod| phase(pod) == "Failed").await.status.unwrap();
        assert_eq!(status.reason.as_deref(), Some("Preempting"));
        assert!(status.conditions.unwrap().iter().any(|c| c.type_ == "DisruptionTarget"));
        node.wait_for_event("Preempting", "Preempted in order to admit critical pod").await;
        node.wait_until("it has its resources", || node.count(call) == 1).await;
        let calls = node.runtime.calls();
        let at = |call: &str| calls.iter().rposition(|recorded| recorded.starts_with(call));
        assert!(at("stop_container victim") < at(call), "{calls:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_critical_pod_does_not_wait_forever() {
    let node = Node::start().await;
    node.create(requesting("victim", "2", 0)).await;
    node.wait_for_pod("ready", is_ready).await;
    node.delay_stops(u32::MAX);
    node.create_other(requesting("critical", "2", limits::PRIORITY_SYSTEM)).await;
    for (seconds, running) in [(40, 1), (20, 2)] {
        sleep(Duration::from_secs(seconds)).await;
        assert_eq!(node.runtime.running().len(), running);
    }
}

#[tokio::test(start_paused = true)]
async fn a_removed_pod_does_not_count_while_it_terminates() {
    let node = Node::start().await;
    node.create_other(requesting("old", "2", 0)).await;
    node.wait_until("it runs", || node.runtime.running().len() == 1).await;
    node.delay_stops(u32::MAX);
    let deletion = client::DeleteParams::default().grace_period(0);
    node.client.namespaced::<Pod>("default").delete_with("a", &deletion).await.unwrap();
    node.create(requesting("new", "2", 0)).await;
    node.wait_for_pod("ready", is_ready).await;
}

#[tokio::test(start_paused = true)]
async fn a_restarted_agent_counts_running_pods_before_new_ones() {
    let mut node = Node::start().await;
    node.create(requesting("old", "2", 0)).await;
    node.wait_for_pod("ready", is_ready).await;
    node.stop_agent().await;
    node.create_other(requesting("new", "1", 0)).await;
    node.start_agent();
    node.wait_for_event("OutOfcpu", "used: 2000").await;
    assert_eq!(node.runtime.running(), ["old"]);
}

#[tokio::test(start_paused = true)]
async fn node_pressure_defers_a_resize() {
    let mut node = Node::start().await;
    node.stop_agent().await;
    let shared = node.start_agent();
    node.create(requesting("web", "1", 0)).await;
    node.wait_for_pod("ready", is_ready).await;
    shared.pressure.write().insert(Pressure::Disk);
    node.merge(json!({"spec": requesting("web", "2", 0)})).await;
    node.wait_for_event("ResizeDeferred", "DiskPressure").await;
    sleep(Duration::from_secs(5)).await;
    shared.pressure.write().clear();
    sleep(limits::POD_RESYNC).await;
    assert_eq!(node.count("update_container"), 1);
}

#[tokio::test(start_paused = true)]
async fn a_resize_stays_deferred_across_a_restart() {
    let mut node = Node::start().await;
    node.create(requesting("web", "1", 0)).await;
    node.wait_for_pod("ready", is_ready).await;
    node.merge(json!({"spec": requesting("web", "3", 0)})).await;
    let pending =
        |pod: &Pod| pod.status.clone()?.conditions?.into_iter().find(|c| c.type_ == "PodResizePending");
    let before = pending(&node.wait_for_pod("deferred", |pod| pending(pod).is_some()).await);
    sleep(Duration::from_secs(5)).await;
    node.stop_agent().await;
    node.start_agent();
    sleep(Duration::from_secs(5)).await;
    assert_eq!(pending(&node.pod().await.unwrap()), before);
}

#[tokio::test(start_paused = true)]
async fn a_pod_waits_for_the_devices_of_a_force_deleted_pod() {
    let mut node = Node::start().await;
    node.stop_agent().await;
    let root = node.dir.path().to_owned();
    let given =
        json!({"bootId": "", "preStart": false, "containers": {"web": {"ids": ["0"], "response": ""}}});
    crate::checkpoint::write(&root.join("device_plugins.json"), &json!({"a.com/gpu": ["0"]})).unwrap();
    let resources = json!({"limits": {"a.com/gpu": "1"}});
    let spec =
        json!({"nodeName": "n1", "containers": [{"name": "web", "image": "web:1", "resources": resources}]});
    let old = node.create(spec.clone()).await;
    let checkpoint = root.join(format!("pods/{}/devices.json", crate::spec::uid(&old)));
    crate::checkpoint::write(&checkpoint, &json!({"a.com/gpu": given})).unwrap();
    let shared = node.start_agent();
    node.wait_for_pod("ready", is_ready).await;
    node.delay_stops(u32::MAX);
    let pods = node.client.namespaced::<Pod>("default");
    pods.delete_with("p", &client::DeleteParams::default().grace_period(0)).await.unwrap();
    node.create_other(spec).await;
    sleep(Duration::from_secs(5)).await;
    let new = pods.get("a").await.unwrap();
    assert!(!crate::spec::is_terminal(&new) && !shared.allocations.holds(crate::spec::uid(&new)));
    node.delay_stops(0);
    sleep(Duration::from_secs(600)).await;
    assert!(shared.allocations.holds(crate::spec::uid(&new)));
}
