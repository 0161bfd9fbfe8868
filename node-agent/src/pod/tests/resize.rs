//! Resize tests for sidecars, init containers and pod-level resources.

use k8s_openapi::api::core::v1::Pod;
use serde_json::{Value, json};

use super::{Node, is_ready, restarts, row};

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
    node.wait_for_event("ResizeInfeasible", "enough capacity: cpu").await;
    node.stop_agent().await;
    node.start_agent();
    tokio::time::sleep(std::time::Duration::from_secs(300)).await;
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
