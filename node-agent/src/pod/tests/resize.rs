//! Tests of in-place resizes.

use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use serde_json::{Value, json};

use super::{Node, is_ready, restarts, row};
use crate::cri::{Error, Kind};

fn sized(cpu: &str, memory: &str) -> Value {
    json!({"limits": {"cpu": cpu, "memory": memory}, "requests": {"cpu": cpu, "memory": memory}})
}

#[tokio::test(start_paused = true)]
async fn sidecars_and_init_containers_are_resized_while_they_run() {
    let node = Node::start().await;
    let spec = |cpu: &str| {
        json!({"containers": [{"name": "web", "image": "web:1"}], "initContainers": [
            {"name": "side", "image": "side:1", "restartPolicy": "Always", "resources": sized(cpu, "1Mi")},
            {"name": "setup", "image": "setup:1", "resources": sized(cpu, "2Mi")},
        ]})
    };
    let have = |pod: &Pod, cpu: &str| {
        ["side", "setup"].iter().all(|name| json!(row(pod, name))["resources"]["limits"]["cpu"] == cpu)
    };
    node.create(spec("100m")).await;
    node.wait_for_pod("they run", |pod| have(pod, "100m")).await;
    node.merge(json!({"spec": spec("300m")})).await;
    node.wait_for_pod("they have more", |pod| have(pod, "300m")).await;
    for call in ["update_container side 30000 1048576", "update_container setup 30000 2097152"] {
        assert_eq!(node.count(call), 1, "{call}");
    }
    assert_eq!(node.count("start_container"), 2);
}

#[tokio::test(start_paused = true)]
async fn a_pod_is_resized_as_a_whole_if_the_node_has_room() {
    let mut node = Node::start().await;
    node.create(
        json!({"resources": sized("500m", "1Mi"), "containers": [{"name": "web", "image": "web:1"}]}),
    )
    .await;
    let has = |pod: &Pod| json!(pod.status)["resources"].clone();
    assert_eq!(has(&node.wait_for_pod("ready", is_ready).await), sized("500m", "1Mi"));
    let wants = async |cpu: &str| node.merge(json!({"spec": {"resources": sized(cpu, "2Mi")}})).await;
    wants("1").await;
    node.wait_for_pod("has more", |pod| has(pod) == sized("1", "2Mi")).await;
    assert_eq!(node.runtime.calls().last().unwrap(), "update_sandbox 100000 2097152");
    assert_eq!(node.count("update_container web 100000 2097152"), 1);

    // A restarted agent does not mistake the desired resources for the allocated ones.
    wants("3").await;
    node.wait_for_event("ResizeDeferred", "enough resource: cpu").await;
    node.stop_agent().await;
    node.start_agent();
    tokio::time::sleep(Duration::from_secs(300)).await;
    assert_eq!((has(&node.pod().await.unwrap()), node.count("update_container")), (sized("1", "2Mi"), 1));
}

#[tokio::test(start_paused = true)]
async fn the_pod_grows_while_its_container_is_stopped_for_a_resize() {
    let policy = json!([{"resourceName": "memory", "restartPolicy": "RestartContainer"}]);
    let web = json!({"name": "web", "image": "web:1", "resizePolicy": policy});
    for is_of_pod in [false, true] {
        let spec = |memory: &str| {
            // The container's successful exit must not complete the pod.
            let mut spec = json!({"restartPolicy": "OnFailure", "containers": [web]});
            let owner = if is_of_pod { &mut spec } else { &mut spec["containers"][0] };
            owner["resources"] = sized("1", memory);
            spec
        };
        let node = Node::start().await;
        node.create(spec("1Mi")).await;
        node.wait_for_pod("ready", is_ready).await;
        let before = node.runtime.calls().len();
        node.merge(json!({"spec": spec("2Mi")})).await;
        let pod = node.wait_for_pod("runs again", |pod| is_ready(pod) && restarts(pod, "web") == 1).await;
        assert_eq!(json!(pod.status)["allocatedResources"], json!({"cpu": "1", "memory": "2Mi"}));
        let calls = node.runtime.calls().split_off(before);
        let order = ["stop_container", "update_sandbox 100000 2097152", "create_container"];
        let at = order.map(|call| calls.iter().position(|recorded| recorded.starts_with(call)));
        assert!(at[0].is_some() && at.is_sorted(), "{calls:?}");
    }
}

fn spec_with(cpu: &str, memory: &str, policy: &str) -> Value {
    json!({"restartPolicy": "OnFailure", "nodeName": "n1", "containers": [{"name": "web", "image": "web:1",
        "resources": {"limits": {"cpu": cpu, "memory": memory}, "requests": {"cpu": cpu, "memory": memory}},
        "resizePolicy": [{"resourceName": "memory", "restartPolicy": policy}]}]})
}

/// Returns the container's CPU limit and the reason of a pod condition.
fn size(pod: &Pod, condition: &str) -> (String, Option<String>) {
    let cpu = row(pod, "web").and_then(|s| s.resources.clone()?.limits?.remove("cpu")).map(|q| q.0);
    let conditions = pod.status.clone().and_then(|s| s.conditions).unwrap_or_default();
    let found = conditions.into_iter().find(|c| c.type_ == condition && c.status == "True");
    (cpu.unwrap_or_default(), found.map(|c| c.reason.unwrap_or_default()))
}

#[tokio::test(start_paused = true)]
async fn a_running_container_is_resized_if_the_node_has_capacity() {
    let node = Node::start().await;
    node.create(spec_with("500m", "100Mi", "NotRequired")).await;
    let pod = node.wait_for_pod("ready", is_ready).await;
    assert_eq!(size(&pod, "PodResizeInProgress"), ("500m".into(), None));
    assert_eq!(row(&pod, "web").unwrap().allocated_resources.as_ref().unwrap()["memory"].0, "100Mi");

    let wants = async |cpu: &str| {
        node.merge(json!({"spec": spec_with(cpu, "200Mi", "NotRequired")})).await;
    };
    wants("1").await;
    node.wait_for_pod("has more", |p| size(p, "PodResizeInProgress") == ("1".into(), None)).await;
    assert_eq!(node.runtime.calls().last().unwrap(), "update_sandbox 100000 209715200");
    assert!(node.runtime.calls().contains(&"update_container web 100000 209715200".to_owned()));
    node.wait_for_event("ResizeCompleted", "Pod resize completed: {").await;

    wants("3").await;
    let deferred = ("1".to_owned(), Some("Deferred".to_owned()));
    node.wait_for_pod("cannot have it", |p| size(p, "PodResizePending") == deferred).await;
    wants("1500m").await;
    let pod = node.wait_for_pod("has what there is", |p| size(p, "PodResizePending").0 == "1500m").await;
    assert_eq!(size(&pod, "PodResizePending").1, None);
    assert_eq!((restarts(&pod, "web"), node.count("update_container")), (0, 2));
}

#[tokio::test(start_paused = true)]
async fn a_resize_restarts_a_container_if_its_policy_requires() {
    let mut node = Node::start().await;
    node.create(spec_with("500m", "100Mi", "RestartContainer")).await;
    node.wait_for_pod("ready", is_ready).await;
    node.merge(json!({"spec": spec_with("500m", "200Mi", "RestartContainer")})).await;
    node.wait_for_event("Killing", "Container web resize requires restart").await;
    let pod = node.wait_for_pod("starts again", |p| is_ready(p) && restarts(p, "web") == 1).await;
    assert_eq!(row(&pod, "web").unwrap().resources.clone().unwrap().limits.unwrap()["memory"].0, "200Mi");
    assert_eq!(node.count("update_container"), 0);

    // A restarted agent recovers the container's applied resources.
    node.stop_agent().await;
    node.start_agent();
    tokio::time::sleep(Duration::from_secs(300)).await;
    assert_eq!((node.count("start_container"), node.count("update_container")), (2, 0));
}

#[tokio::test(start_paused = true)]
async fn the_memory_limit_of_a_pod_is_not_lowered_below_its_usage() {
    for policy in ["NotRequired", "RestartContainer"] {
        let node = Node::start().await;
        node.create(spec_with("1", "200Mi", policy)).await;
        node.wait_for_pod("ready", is_ready).await;
        if policy == "RestartContainer" {
            node.runtime.script_pod_memory(150 << 20);
        }
        node.merge(json!({"spec": spec_with("1", "100Mi", policy)})).await;
        if policy == "NotRequired" {
            node.wait_for_event("ResizeError", "missing pod memory usage").await;
            node.runtime.script_pod_memory(150 << 20);
        }
        node.wait_for_event("ResizeError", "pod memory limit (104857600) below current usage (157286400)")
            .await;
        tokio::time::sleep(Duration::from_secs(60)).await;
        let lowered = || node.count("update_sandbox 100000 104857600");
        assert_eq!((lowered(), node.runtime.running().len()), (0, 1), "{policy}");
        node.runtime.script_pod_memory(50 << 20);
        node.wait_until("the limit is lowered", || lowered() > 0).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_resize_that_failed_halfway_can_be_reverted() {
    let spec = |cpu: &str, memory: &str| {
        json!({"containers": [{"name": "web", "image": "web:1", "resources": sized(cpu, "1Mi")},
            {"name": "side", "image": "side:1", "resources": sized("100m", memory)}]})
    };
    let node = Node::start().await;
    node.create(spec("100m", "1Mi")).await;
    node.wait_for_pod("ready", is_ready).await;
    node.runtime.refuse("update_container side 10000 2097152", u32::MAX, Error::new(Kind::Failed, "refused"));
    node.merge(json!({"spec": spec("300m", "2Mi")})).await;
    node.wait_for_event("ResizeError", "refused").await;
    node.merge(json!({"spec": spec("100m", "1Mi")})).await;
    node.wait_until("the limit is restored", || node.count("update_container web 10000 1048576") > 0).await;
}

#[tokio::test(start_paused = true)]
async fn a_resize_fails_if_the_cgroup_of_the_pod_cannot_grow() {
    let node = Node::start().await;
    let spec = |memory: &str| json!({"containers": [{"name": "web", "image": "web:1", "resources": sized("1", memory)}]});
    node.create(spec("1Mi")).await;
    node.wait_for_pod("ready", is_ready).await;
    node.kernel.refuses_limits.store(true, std::sync::atomic::Ordering::Relaxed);
    node.merge(json!({"spec": spec("2Mi")})).await;
    node.wait_for_event("ResizeError", "cgroup").await;
    assert_eq!(node.count("update_container"), 0);
}
