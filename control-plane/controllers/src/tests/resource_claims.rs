//! Tests of the ResourceClaim lifecycle.

use k8s_openapi::api::{
    core::v1::{Node, Pod, ResourceQuota},
    resource::v1::{DeviceClass, DeviceTaintRule, ResourceClaim, ResourceClaimTemplate, ResourceSlice},
};
use serde_json::{Value, json};

use super::{Cluster, cached};

async fn pod(cluster: &Cluster, name: &str, claim: Value) -> Pod {
    let spec = json!({"nodeName": name, "containers": [{"name": "c"}], "resourceClaims": [claim]});
    cluster.create::<Node>(json!({"metadata": {"name": name}})).await;
    cluster.create(json!({"metadata": {"name": name, "namespace": "ns"}, "spec": spec})).await
}

/// Simulates allocation by the scheduler.
async fn allocate(cluster: &Cluster, name: &str) {
    let finalizer = json!({"metadata": {"finalizers": ["resource.kubernetes.io/delete-protection"]}});
    cluster.api::<ResourceClaim>().merge(name, &finalizer).await.unwrap();
    let status = json!({"status": {"allocation": {"devices": {"results": [
 {"request": "r", "driver": "gpu.io", "pool": "n", "device": "d"}]}}}});
    cluster.api::<ResourceClaim>().merge_status(name, &status).await.unwrap();
}

async fn finish(cluster: &Cluster, name: &str) {
    cluster.merge_status::<Pod>("ns", name, json!({"phase": "Succeeded"})).await;
}

async fn reserved_for(cluster: &Cluster, name: &str, count: usize) -> ResourceClaim {
    cluster
        .wait("the consumers of a claim", async |c| {
            let claim = c.api::<ResourceClaim>().get(name).await.unwrap();
            (claim.status.as_ref()?.reserved_for.as_ref().map_or(0, Vec::len) == count).then_some(claim)
        })
        .await
}

#[tokio::test(start_paused = true)]
async fn a_pod_gets_one_templated_claim_that_is_deleted_on_termination() {
    let cluster = Cluster::start().await;
    pod(&cluster, "p", json!({"name": "gpu", "resourceClaimTemplateName": "t"})).await;
    cluster.wait("the complaint", async |c| c.messages("FailedResourceClaimCreation").await.pop()).await;
    let template = json!({"metadata": {"name": "t", "namespace": "ns"}, "spec": {"metadata": {"labels": {"a": "b"}}, "spec": {}}});
    // Let the backoff grow, so that only the template's creation can trigger a prompt retry.
    tokio::time::sleep(std::time::Duration::from_secs(25)).await;
    cluster.create::<ResourceClaimTemplate>(template).await;
    tokio::time::sleep(std::time::Duration::from_secs(1)).await;
    assert_eq!(cluster.api::<ResourceClaim>().list().await.unwrap().len(), 1);
    let name = cluster
        .wait("the name of the claim", async |c| {
            c.api::<Pod>().get("p").await.unwrap().status?.resource_claim_statuses?.pop()?.resource_claim_name
        })
        .await;
    assert!(name.starts_with("p-gpu-"), "{name}");
    allocate(&cluster, &name).await;
    reserved_for(&cluster, &name, 1).await;
    assert_eq!(cluster.api::<ResourceClaim>().list_labeled("a=b").await.unwrap().len(), 1);
    finish(&cluster, "p").await;
    cluster.all_gone::<ResourceClaim>().await;
}

#[tokio::test(start_paused = true)]
async fn a_shared_claim_keeps_its_devices_until_its_last_pod_is_gone() {
    let cluster = with_consumers(&["p", "q"]).await;
    finish(&cluster, "p").await;
    assert!(reserved_for(&cluster, "c", 1).await.status.unwrap().allocation.is_some());
    let now = client::DeleteParams::default().grace_period(0);
    cluster.api::<Pod>().delete_with("q", &now).await.unwrap();
    assert_eq!(reserved_for(&cluster, "c", 0).await.status.unwrap().allocation, None);
    cluster
        .wait("the finalizer to go", async |c| {
            let claim = c.api::<ResourceClaim>().get("c").await.unwrap();
            claim.metadata.finalizers.unwrap_or_default().is_empty().then_some(())
        })
        .await;
}

#[tokio::test(start_paused = true)]
async fn tainting_a_device_evicts_its_pod() {
    let cluster = with_consumers(&["p"]).await;
    let spec = json!({"driver": "gpu.io", "pool": {"name": "n", "generation": 1, "resourceSliceCount": 1},
        "devices": [{"name": "d", "taints": [{"key": "hot", "effect": "NoExecute"}]}]});
    cluster.create::<ResourceSlice>(json!({"metadata": {"name": "s"}, "spec": spec})).await;
    let is_evicted = async |c: &Cluster| c.pods().await.pop().filter(client::refs::is_terminating);
    let evicted = cluster.wait("the eviction", is_evicted).await;
    let evicted = cached(&evicted);
    let reason = crate::pods::condition(&evicted, "DisruptionTarget").unwrap().reason.as_deref();
    assert_eq!(reason, Some("DeletionByDeviceTaintManager"));
}

#[tokio::test(start_paused = true)]
async fn taint_rule_reports_a_dry_run_and_then_evicts() {
    let cluster = with_consumers(&["p"]).await;
    for generation in [1, 2] {
        let pool = json!({"name": "n", "generation": generation, "resourceSliceCount": 1});
        let spec = json!({"driver": "gpu.io", "pool": pool, "devices": [{"name": "d"}]});
        cluster
            .create::<ResourceSlice>(json!({"metadata": {"name": format!("s{generation}")}, "spec": spec}))
            .await;
    }
    tokio::time::sleep(std::time::Duration::from_secs(1)).await;
    for (name, device, effect) in [("other", "e", "NoExecute"), ("this", "d", "None")] {
        let spec = json!({"deviceSelector": {"device": device}, "taint": {"key": "hot", "effect": effect}});
        cluster.create::<DeviceTaintRule>(json!({"metadata": {"name": name}, "spec": spec})).await;
    }
    let wait_for_status = async |name: &str, reason: &str| {
        let reported = async |c: &Cluster| {
            let rule = c.client.all::<DeviceTaintRule>().get(name).await.unwrap();
            rule.status?.conditions?.pop().filter(|one| one.reason == reason)
        };
        cluster.wait(reason, reported).await.message
    };
    wait_for_status("other", "NotStarted").await;
    assert!(
        wait_for_status("this", "NoEffect")
            .await
            .contains("1 published device selected. 1 allocated device selected. 1 pod would be evicted")
    );
    assert!(!client::refs::is_terminating(&cluster.pods().await[0]));
    let evict = json!({"spec": {"taint": {"effect": "NoExecute"}}});
    cluster.client.all::<DeviceTaintRule>().merge("this", &evict).await.unwrap();
    assert_eq!(wait_for_status("this", "Completed").await, "1 pod evicted since starting the controller.");
    assert!(client::refs::is_terminating(&cluster.pods().await[0]));
}

#[tokio::test(start_paused = true)]
async fn a_pod_with_a_tainted_device_is_evicted_only_after_it_is_bound() {
    let cluster = with_consumers(&[]).await;
    let claims = json!([{"name": "gpu", "resourceClaimName": "c"}]);
    cluster.add::<Pod>("p", json!({"containers": [{"name": "c"}], "resourceClaims": claims})).await;
    let uid = cluster.api::<Pod>().get("p").await.unwrap().metadata.uid;
    let consumers = json!({"reservedFor": [{"resource": "pods", "name": "p", "uid": uid}]});
    cluster.merge_status::<ResourceClaim>("ns", "c", consumers).await;
    let spec = json!({"deviceSelector": {}, "taint": {"key": "hot", "effect": "NoExecute"}});
    cluster.create::<DeviceTaintRule>(json!({"metadata": {"name": "all"}, "spec": spec})).await;
    tokio::time::sleep(std::time::Duration::from_secs(10)).await;
    assert!(!client::refs::is_terminating(&cluster.pods().await[0]));
    cluster.create::<Node>(json!({"metadata": {"name": "n"}})).await;
    cluster.api::<Pod>().merge("p", &json!({"spec": {"nodeName": "n"}})).await.unwrap();
    cluster.wait("the eviction", async |c| c.messages("DeviceTaintManagerEviction").await.pop()).await;
}

#[tokio::test(start_paused = true)]
async fn removing_a_taint_reports_that_the_eviction_is_canceled() {
    let cluster = with_consumers(&["p"]).await;
    let later = client::clock::whole_seconds(client::clock::now() + jiff::SignedDuration::from_hours(1));
    let taint = json!({"key": "hot", "effect": "NoExecute", "timeAdded": later});
    let spec = json!({"deviceSelector": {}, "taint": taint});
    cluster.create::<DeviceTaintRule>(json!({"metadata": {"name": "all"}, "spec": spec})).await;
    tokio::time::sleep(std::time::Duration::from_secs(10)).await;
    cluster.client.all::<DeviceTaintRule>().delete("all").await.unwrap();
    let reported = async |c: &Cluster| c.messages("DeviceTaintManagerEviction").await.pop();
    assert_eq!(cluster.wait("the event", reported).await, "Cancelling deletion");
}

#[tokio::test(start_paused = true)]
async fn a_pending_eviction_follows_the_binding_and_the_selector() {
    let cluster = with_consumers(&[]).await;
    let claims = json!([{"name": "gpu", "resourceClaimName": "c"}]);
    cluster.add::<Pod>("p", json!({"containers": [{"name": "c"}], "resourceClaims": claims})).await;
    let uid = cluster.api::<Pod>().get("p").await.unwrap().metadata.uid;
    let consumers = json!({"reservedFor": [{"resource": "pods", "name": "p", "uid": uid}]});
    cluster.merge_status::<ResourceClaim>("ns", "c", consumers).await;
    let later = client::clock::whole_seconds(client::clock::now() + jiff::SignedDuration::from_hours(1));
    let spec =
        json!({"deviceSelector": {}, "taint": {"key": "hot", "effect": "NoExecute", "timeAdded": later}});
    cluster.create::<DeviceTaintRule>(json!({"metadata": {"name": "all"}, "spec": spec})).await;
    tokio::time::sleep(std::time::Duration::from_secs(10)).await;
    cluster.create::<Node>(json!({"metadata": {"name": "n"}})).await;
    cluster.api::<Pod>().merge("p", &json!({"spec": {"nodeName": "n"}})).await.unwrap();
    let is_pending = async |c: &Cluster| {
        let rule = c.client.all::<DeviceTaintRule>().get("all").await.unwrap();
        rule.status?.conditions?.pop().filter(|one| one.reason == "PodsPendingEviction")
    };
    cluster.wait("the condition", is_pending).await;
    let narrowed = json!({"spec": {"deviceSelector": {"device": "e"}}});
    cluster.client.all::<DeviceTaintRule>().merge("all", &narrowed).await.unwrap();
    tokio::time::sleep(std::time::Duration::from_secs(10)).await;
    assert_eq!(cluster.messages("DeviceTaintManagerEviction").await.pop().unwrap(), "Cancelling deletion");
}

/// Starts a cluster in which these pods use the allocated claim `c`.
async fn with_consumers(pods: &[&str]) -> Cluster {
    let cluster = Cluster::start().await;
    cluster.add::<ResourceClaim>("c", json!({})).await;
    allocate(&cluster, "c").await;
    for name in pods {
        pod(&cluster, name, json!({"name": "gpu", "resourceClaimName": "c"})).await;
    }
    reserved_for(&cluster, "c", pods.len()).await;
    cluster
}

#[tokio::test(start_paused = true)]
async fn a_quota_for_an_extended_resource_counts_pods_and_claims() {
    let cluster = Cluster::start().await;
    let class = json!({"metadata": {"name": "gpu"}, "spec": {"extendedResourceName": "a.test/gpu"}});
    cluster.create::<DeviceClass>(class).await;
    let container = json!({"name": "c", "resources": {"requests": {"a.test/gpu": "1"}}});
    cluster.add::<Pod>("p", json!({"containers": [container]})).await;
    let two = json!({"deviceClassName": "gpu", "allocationMode": "ExactCount", "count": 2});
    cluster
        .add::<ResourceClaim>("c", json!({"devices": {"requests": [{"name": "r", "exactly": two}]}}))
        .await;
    cluster.add::<ResourceQuota>("q", json!({"hard": {"requests.a.test/gpu": "9"}})).await;
    let usage_becomes = async |wanted: &str| {
        let is_reported = async |c: &Cluster| {
            let used = c.api::<ResourceQuota>().get("q").await.unwrap().status?.used?;
            (used.get("requests.a.test/gpu")?.0 == wanted).then_some(())
        };
        cluster.wait("the quota's usage", is_reported).await;
    };
    usage_becomes("3").await;
    // Let the controller become idle, so that only the deletion can trigger the next measurement.
    tokio::time::sleep(std::time::Duration::from_secs(10)).await;
    cluster.api::<ResourceClaim>().delete("c").await.unwrap();
    usage_becomes("1").await;
}

#[tokio::test(start_paused = true)]
async fn only_users_of_a_claim_are_evicted_and_they_count_for_every_rule() {
    let cluster = with_consumers(&["p"]).await;
    let user = cluster.api::<Pod>().get("p").await.unwrap();
    let stranger = cluster.add::<Pod>("q", json!({"nodeName": "p", "containers": []})).await;
    let consumers = [user, stranger]
        .map(|pod| json!({"resource": "pods", "name": pod.metadata.name, "uid": pod.metadata.uid}));
    cluster.merge_status::<ResourceClaim>("ns", "c", json!({"reservedFor": consumers})).await;
    let later = client::clock::whole_seconds(client::clock::now() + jiff::SignedDuration::from_hours(1));
    for (name, added) in [("later", Some(later)), ("now", None)] {
        let taint = json!({"key": "hot", "effect": "NoExecute", "timeAdded": added});
        let spec = json!({"deviceSelector": {}, "taint": taint});
        cluster.create::<DeviceTaintRule>(json!({"metadata": {"name": name}, "spec": spec})).await;
    }
    tokio::time::sleep(std::time::Duration::from_secs(20)).await;
    assert_eq!(
        cluster.pods().await.iter().map(client::refs::is_terminating).collect::<Vec<_>>(),
        [true, false]
    );
    let rule = cluster.client.all::<DeviceTaintRule>().get("later").await.unwrap();
    assert_eq!(rule.status.unwrap().conditions.unwrap()[0].reason, "Completed");
}
