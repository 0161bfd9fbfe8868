//! Tests of children that have lost their owner, as after a restore from an export.

use std::time::Duration;

use client::{Object, refs, typed::DeleteParams};
use k8s_openapi::api::{
    apps::v1::{ControllerRevision, DaemonSet, StatefulSet},
    batch::v1::Job,
    core::v1::{Endpoints, Node, Pod, Service},
    discovery::v1::EndpointSlice,
};
use serde_json::{Value, json};

use super::Cluster;

fn workload() -> Value {
    json!({"metadata": {"name": "db", "namespace": "ns"}, "spec": {"selector": {"matchLabels": {"app": "db"}},
        "template": {"metadata": {"labels": {"app": "db"}}, "spec": {"containers": [{"name": "c"}]}}}})
}

/// Lets the controllers finish. The clock is paused.
async fn settle() {
    tokio::time::sleep(Duration::from_secs(20)).await;
}

/// Returns the UIDs of all objects of a kind, which must belong to `owner`.
async fn children<K: Object>(cluster: &Cluster, owner: &str) -> Vec<String> {
    let all = cluster.api::<K>().list().await.unwrap();
    assert!(
        !all.is_empty() && all.iter().all(|child| refs::is_controlled_by(child.metadata(), owner)),
        "{all:?}"
    );
    all.iter().map(|child| refs::uid(child).to_owned()).collect()
}

async fn check_recreation<K: Object>() {
    let cluster = Cluster::start().await.with_kubelet();
    cluster.create::<Node>(json!({"metadata": {"name": "node"}})).await;
    let create = async || {
        let owner: K = cluster.create(workload()).await;
        settle().await;
        let uid = refs::uid(&owner);
        (children::<Pod>(&cluster, uid).await, children::<ControllerRevision>(&cluster, uid).await)
    };
    let before = create().await;
    cluster.api::<K>().delete_with("db", &DeleteParams::orphan()).await.unwrap();
    cluster.gone::<K>("ns", "db").await;
    assert_eq!(create().await, before);
}

#[tokio::test(start_paused = true)]
async fn a_recreated_workload_keeps_its_pods_and_revisions() {
    check_recreation::<StatefulSet>().await;
    check_recreation::<DaemonSet>().await;
}

#[tokio::test(start_paused = true)]
async fn a_relabeled_replica_gets_its_identity_back() {
    const LABEL: &str = "statefulset.kubernetes.io/pod-name";
    let cluster = Cluster::start().await.with_kubelet();
    cluster.create::<StatefulSet>(workload()).await;
    let label = async |c: &Cluster| c.pods().await.pop()?.metadata.labels?.remove(LABEL);
    cluster.wait("the pod", label).await;
    cluster.api::<Pod>().merge("db-0", &json!({"metadata": {"labels": {LABEL: null}}})).await.unwrap();
    assert_eq!(cluster.wait("the label", label).await, "db-0");
}

#[tokio::test(start_paused = true)]
async fn restored_slices_are_replaced_in_any_order() {
    let cluster = Cluster::start().await;
    let restore = async |name: &str, manager: &str| {
        let labels =
            json!({"kubernetes.io/service-name": "db", "endpointslice.kubernetes.io/managed-by": manager});
        let slice = json!({"metadata": {"namespace": "ns", "name": name, "labels": labels},
            "addressType": "IPv4", "endpoints": [{"addresses": ["10.0.0.250"]}]});
        cluster.create::<EndpointSlice>(slice).await;
    };
    restore("early", "endpointslice-controller.k8s.io").await;
    restore("foreign", "example.com").await;
    let service = json!({"metadata": {"namespace": "ns", "name": "db"}, "spec": {"selector": {"app": "db"}}});
    cluster.create::<Service>(service).await;
    cluster.gone::<EndpointSlice>("ns", "early").await;
    settle().await;
    restore("late", "endpointslice-controller.k8s.io").await;
    cluster.gone::<EndpointSlice>("ns", "late").await;
    cluster.api::<EndpointSlice>().get("foreign").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn manual_endpoints_may_precede_their_service_but_not_outlive_it() {
    let (cluster, object) = (Cluster::start().await, json!({"metadata": {"namespace": "ns", "name": "db"}}));
    for _ in 0..2 {
        cluster.create::<Endpoints>(object.clone()).await;
        settle().await;
        cluster.create::<Service>(object.clone()).await;
        settle().await;
        cluster.api::<Endpoints>().get("db").await.unwrap();
        cluster.api::<Service>().delete("db").await.unwrap();
        cluster.gone::<Endpoints>("ns", "db").await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_restored_pod_keeps_the_tracking_finalizer_only_if_a_job_adopts_it() {
    let cluster = Cluster::start().await;
    let mut job = workload();
    job["spec"]["parallelism"] = 2.into();
    let restore = async |name: &str, labels: Value| {
        let metadata = json!({"namespace": "ns", "name": name, "labels": labels,
            "finalizers": ["batch.kubernetes.io/job-tracking"]});
        cluster.create::<Pod>(json!({"metadata": metadata, "spec": {"containers": []}})).await;
    };
    restore("selected", json!({"job-name": "db", "app": "db"})).await;
    cluster.create::<Job>(job).await;
    settle().await;
    restore("unselected", json!({"job-name": "db"})).await;
    restore("unlabeled", json!({})).await;
    settle().await;
    for (name, expected) in [("selected", 1), ("unselected", 0), ("unlabeled", 0)] {
        let pod = cluster.api::<Pod>().get(name).await.unwrap();
        assert_eq!(pod.metadata.finalizers.unwrap_or_default().len(), expected, "{name}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_new_leader_deletes_leftover_endpoints_of_any_age() {
    let cluster = Cluster::without_leader().await;
    let labels = json!({"endpoints.kubernetes.io/managed-by": "endpoint-controller"});
    let metadata = json!({"namespace": "ns", "name": "db", "labels": labels});
    cluster.create::<Endpoints>(json!({"metadata": metadata})).await;
    cluster.lead(crate::Options::default());
    cluster.gone::<Endpoints>("ns", "db").await;
}

#[tokio::test(start_paused = true)]
async fn restored_endpoints_wait_for_their_service() {
    let cluster = Cluster::start().await;
    settle().await;
    let labels = json!({"endpoints.kubernetes.io/managed-by": "endpoint-controller"});
    cluster
        .create::<Endpoints>(json!({"metadata": {"namespace": "ns", "name": "db", "labels": labels}}))
        .await;
    settle().await;
    cluster.api::<Endpoints>().get("db").await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_revision_with_pods_counts_toward_a_daemon_set_history_limit() {
    let (cluster, mut set) = (Cluster::start().await.with_kubelet(), workload());
    cluster.create::<Node>(json!({"metadata": {"name": "node"}})).await;
    set["spec"]["revisionHistoryLimit"] = json!(1);
    set["spec"]["updateStrategy"] = json!({"type": "OnDelete"});
    cluster.create::<DaemonSet>(set).await;
    for image in ["two", "three"] {
        settle().await;
        cluster.api::<DaemonSet>().merge("db", &super::image(image)).await.unwrap();
    }
    settle().await;
    assert_eq!(cluster.api::<ControllerRevision>().list().await.unwrap().len(), 2);
}

/// Restores a DaemonSet with template generation 3, its revisions, and a pod with the hash `a`. Returns the
/// remaining revisions if the pod is kept.
async fn restore_daemon_set(pod_generation: &str, hashes: &[&str]) -> Option<Vec<ControllerRevision>> {
    let (cluster, mut set) = (Cluster::start().await.with_kubelet(), workload());
    cluster.create::<Node>(json!({"metadata": {"name": "node"}})).await;
    let metadata = |hash: &str| json!({"namespace": "ns", "name": hash, "labels": {"app": "db", "controller-revision-hash": hash}});
    let mut pod = json!({"metadata": metadata("a"), "spec": {"nodeName": "node", "containers": []}});
    pod["metadata"]["labels"]["pod-template-generation"] = pod_generation.into();
    cluster.create::<Pod>(pod).await;
    for (number, hash) in hashes.iter().enumerate() {
        let revision = json!({"metadata": metadata(hash), "revision": number, "data": set});
        cluster.create::<ControllerRevision>(revision).await;
    }
    settle().await;
    set["metadata"]["annotations"] = json!({"deprecated.daemonset.template.generation": "3"});
    cluster.create::<DaemonSet>(set).await;
    settle().await;
    let status = cluster.api::<DaemonSet>().get("db").await.unwrap().status.unwrap();
    assert_eq!(status.updated_number_scheduled, Some(1));
    let pod = cluster.pods().await.remove(0);
    if refs::name(&pod) != "a" {
        assert_eq!(pod.metadata.labels.unwrap()["pod-template-generation"], "3");
        return None;
    }
    Some(cluster.api().list().await.unwrap())
}

#[tokio::test(start_paused = true)]
async fn a_daemon_pod_without_a_revision_is_recognized_by_its_generation() {
    assert!(restore_daemon_set("3", &[]).await.is_some());
    assert!(restore_daemon_set("2", &[]).await.is_none());
}

#[tokio::test(start_paused = true)]
async fn duplicate_daemon_set_revisions_are_merged_without_a_restart() {
    let revisions = restore_daemon_set("1", &["a", "b", "c"]).await.unwrap();
    assert_eq!(revisions.iter().map(refs::name).collect::<Vec<_>>(), ["c"]);
}
