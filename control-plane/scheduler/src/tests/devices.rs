//! Tests for ResourceClaim allocation and pod binding against the fake API server.

use k8s_openapi::api::{
    core::v1::{Node, PersistentVolumeClaim, Pod},
    resource::v1::{DeviceClass, DeviceTaintRule, ResourceClaim, ResourceSlice},
    storage::v1::StorageClass,
};
use serde_json::{Value, json};

use super::service::Api;
use crate::devices::{Reservation, allocation};

async fn with_device(device: Value) -> Api {
    add_device(Api::start().await, device).await
}

async fn add_device(api: Api, device: Value) -> Api {
    api.create::<DeviceClass>(json!({"metadata": {"name": "gpu"}, "spec": {}})).await;
    publish(&api, "n", device).await;
    api
}

async fn publish(api: &Api, node: &str, device: Value) {
    let spec = json!({"driver": "gpu.io", "nodeName": node, "devices": [device],
        "pool": {"name": node, "generation": 1, "resourceSliceCount": 1}});
    api.create::<ResourceSlice>(json!({"metadata": {"name": node}, "spec": spec})).await;
}

async fn claim(api: &Api, name: &str) {
    let spec = json!({"devices": {"requests": [{"name": "r", "exactly": {"deviceClassName": "gpu"}}]}});
    api.create::<ResourceClaim>(json!({"metadata": {"name": name, "namespace": "ns"}, "spec": spec})).await;
}

fn using(claim: &str) -> Value {
    json!({"containers": [{"name": "c"}], "resourceClaims": [{"name": "gpu", "resourceClaimName": claim}]})
}

async fn get_claim(api: &Api, name: &str) -> ResourceClaim {
    api.client.namespaced("ns").get(name).await.unwrap()
}

async fn write_status(api: &Api, name: &str, status: Value) {
    api.client
        .namespaced::<ResourceClaim>("ns")
        .merge_status(name, &json!({"status": status}))
        .await
        .unwrap();
}

#[tokio::test(start_paused = true)]
async fn pods_share_a_claim_and_others_wait_for_its_device() {
    let api = with_device(json!({"name": "d"})).await;
    for name in ["p", "q"] {
        api.pod(name, using("shared")).await;
    }
    api.event("FailedScheduling", "could not find ResourceClaim \"ns/shared\"").await;
    claim(&api, "shared").await;
    assert_eq!([api.bound("p").await, api.bound("q").await], ["n", "n"]);
    let shared: ResourceClaim = api.client.namespaced("ns").get("shared").await.unwrap();
    assert!(allocation::is_protected(&shared));
    assert_eq!(allocation::consumers(&shared).len(), 2);
    assert_eq!(allocation::results(allocation::of(&shared).unwrap())[0].device, "d");

    claim(&api, "other").await;
    api.pod("r", using("other")).await;
    api.event("FailedScheduling", "1 cannot allocate all claims").await;
    let before = tokio::time::Instant::now();
    write_status(&api, "shared", json!({"allocation": null, "reservedFor": null})).await;
    assert_eq!(api.bound("r").await, "n");
    assert!(before.elapsed().as_secs() < 60, "{:?}", before.elapsed());
}

#[tokio::test(start_paused = true)]
async fn a_claim_on_an_infeasible_node_is_reallocated() {
    let api = with_device(json!({"name": "d"})).await;
    claim(&api, "c").await;
    let finalizer = json!({"metadata": {"finalizers": [allocation::FINALIZER]}});
    api.client.namespaced::<ResourceClaim>("ns").merge("c", &finalizer).await.unwrap();
    let gone = json!({"nodeSelectorTerms": [{"matchFields": [{"key": "metadata.name", "operator": "In", "values": ["gone"]}]}]});
    write_status(&api, "c", json!({"allocation": {"nodeSelector": gone}})).await;
    api.pod("p", using("c")).await;
    api.event("FailedScheduling", "1 resourceclaim not available on the node").await;
    assert_eq!(api.bound("p").await, "n");
}

#[tokio::test(start_paused = true)]
async fn a_pod_waits_for_its_device_to_be_attached_and_goes_elsewhere_if_that_fails() {
    let device =
        json!({"name": "d", "bindingConditions": ["Attached"], "bindingFailureConditions": ["Broken"]});
    let api = with_device(device.clone()).await;
    claim(&api, "c").await;
    api.pod("p", using("c")).await;
    let report = async |pool: &str, condition: &str| {
        api.wait("the allocation", async |api| {
            let claim: ResourceClaim = api.client.namespaced("ns").get("c").await.unwrap();
            (allocation::results(allocation::of(&claim)?)[0].pool == pool).then_some(())
        })
        .await;
        tokio::time::sleep(std::time::Duration::from_secs(30)).await;
        assert_eq!(api.get_pod("p").await.spec.unwrap().node_name, None);
        let condition = json!({"type": condition, "status": "True", "reason": "Said", "message": "", "lastTransitionTime": "2026-01-01T00:00:00Z"});
        write_status(&api, "c", json!({"devices": [{"driver": "gpu.io", "pool": pool, "device": "d", "conditions": [condition]}]})).await;
    };
    api.event("BindingConditionsPending", "on node n").await;
    report("n", "Broken").await;
    api.client.all::<ResourceSlice>().delete("n").await.unwrap();
    api.event("FailedScheduling", "device binding failed: claim=c, reason=Said").await;
    api.create::<Node>(json!({"metadata": {"name": "m"}, "status": {"allocatable": {"pods": "10"}}})).await;
    publish(&api, "m", device).await;
    report("m", "Attached").await;
    assert_eq!(api.bound("p").await, "m");
}

#[tokio::test(start_paused = true)]
async fn a_class_provides_an_extended_resource_through_a_claim_of_the_pod() {
    let api = with_device(json!({"name": "d"})).await;
    let spec = json!({"containers": [{"name": "c", "resources": {"requests": {"gpu.io/gpu": "1"}}}]});
    api.pod("p", spec.clone()).await;
    api.event("FailedScheduling", "Insufficient gpu.io/gpu").await;
    let named = json!({"spec": {"extendedResourceName": "gpu.io/gpu"}});
    api.client.all::<DeviceClass>().merge("gpu", &named).await.unwrap();
    assert_eq!(api.bound("p").await, "n");
    let status = api.get_pod("p").await.status.unwrap().extended_resource_claim_status.unwrap();
    let claim: ResourceClaim = api.client.namespaced("ns").get(&status.resource_claim_name).await.unwrap();
    let result = &allocation::results(allocation::of(&claim).unwrap())[0];
    assert_eq!((&*result.device, &result.request), ("d", &status.request_mappings[0].request_name));
    assert_eq!(allocation::consumers(&claim)[0].name, "p");

    api.pod("q", spec).await;
    api.event("FailedScheduling", "1 cannot allocate all claims").await;
    write_status(&api, &status.resource_claim_name, json!({"allocation": null, "reservedFor": null})).await;
    assert_eq!(api.bound("q").await, "n");
}

#[tokio::test(start_paused = true)]
async fn a_pod_waits_for_a_node_with_its_required_features() {
    let api = Api::start().await;
    let rule = json!({"action": "RestartAllContainers", "exitCodes": {"operator": "In", "values": [1]}});
    api.pod("p", json!({"containers": [{"name": "c", "restartPolicyRules": [rule]}]})).await;
    api.event("FailedScheduling", "didn't match Pod's required features").await;
    let declared = json!({"status": {"declaredFeatures": ["RestartAllContainersOnContainerExits"]}});
    api.client.all::<Node>().merge_status("n", &declared).await.unwrap();
    assert_eq!(api.bound("p").await, "n");
}

#[tokio::test(start_paused = true)]
async fn a_rule_keeps_pods_from_the_devices_that_it_selects_until_it_is_deleted() {
    let api = with_device(json!({"name": "d"})).await;
    let taint = json!({"key": "hot", "effect": "NoSchedule"});
    for (name, selector) in
        [("this", json!({"driver": "gpu.io"})), ("other", json!({"device": "e"})), ("none", Value::Null)]
    {
        api.create::<DeviceTaintRule>(
            json!({"metadata": {"name": name}, "spec": {"deviceSelector": selector, "taint": taint}}),
        )
        .await;
    }
    claim(&api, "c").await;
    api.pod("p", using("c")).await;
    api.event("FailedScheduling", "1 cannot allocate all claims").await;
    let before = tokio::time::Instant::now();
    api.client.all::<DeviceTaintRule>().delete("this").await.unwrap();
    assert_eq!(api.bound("p").await, "n");
    assert!(before.elapsed().as_secs() < 60, "{:?}", before.elapsed());
}

#[tokio::test(start_paused = true)]
async fn the_binding_timeout_counts_from_the_allocation() {
    let api = with_device(json!({"name": "d"})).await;
    claim(&api, "c").await;
    let finalizer = json!({"metadata": {"finalizers": [allocation::FINALIZER]}});
    api.client.namespaced::<ResourceClaim>("ns").merge("c", &finalizer).await.unwrap();
    let result = json!({"request": "r", "driver": "gpu.io", "pool": "n", "device": "stuck", "bindingConditions": ["Attached"]});
    let stuck = json!({"allocationTimestamp": "2020-01-01T00:00:00Z", "devices": {"results": [result]}});
    write_status(&api, "c", json!({"allocation": stuck})).await;
    api.pod("p", using("c")).await;
    assert_eq!(api.all_bound().await, ["p"]);
}

#[tokio::test(start_paused = true)]
async fn a_failed_allocation_that_another_pod_holds_rules_out_all_nodes() {
    let result = json!({"request": "r", "driver": "gpu.io", "pool": "n", "device": "d",
        "bindingConditions": ["Attached"], "bindingFailureConditions": ["Broken"]});
    let broken = json!({"type": "Broken", "status": "True", "reason": "Said", "message": "", "lastTransitionTime": "2026-01-01T00:00:00Z"});
    for (since, conditions) in [(json!("2020-01-01T00:00:00Z"), json!([])), (Value::Null, json!([broken]))] {
        let api = with_device(json!({"name": "d"})).await;
        claim(&api, "c").await;
        let status = json!({"allocation": {"allocationTimestamp": since, "devices": {"results": [result]}},
            "reservedFor": [{"resource": "pods", "name": "other", "uid": "other"}],
            "devices": [{"driver": "gpu.io", "pool": "n", "device": "d", "conditions": conditions}]});
        write_status(&api, "c", status).await;
        api.pod("p", using("c")).await;
        api.event("FailedScheduling", "1 resourceclaim not available on the node").await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_failed_binding_releases_the_claim_unless_it_may_have_succeeded() {
    let other = json!([{"resource": "pods", "name": "other", "uid": "other"}]);
    for (status, is_shared, expect) in [
        (api::Status::bad_request("denied"), false, vec![]),
        (api::Status::timeout("late"), false, vec!["p"]),
        (api::Status::timeout("late"), true, vec!["other"]),
    ] {
        let api = add_device(Api::rejecting_bindings(status).await, json!({"name": "d"})).await;
        claim(&api, "c").await;
        if is_shared {
            write_status(&api, "c", json!({"allocation": {}, "reservedFor": other})).await;
        }
        api.pod("p", using("c")).await;
        api.event("FailedScheduling", "Binding rejected").await;
        let claim = get_claim(&api, "c").await;
        assert_eq!(allocation::consumers(&claim).iter().map(|one| &one.name).collect::<Vec<_>>(), expect);
        assert_eq!(allocation::of(&claim).is_none(), expect.is_empty());
    }
}

#[tokio::test(start_paused = true)]
async fn an_allocation_that_was_removed_is_not_written_back() {
    let api = Api::start().await;
    let pod = api.pod("p", json!({"schedulerName": "none"})).await;
    claim(&api, "c").await;
    write_status(&api, "c", json!({"allocation": {}})).await;
    let mut devices = [Reservation::new(&get_claim(&api, "c").await, Default::default())];
    write_status(&api, "c", json!({"allocation": null})).await;
    let (claims, _stop) = api.claims().await;
    let why = claims.reserve(&crate::pod::Pod::read(&pod).unwrap(), &mut devices).await.unwrap_err();
    assert!(why.contains("got deallocated"), "{why}");
}

#[tokio::test(start_paused = true)]
async fn the_extended_claim_of_an_earlier_attempt_does_not_rule_out_device_plugins() {
    let api = Api::start().await;
    let spec = json!({"containers": [{"name": "c", "resources": {"requests": {"gpu.io/gpu": "1"}}}]});
    api.pod("p", spec).await;
    let earlier = json!({"extendedResourceClaimStatus": {"resourceClaimName": "c", "requestMappings": []}});
    api.client.namespaced::<Pod>("ns").merge_status("p", &json!({"status": earlier})).await.unwrap();
    assert!(api.all_bound().await.is_empty());
    let plugin = json!({"status": {"allocatable": {"gpu.io/gpu": "1"}}});
    api.client.all::<Node>().merge_status("n", &plugin).await.unwrap();
    assert_eq!(api.all_bound().await, ["p"]);
    assert_eq!(api.get_pod("p").await.status.unwrap().extended_resource_claim_status, None);
}

#[tokio::test(start_paused = true)]
async fn devices_are_reserved_while_a_volume_is_provisioned_and_released_if_that_fails() {
    let api = with_device(json!({"name": "d", "bindingConditions": ["Attached"]})).await;
    claim(&api, "c").await;
    api.create::<StorageClass>(json!({"metadata": {"name": "slow"}, "provisioner": "example.com/slow",
        "volumeBindingMode": "WaitForFirstConsumer"}))
        .await;
    let data = json!({"metadata": {"name": "data", "namespace": "ns"}, "spec": {"storageClassName": "slow"}});
    api.create::<PersistentVolumeClaim>(data).await;
    let mut spec = using("c");
    spec["volumes"] = json!([{"name": "v", "persistentVolumeClaim": {"claimName": "data"}}]);
    api.pod("p", spec).await;
    api.all_bound().await;
    assert!(allocation::of(&get_claim(&api, "c").await).is_some());
    api.client.namespaced::<PersistentVolumeClaim>("ns").delete("data").await.unwrap();
    api.all_bound().await;
    api.event("FailedScheduling", "binding volumes").await;
    assert_eq!(allocation::of(&get_claim(&api, "c").await), None);
}
