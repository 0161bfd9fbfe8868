//! Tests of StatefulSet pods and claims.

use client::typed::Deletion;
use k8s_openapi::api::{
    apps::v1::{ControllerRevision, StatefulSet},
    core::v1::{PersistentVolumeClaim, Pod},
};
use serde_json::json;

use super::{Cluster, all_run, image};

#[tokio::test(start_paused = true)]
async fn a_stateful_set_rolls_its_numbered_pods_and_keeps_its_claims() {
    let cluster = Cluster::start().await.with_kubelet();
    cluster.create::<StatefulSet>(json!({
        "metadata": {"name": "db", "namespace": "ns"},
        "spec": {"replicas": 3, "serviceName": "db", "selector": {"matchLabels": {"app": "db"}},
                 "volumeClaimTemplates": [{"metadata": {"name": "data"}, "spec": {}}],
                 "template": {"metadata": {"labels": {"app": "db"}}, "spec": {"containers": [{"name": "c", "image": "one"}]}}}
    }))
    .await;
    for image_name in ["one", "two"] {
        cluster.client.merge::<StatefulSet>("ns", "db", &image(image_name)).await.unwrap();
        cluster
            .wait("all pods to have the image", async |c| {
                let status = c.client.get::<StatefulSet>("ns", "db").await.unwrap().status?;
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
    let claims = cluster.client.list::<PersistentVolumeClaim>("ns", "").await.unwrap();
    assert_eq!(
        claims.iter().map(client::refs::name).collect::<Vec<_>>(),
        ["data-db-0", "data-db-1", "data-db-2"]
    );
    assert_eq!(cluster.client.list::<ControllerRevision>("ns", "").await.unwrap().len(), 2);
}

#[tokio::test(start_paused = true)]
async fn retention_policy_deletes_claims() {
    let cluster = Cluster::start().await.with_kubelet();
    cluster.create::<StatefulSet>(json!({
        "metadata": {"name": "db", "namespace": "ns"},
        "spec": {"replicas": 3, "serviceName": "db", "selector": {"matchLabels": {"app": "db"}},
                 "persistentVolumeClaimRetentionPolicy": {"whenScaled": "Delete", "whenDeleted": "Delete"},
                 "volumeClaimTemplates": [{"metadata": {"name": "data"}, "spec": {}}],
                 "template": {"metadata": {"labels": {"app": "db"}}, "spec": {"containers": []}}}
    }))
    .await;
    for replicas in [3, 1, 2] {
        let patch = json!({"spec": {"replicas": replicas}});
        cluster.client.merge::<StatefulSet>("ns", "db", &patch).await.unwrap();
        cluster
            .wait("as many pods and claims", async |c| {
                let claims = c.client.list::<PersistentVolumeClaim>("ns", "").await.unwrap();
                let kept = claims.iter().filter(|claim| {
                    client::refs::controller_of(&claim.metadata).is_some_and(|o| o.kind == "StatefulSet")
                });
                let status = c.client.get::<StatefulSet>("ns", "db").await.unwrap().status?;
                (status.ready_replicas == Some(replicas)
                    && kept.count() == replicas as usize
                    && claims.len() == replicas as usize)
                    .then_some(())
            })
            .await;
    }
    cluster.client.delete::<StatefulSet>("ns", "db", &Deletion::default()).await.unwrap();
    cluster.all_gone::<PersistentVolumeClaim>().await;
}

#[tokio::test(start_paused = true)]
async fn a_pod_is_scaled_away_although_its_claim_is_being_deleted() {
    let cluster = Cluster::start().await;
    cluster
        .create::<StatefulSet>(json!({
            "metadata": {"name": "db", "namespace": "ns"},
            "spec": {"replicas": 1, "serviceName": "db", "selector": {"matchLabels": {"app": "db"}},
                     "volumeClaimTemplates": [{"metadata": {"name": "data"}, "spec": {}}],
                     "template": {"metadata": {"labels": {"app": "db"}}, "spec": {"containers": []}}}
        }))
        .await;
    cluster.wait("the pod", async |c| c.pods().await.pop()).await;
    cluster.merge_status::<Pod>("ns", "db-0", json!({"phase": "Pending"})).await;
    let held = json!({"metadata": {"finalizers": ["example.com/hold"]}});
    cluster.client.merge::<PersistentVolumeClaim>("ns", "data-db-0", &held).await.unwrap();
    cluster.client.delete::<PersistentVolumeClaim>("ns", "data-db-0", &Deletion::default()).await.unwrap();
    cluster.client.merge::<StatefulSet>("ns", "db", &json!({"spec": {"replicas": 0}})).await.unwrap();
    cluster.wait("the pod to go", async |c| c.pods().await.is_empty().then_some(())).await;
    assert!(cluster.client.find::<PersistentVolumeClaim>("ns", "data-db-0").await.unwrap().is_some());
}
