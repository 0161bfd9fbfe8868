//! Tests of StatefulSet pods and claims.

use std::time::Duration;

use client::DeleteParams;
use k8s_openapi::api::{
    apps::v1::{ControllerRevision, StatefulSet, StatefulSetStatus},
    core::v1::{PersistentVolumeClaim, Pod},
};
use serde_json::{Value, json};

use super::{Cluster, all_run, image};

#[tokio::test(start_paused = true)]
async fn a_stateful_set_rolls_its_numbered_pods_and_keeps_its_claims() {
    let cluster = Cluster::start().await.with_kubelet();
    cluster.add::<StatefulSet>("db", db(3, json!([{"name": "c", "image": "one"}]))).await;
    for image_name in ["one", "two"] {
        cluster.api::<StatefulSet>().merge("db", &image(image_name)).await.unwrap();
        cluster
            .wait("all pods to have the image", async |c| {
                let status = c.api::<StatefulSet>().get("db").await.unwrap().status?;
                let pods = c.pods().await;
                let names: Vec<_> = pods.iter().map(client::refs::name).collect();
                (status.current_revision == status.update_revision
                    && status.ready_replicas == Some(3)
                    && names == ["db-0", "db-1", "db-2"]
                    && all_run(&pods, image_name))
                .then_some(())
            })
            .await;
    }
    assert_eq!(cluster.pods().await[0].metadata.generate_name.as_deref(), Some("db-"));
    let claims = cluster.api::<PersistentVolumeClaim>().list().await.unwrap();
    assert_eq!(
        claims.iter().map(client::refs::name).collect::<Vec<_>>(),
        ["data-db-0", "data-db-1", "data-db-2"]
    );
    assert_eq!(cluster.api::<ControllerRevision>().list().await.unwrap().len(), 2);
}

#[tokio::test(start_paused = true)]
async fn retention_policy_deletes_claims() {
    let cluster = Cluster::start().await.with_kubelet();
    let mut spec = db(3, json!([]));
    spec["persistentVolumeClaimRetentionPolicy"] = json!({"whenScaled": "Delete", "whenDeleted": "Delete"});
    cluster.add::<StatefulSet>("db", spec).await;
    for replicas in [3, 1, 2] {
        let patch = json!({"spec": {"replicas": replicas}});
        cluster.api::<StatefulSet>().merge("db", &patch).await.unwrap();
        cluster
            .wait("as many pods and claims", async |c| {
                let claims = c.api::<PersistentVolumeClaim>().list().await.unwrap();
                let kept = claims.iter().filter(|claim| {
                    client::refs::controller_of(&claim.metadata).is_some_and(|o| o.kind == "StatefulSet")
                });
                let status = c.api::<StatefulSet>().get("db").await.unwrap().status?;
                (status.ready_replicas == Some(replicas)
                    && kept.count() == replicas as usize
                    && claims.len() == replicas as usize)
                    .then_some(())
            })
            .await;
    }
    cluster.api::<StatefulSet>().delete("db").await.unwrap();
    cluster.all_gone::<PersistentVolumeClaim>().await;
}

#[tokio::test(start_paused = true)]
async fn a_pod_is_scaled_away_although_its_claim_is_being_deleted() {
    let cluster = Cluster::start().await;
    cluster.add::<StatefulSet>("db", db(1, json!([]))).await;
    cluster.wait("the pod", async |c| c.pods().await.pop()).await;
    cluster.merge_status::<Pod>("ns", "db-0", json!({"phase": "Pending"})).await;
    let held = json!({"metadata": {"finalizers": ["example.com/hold"]}});
    cluster.api::<PersistentVolumeClaim>().merge("data-db-0", &held).await.unwrap();
    cluster.api::<PersistentVolumeClaim>().delete("data-db-0").await.unwrap();
    cluster.api::<StatefulSet>().merge("db", &json!({"spec": {"replicas": 0}})).await.unwrap();
    cluster.wait("the pod to go", async |c| c.pods().await.is_empty().then_some(())).await;
    assert!(cluster.api::<PersistentVolumeClaim>().get_opt("data-db-0").await.unwrap().is_some());
}

#[tokio::test(start_paused = true)]
async fn a_pending_pod_that_is_wanted_again_no_longer_owns_its_claim() {
    let cluster = Cluster::start().await;
    let mut spec = db(1, json!([]));
    spec["persistentVolumeClaimRetentionPolicy"] = json!({"whenScaled": "Delete", "whenDeleted": "Retain"});
    cluster.add::<StatefulSet>("db", spec).await;
    let pod = cluster.wait("the pod", async |c| c.pods().await.pop()).await;
    let condemned = json!({"metadata": {"ownerReferences": [client::refs::controller_reference(&pod)]}});
    cluster.api::<PersistentVolumeClaim>().merge("data-db-0", &condemned).await.unwrap();
    cluster.db_after_a_second().await;
    cluster.api::<StatefulSet>().merge("db", &json!({"spec": {"minReadySeconds": 1}})).await.unwrap();
    cluster.db_after_a_second().await;
    let claim = cluster.api::<PersistentVolumeClaim>().get("data-db-0").await.unwrap();
    assert!(client::refs::controller_of(&claim.metadata).is_none());
}

#[tokio::test(start_paused = true)]
async fn claims_come_first_among_the_volumes_and_a_restored_label_is_reported() {
    let cluster = Cluster::start().await;
    let mut spec = db(1, json!([]));
    spec["template"]["spec"]["volumes"] = json!([{"name": "cache", "emptyDir": {}}]);
    cluster.add::<StatefulSet>("db", spec).await;
    let pod = cluster.wait("the pod", async |c| c.pods().await.pop()).await;
    assert_eq!(pod.spec.unwrap().volumes.unwrap()[0].name, "data");
    let unlabel = json!({"metadata": {"labels": {"statefulset.kubernetes.io/pod-name": null}}});
    cluster.api::<Pod>().merge("db-0", &unlabel).await.unwrap();
    cluster.wait("the event", async |c| c.messages("SuccessfulUpdate").await.pop()).await;
}

impl Cluster {
    async fn create_db(&self) {
        self.create::<StatefulSet>(json!({
            "metadata": {"name": "db", "namespace": "ns", "finalizers": ["example.com/hold"]},
            "spec": {"selector": {"matchLabels": {"app": "db"}}, "updateStrategy": {"type": "OnDelete"},
                     "volumeClaimTemplates": [{"metadata": {"name": "my-data"}, "spec": {}}],
                     "template": {"metadata": {"labels": {"app": "db"}}, "spec": {"containers": []}}}
        }))
        .await;
    }

    async fn db_after_a_second(&self) -> StatefulSetStatus {
        tokio::time::sleep(Duration::from_secs(1)).await;
        self.api::<StatefulSet>().get("db").await.unwrap().status.unwrap()
    }
}

#[tokio::test(start_paused = true)]
async fn a_pod_or_claim_is_created_as_soon_as_its_name_is_free() {
    let (cluster, deletion) = (Cluster::start().await, DeleteParams::default().grace_period(0));
    cluster.add::<Pod>("db-0", json!({"containers": []})).await;
    cluster.create_db().await;
    tokio::time::sleep(Duration::from_secs(100)).await;
    cluster.api::<Pod>().delete_with("db-0", &deletion).await.unwrap();
    assert_eq!(cluster.db_after_a_second().await.replicas, 1);
    tokio::time::sleep(Duration::from_secs(100)).await;
    cluster.merge_status::<Pod>("ns", "db-0", json!({"phase": "Pending"})).await;
    cluster.db_after_a_second().await;
    cluster.api::<PersistentVolumeClaim>().delete_with("my-data-db-0", &deletion).await.unwrap();
    cluster.db_after_a_second().await;
    let claim = cluster.api::<PersistentVolumeClaim>().get("my-data-db-0").await.unwrap();
    assert!(!client::refs::is_terminating(&claim));
}

#[tokio::test(start_paused = true)]
async fn the_status_follows_deleted_revisions_and_pods_to_the_end() {
    let (cluster, deletion) = (Cluster::start().await, DeleteParams::default().grace_period(0));
    cluster.create_db().await;
    let first = cluster.db_after_a_second().await.current_revision.unwrap();
    cluster.api::<StatefulSet>().merge("db", &image("two")).await.unwrap();
    assert_eq!(cluster.db_after_a_second().await.current_revision.unwrap(), first);
    cluster.api::<ControllerRevision>().delete_with(&first, &deletion).await.unwrap();
    let status = cluster.db_after_a_second().await;
    assert_eq!(status.current_revision, status.update_revision);

    cluster.api::<StatefulSet>().delete_with("db", &deletion).await.unwrap();
    cluster.db_after_a_second().await;
    cluster.api::<Pod>().delete_with("db-0", &deletion).await.unwrap();
    assert_eq!(cluster.db_after_a_second().await.replicas, 0);
}

#[tokio::test(start_paused = true)]
async fn an_update_waits_while_a_pod_cannot_be_created() {
    let cluster = Cluster::start().await.with_kubelet();
    let mut set = super::web(2);
    set["spec"]
        .as_object_mut()
        .unwrap()
        .retain(|key, _| ["replicas", "selector", "template"].contains(&key.as_str()));
    set["spec"]["podManagementPolicy"] = json!("Parallel");
    cluster.create::<StatefulSet>(set).await;
    tokio::time::sleep(Duration::from_secs(10)).await;
    let relabel = json!({"metadata": {"labels": {"app": "other"}}});
    cluster.api::<Pod>().merge("web-0", &relabel).await.unwrap();
    tokio::time::sleep(Duration::from_secs(10)).await;
    cluster.api::<StatefulSet>().merge("web", &image("two")).await.unwrap();
    tokio::time::sleep(Duration::from_secs(10)).await;
    assert_eq!(cluster.pods().await.len(), 2);
}

#[tokio::test(start_paused = true)]
async fn a_new_default_keeps_the_revision_and_a_name_collision_is_counted() {
    let cluster = Cluster::only("statefulset").await;
    cluster.create_db().await;
    let first = cluster.db_after_a_second().await.update_revision.unwrap();
    let defaulted = json!({"spec": {"template": {"spec": {"dnsPolicy": "ClusterFirst"}}}});
    cluster.api::<StatefulSet>().merge("db", &defaulted).await.unwrap();
    assert_eq!(cluster.db_after_a_second().await.update_revision.unwrap(), first);

    cluster.api::<StatefulSet>().merge("db", &image("two")).await.unwrap();
    let second = cluster.db_after_a_second().await.update_revision.unwrap();
    cluster.api::<ControllerRevision>().merge(&second, &json!({"data": image("other")})).await.unwrap();
    assert_eq!(cluster.db_after_a_second().await.collision_count, Some(1));
}

#[tokio::test(start_paused = true)]
async fn a_stale_claim_delays_only_its_own_pod_in_a_parallel_set() {
    let cluster = Cluster::only("statefulset").await;
    let owner = json!({"apiVersion": "v1", "kind": "Pod", "name": "db-0", "uid": "earlier"});
    let metadata = json!({"name": "data-db-0", "namespace": "ns", "ownerReferences": [owner]});
    cluster.create::<PersistentVolumeClaim>(json!({"metadata": metadata})).await;
    let mut spec = db(2, json!([]));
    spec["podManagementPolicy"] = json!("Parallel");
    spec["persistentVolumeClaimRetentionPolicy"] = json!({"whenScaled": "Delete"});
    cluster.add::<StatefulSet>("db", spec).await;
    cluster.db_after_a_second().await;
    assert_eq!(cluster.pods().await.iter().map(client::refs::name).collect::<Vec<_>>(), ["db-1"]);
}

fn db(replicas: i32, containers: Value) -> Value {
    json!({"replicas": replicas, "serviceName": "db", "selector": {"matchLabels": {"app": "db"}},
        "volumeClaimTemplates": [{"metadata": {"name": "data"}, "spec": {}}],
        "template": {"metadata": {"labels": {"app": "db"}}, "spec": {"containers": containers}}})
}

#[tokio::test(start_paused = true)]
async fn the_newest_revision_does_not_share_its_number() {
    let cluster = Cluster::only("statefulset").await;
    cluster.create_db().await;
    let first = cluster.db_after_a_second().await.update_revision.unwrap();
    cluster.api::<StatefulSet>().merge("db", &image("two")).await.unwrap();
    let second = cluster.db_after_a_second().await.update_revision.unwrap();
    cluster.api::<ControllerRevision>().merge(&first, &json!({"revision": 2})).await.unwrap();
    cluster.db_after_a_second().await;
    assert_eq!(cluster.api::<ControllerRevision>().get(&second).await.unwrap().revision, Some(3));
}

#[tokio::test(start_paused = true)]
async fn a_change_of_the_pod_template_hash_label_creates_a_revision() {
    let cluster = Cluster::only("statefulset").await;
    cluster.create_db().await;
    let first = cluster.db_after_a_second().await.update_revision;
    let labeled = json!({"spec": {"template": {"metadata": {"labels": {"pod-template-hash": "x"}}}}});
    cluster.api::<StatefulSet>().merge("db", &labeled).await.unwrap();
    assert_ne!(cluster.db_after_a_second().await.update_revision, first);
}

#[tokio::test(start_paused = true)]
async fn a_lagging_cache_does_not_give_a_new_pod_the_claim_of_a_removed_one() {
    let cluster = Cluster::only("statefulset").await;
    let mut spec = db(1, json!([]));
    spec["persistentVolumeClaimRetentionPolicy"] = json!({"whenScaled": "Delete"});
    cluster.add::<StatefulSet>("db", spec).await;
    cluster.db_after_a_second().await;
    // All caches must list again, and only that of the claims cannot.
    cluster.objects.fail_conversion(&client::typed::resource_of::<PersistentVolumeClaim>(), true);
    cluster.objects.refuse_watches(true);
    cluster.objects.break_watches();
    cluster.db_after_a_second().await;
    cluster.api::<StatefulSet>().merge("db", &json!({"spec": {"replicas": 0}})).await.unwrap();
    cluster.objects.compact();
    cluster.objects.refuse_watches(false);
    tokio::time::sleep(std::time::Duration::from_secs(60)).await;
    assert!(cluster.pods().await.is_empty());
    cluster.api::<StatefulSet>().merge("db", &json!({"spec": {"replicas": 1}})).await.unwrap();
    cluster.db_after_a_second().await;
    assert!(cluster.pods().await.is_empty());
}
