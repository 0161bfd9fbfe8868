//! Tests of device plugins and DRA drivers with real containers.

mod driver;
mod plugin;

use k8s_openapi::api::{
    core::v1::{Event, Node, Pod},
    resource::v1::ResourceClaim,
};
use kontiki_node_agent::sys::socket;
use proto::pod_resources::{self as v1, pod_resources_lister_client::PodResourcesListerClient};
use serde_json::{Value, json};
use tokio_util::sync::DropGuard;

use self::{
    driver::Driver,
    plugin::{Plugin, RESOURCE},
};
use crate::support::{Stage, ready, row};

pub async fn a_plugin_gives_each_device_to_one_pod(stage: &mut Stage) {
    let plugin = Plugin::new(&["a", "b", "c"]);
    let running = register(stage, &plugin).await;
    wait_for_devices(stage, "3", "3").await;
    let requesting = |count: &str| pod(json!({"limits": {RESOURCE: count}}));
    let devices = "echo $ZEROS /dev/zero-*; head -c 2 /dev/zero-* | wc -c";
    stage.run_pod("first", requesting("1")).await;
    assert_eq!(stage.exec("first", "c", devices).await, "c /dev/zero-c\n2\n");
    assert_eq!(*plugin.calls.lock(), ["allocate c", "reset c"]);
    let listed = resources_of(stage, "first").await.devices.remove(0);
    assert_eq!(listed.device_ids, ["c"]);
    assert_eq!(listed.topology.unwrap().nodes[0].id, 1);

    // A restarted agent restores device assignments before the plugin reconnects, and new pods wait for the
    // plugin.
    stage.stop_agent().await;
    drop(running);
    stage.start_agent();
    wait_for_devices(stage, "3", "0").await;
    stage.create_pod("second", requesting("1")).await;
    stage.create_pod("greedy", requesting("3")).await;
    let refused = stage.wait_for_pod("greedy", "refused", |pod| phase(pod) == "Failed").await.status.unwrap();
    assert_eq!(refused.reason.as_deref(), Some("UnexpectedAdmissionError"), "{refused:?}");
    assert_eq!(resources_of(stage, "first").await.devices[0].topology.as_ref().unwrap().nodes[0].id, 1);
    let wrong = plugin.start(&stage.path("agent/device-plugins"), "cpu").await.unwrap_err();
    assert!(wrong.message().contains("\"cpu\" is invalid"), "{wrong}");
    let running = register(stage, &plugin).await;
    stage.wait_for_pod("second", "ready", ready).await;
    assert_eq!(stage.exec("second", "c", devices).await, "b /dev/zero-b\n2\n");

    plugin.devices.send_modify(|all| *all.get_mut("b").unwrap() = false);
    wait_for_devices(stage, "3", "2").await;
    let health = |pod: &Pod| json!(row(pod, "c").and_then(|row| row.allocated_resources_status.as_ref()));
    let unhealthy = json!([{"name": RESOURCE, "resources": [{"resourceID": "b", "health": "Unhealthy"}]}]);
    stage.wait_for_pod("second", "unhealthy", |pod| health(pod) == unhealthy).await;

    remove(stage, &["first", "greedy"]).await;
    // A CNI plugin needs the devices before any container is created.
    let mut early = requesting("1");
    early["containers"][0]["image"] = json!("missing:1");
    early["containers"][0]["imagePullPolicy"] = json!("Never");
    stage.create_pod("early", early).await;
    wait_for_event(stage, "missing:1").await;
    assert_eq!(resources_of(stage, "early").await.devices[0].device_ids, ["c"]);
    assert!(Box::pin(list_in_v1alpha1(stage)).await.pod_resources.iter().any(|pod| pod.name == "early"));
    remove(stage, &["early"]).await;
    assert_eq!(get_resources(stage, "absent").await.unwrap_err().code(), tonic::Code::Unknown);
    stage.run_pod("third", requesting("2")).await;
    assert_eq!(stage.exec("third", "c", "echo $ZEROS").await, "a,c\n");
    drop(running);
    wait_for_devices(stage, "3", "0").await;
    remove(stage, &["second", "third"]).await;
}

pub async fn a_claim_is_prepared_for_as_long_as_pods_use_it(stage: &mut Stage) {
    let driver = Driver::start(&stage.path("agent/plugins_registry"), stage.path("cdi"));
    let result = json!({"driver": driver::NAME, "pool": "n1", "device": "gpu-0", "request": "gpu"});
    let claim = json!({"metadata": {"name": "gpu", "namespace": "default"}, "spec": {},
        "status": {"allocation": {"devices": {"results": [result]}}}});
    stage.client.create::<ResourceClaim>(&serde_json::from_value(claim).unwrap()).await.unwrap();
    let mut spec = pod(json!({"claims": [{"name": "own"}]}));
    spec["resourceClaims"] = json!([{"name": "own", "resourceClaimName": "gpu"}]);
    spec["restartPolicy"] = json!("Never");
    let mut consumers = Vec::new();
    for name in ["one", "two"] {
        stage.create_pod(name, spec.clone()).await;
        wait_for_event(stage, &format!("Failed to prepare dynamic resources: pod {name} (")).await;
        assert_eq!(
            driver.is_prepared("gpu"),
            name == "two",
            "only a pod that the claim is reserved for gets it"
        );
        let uid = stage.api::<Pod>().get(name).await.unwrap().metadata.uid;
        consumers.push(json!({"resource": "pods", "name": name, "uid": uid}));
        let reserved = json!({"status": {"reservedFor": consumers}});
        stage.api::<ResourceClaim>().merge_status("gpu", &reserved).await.unwrap();
        stage.wait_for_pod(name, "ready", ready).await;
        assert_eq!(stage.exec(name, "c", "echo $CLAIM; head -c 2 /dev/gpu | wc -c").await, "gpu\n2\n");
    }
    let claimed = resources_of(stage, "two").await.dynamic_resources.remove(0);
    assert_eq!((&*claimed.claim_name, &*claimed.claim_resources[0].device_name), ("gpu", "gpu-0"));
    assert_eq!(claimed.claim_resources[0].share_id.as_deref(), Some("half"));

    // A restarted agent knows that the other pod still uses the claim, and can unprepare the claim even after
    // the ResourceClaim is deleted.
    stage.stop_agent().await;
    stage.api::<ResourceClaim>().delete("gpu").await.unwrap();
    stage.start_agent();
    remove(stage, &["one"]).await;
    assert!(driver.is_prepared("gpu"));
    *driver.refusal.lock() = "still busy".into();
    stage.exec("two", "c", "kill -TERM 1").await;
    wait_for_event(stage, "NodeUnprepareResources failed for ResourceClaim gpu: still busy").await;
    let has_exited =
        |pod: &Pod| row(pod, "c").and_then(|row| row.state.as_ref()?.terminated.as_ref()).is_some();
    let exited = stage.wait_for_pod("two", "exited", has_exited).await;
    assert_eq!(phase(&exited), "Running", "its device is not free yet");
    driver.refusal.lock().clear();
    stage.wait_for_pod("two", "ended", |pod| phase(pod) == "Succeeded").await;
    assert!(!driver.is_prepared("gpu"));
    remove(stage, &["two"]).await;
}

/// A pod whose container `c` has these resources.
pub fn pod(resources: Value) -> Value {
    let container = json!({"name": "c", "image": "kontiki-hello:1", "resources": resources,
        "readinessProbe": {"tcpSocket": {"port": 8080}, "periodSeconds": 1}});
    json!({"nodeName": "n1", "terminationGracePeriodSeconds": 1, "containers": [container]})
}

pub async fn remove(stage: &Stage, pods: &[&str]) {
    for name in pods {
        stage.api::<Pod>().delete(name).await.unwrap();
    }
    for name in pods {
        let gone =
            async |stage: &Stage| stage.api::<Pod>().get_opt(name).await.unwrap().is_none().then_some(());
        stage.wait_for(&format!("{name} is gone"), gone).await;
    }
}

/// Queries the pod resources API for a pod's container.
pub async fn resources_of(stage: &Stage, pod: &str) -> v1::ContainerResources {
    get_resources(stage, pod).await.unwrap().pod_resources.unwrap().containers.remove(0)
}

async fn get_resources(stage: &Stage, pod: &str) -> Result<v1::GetPodResourcesResponse, tonic::Status> {
    let mut client =
        PodResourcesListerClient::new(socket::channel(&stage.path("agent/pod-resources/kubelet.sock")));
    let request = v1::GetPodResourcesRequest { pod_name: pod.into(), pod_namespace: "default".into() };
    Box::pin(client.get(request)).await.map(tonic::Response::into_inner)
}

async fn list_in_v1alpha1(stage: &Stage) -> v1::ListPodResourcesResponse {
    let channel = socket::channel(&stage.path("agent/pod-resources/kubelet.sock"));
    let mut client = tonic::client::Grpc::new(channel);
    client.ready().await.unwrap();
    let path = http::uri::PathAndQuery::from_static("/v1alpha1.PodResourcesLister/List");
    let request = tonic::Request::new(v1::ListPodResourcesRequest {});
    client.unary(request, path, tonic_prost::ProstCodec::default()).await.unwrap().into_inner()
}

fn phase(pod: &Pod) -> &str {
    pod.status.as_ref().and_then(|status| status.phase.as_deref()).unwrap_or("")
}

async fn register(stage: &Stage, plugin: &Plugin) -> DropGuard {
    let start = async |stage: &Stage| plugin.start(&stage.path("agent/device-plugins"), RESOURCE).await.ok();
    stage.wait_for("the plugin registers", start).await
}

async fn wait_for_devices(stage: &Stage, capacity: &str, allocatable: &str) {
    let find = async |stage: &Stage| {
        let status = json!(stage.client.all::<Node>().get("n1").await.unwrap().status);
        (status["capacity"][RESOURCE] == capacity && status["allocatable"][RESOURCE] == allocatable)
            .then_some(())
    };
    stage.wait_for(&format!("{allocatable} of {capacity} devices"), find).await;
}

async fn wait_for_event(stage: &Stage, part: &str) {
    let find = async |stage: &Stage| {
        let events = stage.api::<Event>().list().await.unwrap();
        events.into_iter().filter_map(|event| event.message).find(|message| message.contains(part))
    };
    stage.wait_for(part, find).await;
}
