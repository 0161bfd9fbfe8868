//! Tests of Deployments, ReplicaSets and ReplicationControllers.

use k8s_openapi::api::{
    apps::v1::{Deployment, ReplicaSet},
    core::v1::{Pod, ReplicationController},
    policy::v1::PodDisruptionBudget,
};
use serde_json::{Value, json};

use super::{Cluster, all_run, cached, image, web};
use crate::pods;

#[tokio::test(start_paused = true)]
async fn a_deployment_creates_ready_pods_and_reports_status() {
    let cluster = Cluster::start().await.with_kubelet();
    cluster.create::<Deployment>(web(3)).await;
    let deployment = cluster.rolled_out(3, "one").await;
    assert_eq!(deployment.status.as_ref().unwrap().terminating_replicas, Some(0));
    let conditions = deployment.status.unwrap().conditions.unwrap();
    let shown: Vec<_> = conditions
        .iter()
        .map(|c| (c.type_.as_deref().unwrap(), c.status.as_deref().unwrap(), c.reason.as_deref().unwrap()))
        .collect();
    assert!(shown.contains(&("Available", "True", "MinimumReplicasAvailable")), "{shown:?}");
    let progressed = cluster
        .wait("progress", async |c| {
            let conditions = c.deployment().await.status?.conditions?;
            conditions.into_iter().find(|c| c.reason.as_deref() == Some("NewReplicaSetAvailable"))
        })
        .await;
    let sets = cluster.api::<ReplicaSet>().list().await.unwrap();
    let name = sets[0].metadata.name.clone().unwrap();
    assert_eq!(progressed.message.unwrap(), format!("ReplicaSet {name:?} has successfully progressed."));
    let annotations = sets[0].metadata.annotations.clone().unwrap();
    assert_eq!(annotations["deployment.kubernetes.io/revision"], "1");
    assert_eq!(
        (annotations["note"].as_str(), annotations["deployment.kubernetes.io/max-replicas"].as_str()),
        ("x", "4")
    );
    cluster.wait("the event", async |c| c.messages("ScalingReplicaSet").await.pop()).await;
    assert_eq!(
        cluster.messages("ScalingReplicaSet").await,
        [format!("Scaled up replica set {name} from 0 to 3")]
    );
}

#[tokio::test(start_paused = true)]
async fn a_placed_deployment_runs_its_share_and_leaves_the_status_to_the_hub() {
    let cluster = Cluster::with_web(6).await;
    cluster.patch(json!({"metadata": {"annotations": {client::placement::LOCAL_REPLICAS: "2"}}})).await;
    cluster.patch(image("two")).await;
    let share =
        async |c: &Cluster| Some(c.pods().await).filter(|pods| pods.len() == 2 && all_run(pods, "two"));
    cluster.wait("the share", share).await;
    assert_eq!(cluster.deployment().await.status.unwrap().replicas, Some(6));
    cluster.patch(json!({"metadata": {"annotations": {client::placement::LOCAL_REPLICAS: null}}})).await;
    cluster.rolled_out(6, "two").await;
}

#[tokio::test(start_paused = true)]
async fn a_disruption_budget_counts_only_the_share_of_a_placed_deployment() {
    for mut budget in
        [json!({"maxUnavailable": 1}), json!({"minAvailable": 5}), json!({"minAvailable": "80%"})]
    {
        let cluster = Cluster::with_web(6).await;
        budget["selector"] = json!({});
        cluster.add::<PodDisruptionBudget>("budget", budget).await;
        cluster.patch(json!({"metadata": {"annotations": {client::placement::LOCAL_REPLICAS: "2"}}})).await;
        let allows_one = async |c: &Cluster| {
            let status = c.api::<PodDisruptionBudget>().get("budget").await.unwrap().status?;
            (status.current_healthy == Some(2) && status.desired_healthy == Some(1)).then_some(())
        };
        cluster.wait("one of the two pods to be spared", allows_one).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_disruption_budget_keeps_protecting_the_pods_beside_a_placed_deployment() {
    for min_available in [json!(8), json!("80%")] {
        let cluster = Cluster::with_web(6).await;
        let template = json!({"metadata": {"labels": {"app": "db"}}, "spec": {"containers": [{"name": "c", "image": "one"}]}});
        let db = json!({"replicas": 3, "selector": {"matchLabels": {"app": "db"}}, "template": template});
        cluster.add::<ReplicaSet>("db", db).await;
        cluster
            .add::<PodDisruptionBudget>("budget", json!({"minAvailable": min_available, "selector": {}}))
            .await;
        cluster.patch(json!({"metadata": {"annotations": {client::placement::LOCAL_REPLICAS: "2"}}})).await;
        let allows_one = async |c: &Cluster| {
            let status = c.api::<PodDisruptionBudget>().get("budget").await.unwrap().status?;
            (status.current_healthy == Some(5) && status.desired_healthy == Some(4)).then_some(())
        };
        cluster.wait("one of the five pods to be spared", allows_one).await;
    }
}

#[tokio::test(start_paused = true)]
async fn an_update_rolls_within_its_bounds_and_can_be_undone() {
    let cluster = Cluster::with_web(4).await;
    let watcher = cluster.watch_pods(|pods| {
        let active = pods.iter().filter(|p| pods::is_active(&cached(p)));
        let ready = active.clone().filter(|p| pods::is_ready(&cached(p))).count();
        active.count() > 5 || ready < 3
    });
    cluster.patch(image("two")).await;
    cluster.rolled_out(4, "two").await;
    assert!(!watcher.is_finished(), "more than 5 pods or fewer than 3 ready ones");
    watcher.abort();
    let revision = |d: &Deployment| {
        d.metadata.annotations.as_ref().unwrap()["deployment.kubernetes.io/revision"].clone()
    };
    assert_eq!(revision(&cluster.deployment().await), "2");

    cluster.patch(image("one")).await;
    cluster.rolled_out(4, "one").await;
    assert_eq!(revision(&cluster.deployment().await), "3");
    let sets = cluster.api::<ReplicaSet>().list().await.unwrap();
    let mut revisions: Vec<String> = sets
        .iter()
        .map(|s| s.metadata.annotations.as_ref().unwrap()["deployment.kubernetes.io/revision"].clone())
        .collect();
    revisions.sort();
    assert_eq!(revisions, ["2", "3"]);
}

#[tokio::test(start_paused = true)]
async fn a_recreate_update_terminates_old_pods_first() {
    let cluster = Cluster::start().await.with_kubelet();
    let mut recreate = web(2);
    recreate["spec"]["strategy"] = json!({"type": "Recreate"});
    cluster.create::<Deployment>(recreate).await;
    cluster.rolled_out(2, "one").await;
    let mixed = cluster.watch_pods(|pods| {
        let images = pods.iter().map(|p| p.spec.as_ref().unwrap().containers[0].image.clone());
        images.collect::<std::collections::BTreeSet<_>>().len() > 1
    });
    cluster.patch(image("two")).await;
    cluster.rolled_out(2, "two").await;
    assert!(!mixed.is_finished(), "pods of both revisions at once");
}

#[tokio::test(start_paused = true)]
async fn scale_pause_and_resume() {
    let cluster = Cluster::with_web(1).await;
    cluster.patch(json!({"spec": {"replicas": 5}})).await;
    cluster.rolled_out(5, "one").await;
    let mut paused = image("two");
    paused["spec"]["paused"] = json!(true);
    paused["spec"]["replicas"] = json!(2);
    cluster.patch(paused).await;
    cluster
        .wait("the paused deployment to shrink", async |c| {
            let pods = c.pods().await;
            (pods.len() == 2 && all_run(&pods, "one")).then_some(())
        })
        .await;
    cluster.patch(json!({"spec": {"paused": false}})).await;
    cluster.rolled_out(2, "two").await;
}

#[tokio::test(start_paused = true)]
async fn old_revisions_beyond_the_limit_are_removed() {
    let cluster = Cluster::start().await.with_kubelet();
    let mut spec = web(1);
    spec["spec"]["revisionHistoryLimit"] = json!(1);
    cluster.create::<Deployment>(spec).await;
    cluster.rolled_out(1, "one").await;
    for name in ["two", "three", "four"] {
        cluster.patch(image(name)).await;
        cluster.rolled_out(1, name).await;
    }
    cluster
        .wait("two replica sets", async |c| {
            (c.api::<ReplicaSet>().list().await.unwrap().len() == 2).then_some(())
        })
        .await;
}

#[tokio::test(start_paused = true)]
async fn a_deleted_pod_is_replaced_and_a_relabeled_one_released() {
    let cluster = Cluster::with_web(2).await;
    let first = cluster.pods().await[0].metadata.name.clone().unwrap();
    cluster.api::<Pod>().delete(&first).await.unwrap();
    cluster
        .wait("a new pod", async |c| {
            let pods = c.pods().await;
            (pods.len() == 2
                && pods
                    .iter()
                    .all(|p| p.metadata.name.as_ref() != Some(&first) && pods::is_ready(&cached(p))))
            .then_some(())
        })
        .await;
    let second = cluster.pods().await[0].metadata.name.clone().unwrap();
    cluster.api::<Pod>().merge(&second, &json!({"metadata": {"labels": {"app": "debug"}}})).await.unwrap();
    cluster
        .wait("the pod to be released and replaced", async |c| {
            let pods = c.pods().await;
            let freed = pods.iter().find(|p| p.metadata.name.as_ref() == Some(&second))?;
            (pods.len() == 3 && client::refs::controller_of(&freed.metadata).is_none()).then_some(())
        })
        .await;
}

#[tokio::test(start_paused = true)]
async fn a_failed_create_is_reported_and_retried() {
    let cluster = Cluster::start().await;
    cluster.add::<ReplicaSet>("set", replicated(3, json!({"matchLabels": {"a": "b"}}))).await;
    cluster.objects.fail_writes(6, api::Status::failure(api::Reason::Forbidden, "exceeded quota"));
    cluster.wait("three pods", async |c| (c.pods().await.len() == 3).then_some(())).await;
    let status = cluster
        .wait("a clean status", async |c| {
            let status = c.api::<ReplicaSet>().get("set").await.unwrap().status?;
            (status.replicas == 3 && status.conditions.is_none()).then_some(status)
        })
        .await;
    assert_eq!(status.fully_labeled_replicas, Some(3));
}

#[tokio::test(start_paused = true)]
async fn a_disruption_budget_uses_the_scale_of_a_replication_controller() {
    let cluster = Cluster::start().await.with_kubelet();
    cluster.add::<ReplicationController>("rc", replicated(3, json!({"a": "b"}))).await;
    let budget = json!({"maxUnavailable": 1, "selector": {"matchLabels": {"a": "b"}}});
    cluster.add::<PodDisruptionBudget>("budget", budget).await;
    cluster
        .wait("one disruption to be allowed", async |c| {
            let status = c.api::<PodDisruptionBudget>().get("budget").await.unwrap().status?;
            (status.expected_pods == Some(3) && status.disruptions_allowed == Some(1)).then_some(())
        })
        .await;
}

#[tokio::test(start_paused = true)]
async fn a_replication_controller_adopts_scales_and_reports_its_pods() {
    let cluster = Cluster::start().await.with_kubelet();
    cluster
        .create::<Pod>(json!({
            "metadata": {"name": "first", "namespace": "ns", "labels": {"a": "b"}}, "spec": {"containers": []}
        }))
        .await;
    cluster.add::<ReplicationController>("rc", replicated(2, json!({"a": "b"}))).await;
    for replicas in [2, 3, 1] {
        let patch = json!({"spec": {"replicas": replicas}});
        cluster.api::<ReplicationController>().merge("rc", &patch).await.unwrap();
        cluster
            .wait("the status to follow", async |c| {
                let status = c.api::<ReplicationController>().get("rc").await.unwrap().status?;
                let pods = c.pods().await;
                let owned = pods.iter().all(|p| {
                    client::refs::controller_of(&p.metadata)
                        .is_some_and(|o| o.kind == "ReplicationController")
                });
                (status.replicas == replicas
                    && status.available_replicas == Some(replicas)
                    && pods.len() == replicas as usize
                    && owned)
                    .then_some(())
            })
            .await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_disruption_budget_reports_a_pod_whose_controller_was_replaced() {
    let cluster = Cluster::with_web(2).await;
    let mut owners = json!(cluster.pods().await[0].metadata.owner_references);
    owners[0]["uid"] = json!("earlier");
    let metadata =
        json!({"name": "old", "namespace": "ns", "ownerReferences": owners, "finalizers": ["a/b"]});
    cluster.create::<Pod>(json!({"metadata": metadata, "spec": {"containers": []}})).await;
    cluster.add::<PodDisruptionBudget>("b", json!({"maxUnavailable": 1, "selector": {}})).await;
    let failed = async |c: &Cluster| {
        let status = c.api::<PodDisruptionBudget>().get("b").await.unwrap().status?;
        (status.conditions?[0].reason == "SyncFailed").then_some(status.disruptions_allowed)
    };
    assert_eq!(cluster.wait("the condition", failed).await, Some(0));
}

#[tokio::test(start_paused = true)]
async fn a_disruption_budget_follows_a_legacy_owner_reference() {
    let cluster = Cluster::only("disruption").await;
    let set = cluster.add::<ReplicaSet>("s", replicated(3, json!({}))).await;
    let mut owner = client::refs::controller_reference(&set);
    owner.api_version = "extensions/v1beta1".to_owned();
    let metadata = json!({"name": "old", "namespace": "ns", "ownerReferences": [owner]});
    cluster.create::<Pod>(json!({"metadata": metadata, "spec": {"containers": []}})).await;
    cluster.add::<PodDisruptionBudget>("b", json!({"maxUnavailable": 1, "selector": {}})).await;
    let counted = async |c: &Cluster| {
        let status = c.api::<PodDisruptionBudget>().get("b").await.unwrap().status?;
        status.expected_pods.filter(|pods| *pods == 3)
    };
    cluster.wait("the count", counted).await;
}

#[tokio::test(start_paused = true)]
async fn a_disruption_that_never_happened_is_withdrawn() {
    let cluster = Cluster::start().await;
    cluster.add::<Pod>("a", json!({"containers": []})).await;
    let condition = json!({"type": "DisruptionTarget", "status": "True", "reason": "PreemptionByScheduler",
        "lastTransitionTime": "2020-01-01T00:00:00Z"});
    cluster.merge_status::<Pod>("ns", "a", json!({"conditions": [condition]})).await;
    let reset = async |c: &Cluster| {
        c.pods().await.pop()?.status?.conditions?.into_iter().find(|condition| condition.status == "False")
    };
    assert_eq!(cluster.wait("the reset", reset).await.reason, None);
}

#[tokio::test(start_paused = true)]
async fn events_explain_why_a_disruption_budget_blocks_evictions() {
    let cluster = Cluster::start().await;
    let recorded = async |reason: &str| cluster.wait(reason, async |c| c.messages(reason).await.pop()).await;
    for name in ["a", "b"] {
        cluster.add::<PodDisruptionBudget>(name, json!({"maxUnavailable": 1, "selector": {}})).await;
    }
    recorded("NoPods").await;
    cluster.add::<Pod>("bare", json!({"containers": []})).await;
    recorded("UnmanagedPods").await;
    recorded("MultiplePodDisruptionBudgets").await;
    let evicted = json!({"disruptedPods": {"bare": "2020-01-01T00:00:00Z"}});
    cluster.merge_status::<PodDisruptionBudget>("ns", "a", evicted).await;
    recorded("NotDeleted").await;

    cluster.add::<ReplicationController>("rc", replicated(0, json!({"a": "b"}))).await;
    let owner = json!({"apiVersion": "v1", "kind": "ReplicationController", "name": "rc", "uid": "earlier",
        "controller": true});
    let patch = json!({"metadata": {"ownerReferences": [owner], "finalizers": ["a/b"]}});
    cluster.api::<Pod>().merge("bare", &patch).await.unwrap();
    recorded("CalculateExpectedPodCountFailed").await;
}

#[tokio::test(start_paused = true)]
async fn an_annotation_rolls_a_deployment_back() {
    let cluster = Cluster::with_web(1).await;
    cluster.patch(image("two")).await;
    cluster.rolled_out(1, "two").await;
    for (revision, reason) in [("7", "RevisionNotFound"), ("2", "TemplateUnchanged"), ("0", "")] {
        cluster
            .patch(json!({"metadata": {"annotations": {"deprecated.deployment.rollback.to": revision}}}))
            .await;
        let reason = format!("DeploymentRollback{reason}");
        cluster.wait(&reason, async |c| c.messages(&reason).await.pop()).await;
    }
    cluster.rolled_out(1, "one").await;
}

fn replicated(replicas: i32, selector: Value) -> Value {
    let template = json!({"metadata": {"labels": {"a": "b"}}, "spec": {"containers": []}});
    json!({"replicas": replicas, "selector": selector, "template": template})
}
