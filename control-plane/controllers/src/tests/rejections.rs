//! Tests of workloads whose controller has some of its writes rejected.

use std::time::Duration;

use k8s_openapi::api::{
    apps::v1::{ControllerRevision, DaemonSet, ReplicaSet, StatefulSet},
    batch::v1::{CronJob, Job},
    core::v1::{Node, PersistentVolumeClaim, Pod},
};
use serde_json::{Value, json};

use super::{Cluster, image};

async fn pause(seconds: u64) {
    tokio::time::sleep(Duration::from_secs(seconds)).await;
}

/// Adds a selector and a template to a workload's spec.
fn workload(mut spec: Value) -> Value {
    spec["selector"] = json!({"matchLabels": {"a": "b"}});
    spec["template"] = json!({"metadata": {"labels": {"a": "b"}}, "spec": {"containers": []}});
    spec
}

impl Cluster {
    async fn active_pod_names(&self) -> Vec<String> {
        let pods = self.pods().await.into_iter().filter(|pod| !client::refs::is_terminating(pod));
        pods.filter_map(|pod| pod.metadata.name).collect()
    }

    async fn remove_pod(&self, name: &str) {
        self.api::<Pod>().delete_with(name, &client::DeleteParams::default().grace_period(0)).await.unwrap();
    }
}

#[tokio::test(start_paused = true)]
async fn one_protected_pod_does_not_block_the_adoption_or_deletion_of_others() {
    let cluster = Cluster::only("replicaset").await;
    for number in 100..250 {
        let metadata = json!({"name": format!("p{number}"), "namespace": "ns", "labels": {"a": "b"}});
        cluster.create::<Pod>(json!({"metadata": metadata, "spec": {"containers": []}})).await;
    }
    pause(1).await;
    cluster.controllers.reject(&["patch pods p100"]);
    cluster.add::<ReplicaSet>("s", workload(json!({"replicas": 150}))).await;
    pause(1).await;
    let pods = cluster.pods().await;
    assert_eq!(pods.iter().filter(|pod| pod.metadata.owner_references.is_some()).count(), 149);

    // The protected pods come first in the scale-down order, and fill a whole batch.
    let protected: Vec<_> = (100..200).map(|number| format!("delete pods p{number}")).collect();
    cluster.controllers.reject(&protected.iter().map(String::as_str).collect::<Vec<_>>());
    let cost = json!({"metadata": {"annotations": {"controller.kubernetes.io/pod-deletion-cost": "1"}}});
    for number in 200..250 {
        cluster.api::<Pod>().merge(&format!("p{number}"), &cost).await.unwrap();
    }
    pause(1).await;
    cluster.api::<ReplicaSet>().merge("s", &json!({"spec": {"replicas": 0}})).await.unwrap();
    pause(1).await;
    assert_eq!(cluster.active_pod_names().await.len(), 100);
}

#[tokio::test(start_paused = true)]
async fn pods_are_created_although_the_status_cannot_be_written() {
    let cluster = Cluster::only("statefulset").await;
    cluster.controllers.reject(&["update statefulsets/status s"]);
    cluster.add::<StatefulSet>("s", workload(json!({}))).await;
    cluster.wait("the stateful pod", async |c| c.pods().await.pop()).await;

    let cluster = Cluster::only("daemonset").await;
    cluster.controllers.reject(&["update daemonsets/status s"]);
    cluster.create::<Node>(json!({"metadata": {"name": "n"}})).await;
    cluster.add::<DaemonSet>("s", workload(json!({}))).await;
    cluster.wait("the daemon pod", async |c| c.pods().await.pop()).await;
}

#[tokio::test(start_paused = true)]
async fn a_terminating_claim_does_not_keep_other_stateful_pods_from_being_replaced() {
    let cluster = Cluster::only("statefulset").await;
    let claims = json!([{"metadata": {"name": "data", "finalizers": ["example.com/hold"]}, "spec": {}}]);
    let spec = json!({"replicas": 3, "podManagementPolicy": "Parallel", "volumeClaimTemplates": claims});
    cluster.add::<StatefulSet>("s", workload(spec)).await;
    pause(1).await;
    cluster.merge_status::<Pod>("ns", "s-1", json!({"phase": "Pending"})).await;
    cluster.api::<PersistentVolumeClaim>().delete("data-s-1").await.unwrap();
    pause(1).await;
    cluster.remove_pod("s-0").await;
    pause(1).await;
    assert_eq!(cluster.active_pod_names().await, ["s-0", "s-1", "s-2"]);
    cluster.remove_pod("s-1").await;
    cluster.remove_pod("s-2").await;
    pause(1).await;
    assert_eq!(cluster.active_pod_names().await, ["s-0", "s-2"]);
}

#[tokio::test(start_paused = true)]
async fn a_stateful_set_that_cannot_create_pods_still_limits_its_history() {
    let cluster = Cluster::only("statefulset").await;
    cluster.controllers.reject(&["create pods"]);
    cluster.add::<StatefulSet>("s", workload(json!({"revisionHistoryLimit": 0}))).await;
    for name in ["one", "two", "three"] {
        cluster.api::<StatefulSet>().merge("s", &image(name)).await.unwrap();
        pause(1).await;
    }
    assert_eq!(cluster.api::<ControllerRevision>().list().await.unwrap().len(), 2);
}

#[tokio::test(start_paused = true)]
async fn a_job_counts_a_pod_as_active_until_it_is_deleted() {
    for stop in [json!({"suspend": true}), json!({"activeDeadlineSeconds": 0})] {
        let cluster = Cluster::only("job").await;
        cluster.add::<Job>("j", workload(json!({}))).await;
        pause(1).await;
        let name = cluster.active_pod_names().await.remove(0);
        cluster.controllers.reject(&[&format!("delete pods {name}")]);
        cluster.api::<Job>().merge("j", &json!({"spec": stop})).await.unwrap();
        pause(1).await;
        let status = cluster.api::<Job>().get("j").await.unwrap().status.unwrap();
        assert_eq!((status.active, status.terminating), (Some(1), Some(0)), "{stop}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_failing_job_is_reconciled_at_its_deadline() {
    let cluster = Cluster::only("job").await;
    cluster.controllers.reject(&["create pods"]);
    cluster.add::<Job>("j", workload(json!({"activeDeadlineSeconds": 30}))).await;
    // The wall clock stands still, so the deadline is always 30 s away. The backoff has reached a minute.
    pause(145).await;
    cluster.controllers.reject(&[]);
    pause(31).await;
    assert_eq!(cluster.pods().await.len(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_cron_job_that_cannot_create_a_job_still_updates_its_active_list() {
    let cluster = Cluster::only("cronjob").await;
    cluster.controllers.reject(&["create jobs"]);
    cluster.add::<CronJob>("c", json!({"schedule": "0 0 1 1 *", "jobTemplate": {}})).await;
    pause(1).await;
    let overdue = json!({"lastScheduleTime": "2020-01-01T00:00:00Z"});
    let mut status = overdue.clone();
    status["active"] = json!([{"name": "gone", "uid": "gone"}]);
    cluster.merge_status::<CronJob>("ns", "c", status).await;
    pause(1).await;
    assert_eq!(json!(cluster.api::<CronJob>().get("c").await.unwrap().status), overdue);
}

#[tokio::test(start_paused = true)]
async fn a_daemon_set_counts_a_collision_of_revision_names() {
    let cluster = Cluster::only("daemonset").await;
    cluster.add::<DaemonSet>("s", workload(json!({}))).await;
    pause(1).await;
    let revisions = cluster.api::<ControllerRevision>();
    let name = revisions.list().await.unwrap().remove(0).metadata.name.unwrap();
    revisions.merge(&name, &json!({"data": image("other")})).await.unwrap();
    pause(1).await;
    assert_eq!(cluster.api::<DaemonSet>().get("s").await.unwrap().status.unwrap().collision_count, Some(1));
    assert_eq!(revisions.list().await.unwrap().len(), 2);
}

#[tokio::test(start_paused = true)]
async fn a_terminating_claim_does_not_block_the_other_claims_of_its_pod() {
    let cluster = Cluster::only("statefulset").await;
    let metadata = json!({"name": "a-s-0", "namespace": "ns", "finalizers": ["example.com/hold"]});
    cluster.create::<PersistentVolumeClaim>(json!({"metadata": metadata})).await;
    cluster.api::<PersistentVolumeClaim>().delete("a-s-0").await.unwrap();
    pause(1).await;
    let claims = ["a", "b"].map(|name| json!({"metadata": {"name": name}, "spec": {}}));
    cluster.add::<StatefulSet>("s", workload(json!({"volumeClaimTemplates": claims}))).await;
    pause(1).await;
    cluster.api::<PersistentVolumeClaim>().get("b-s-0").await.unwrap();
    assert!(cluster.pods().await.is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_daemon_set_starts_with_another_node_after_a_rejection() {
    let cluster = Cluster::only("daemonset").await;
    for number in 10..60 {
        cluster.create::<Node>(json!({"metadata": {"name": format!("n{number}")}})).await;
    }
    pause(1).await;
    cluster.controllers.reject(&["create pods"]);
    cluster.add::<DaemonSet>("s", workload(json!({}))).await;
    pause(1).await;
    cluster.controllers.reject(&[]);
    pause(60).await;
    let first = cluster.pods().await.into_iter().min_by_key(|pod| client::refs::revision(&pod.metadata));
    let affinity = json!(first.unwrap().spec.unwrap().affinity.unwrap()).to_string();
    assert!(!affinity.contains("n10"), "{affinity}");
}

#[tokio::test(start_paused = true)]
async fn a_suspended_job_deletes_the_pods_that_it_could_release() {
    let cluster = Cluster::only("job").await;
    cluster.add::<Job>("j", workload(json!({"parallelism": 2}))).await;
    pause(1).await;
    let name = cluster.active_pod_names().await.remove(0);
    cluster.controllers.reject(&[&format!("patch pods {name}")]);
    cluster.api::<Job>().merge("j", &json!({"spec": {"suspend": true}})).await.unwrap();
    pause(1).await;
    assert_eq!(cluster.active_pod_names().await, [name]);
}
