//! Tests of the Job and CronJob controllers.

use client::typed::DeleteParams;
use k8s_openapi::api::{
    batch::v1::{CronJob, Job},
    core::v1::Pod,
};
use serde_json::json;

use super::{Cluster, cached};
use crate::pods;

#[tokio::test(start_paused = true)]
async fn a_job_counts_its_pods_and_completes() {
    let cluster = Cluster::start().await.with_kubelet();
    let spec = json!({"completions": 4, "parallelism": 2, "selector": {"matchLabels": {"job-name": "work"}},
        "template": {"metadata": {"labels": {"job-name": "work"}},
            "spec": {"containers": [], "restartPolicy": "Never"}}});
    cluster.add::<Job>("work", spec).await;
    let client = cluster.client.clone();
    let mut revisions = cluster.objects.revisions();
    let finisher = tokio::spawn(async move {
        loop {
            for pod in client.namespaced::<Pod>("ns").list().await.unwrap() {
                if pods::phase(&cached(&pod)) == "Running" {
                    let mut done = pod.clone();
                    done.status.as_mut().unwrap().phase = Some("Succeeded".to_owned());
                    let _ = client.update_status(&done).await;
                }
            }
            revisions.changed().await.unwrap();
        }
    });
    cluster
        .wait("the job to complete", async |c| {
            let status = c.api::<Job>().get_opt("work").await.unwrap()?.status?;
            let complete = status.conditions?.iter().any(|x| x.type_ == "Complete" && x.status == "True");
            (complete && status.succeeded == Some(4) && c.pods().await.len() == 4).then_some(())
        })
        .await;
    finisher.abort();
    cluster.api::<Job>().merge("work", &json!({"spec": {"ttlSecondsAfterFinished": 0}})).await.unwrap();
    cluster
        .wait("the job and its pods to expire", async |c| {
            (c.api::<Job>().get_opt("work").await.unwrap().is_none() && c.pods().await.is_empty())
                .then_some(())
        })
        .await;
}

#[tokio::test(start_paused = true)]
async fn a_job_adopts_orphans_and_releases_nonmatching_pods() {
    let cluster = Cluster::start().await.with_kubelet();
    let spec = json!({"parallelism": 1, "selector": {"matchLabels": {"job-name": "work"}},
        "template": {"metadata": {"labels": {"job-name": "work"}},
            "spec": {"containers": [], "restartPolicy": "Never"}}});
    cluster.add::<Job>("work", spec).await;
    let pod = cluster.wait("a pod", async |c| c.pods().await.pop()).await;
    let name = client::refs::name(&pod);
    let owned = async |c: &Cluster, wanted: bool| {
        let pod = c.api::<Pod>().get(name).await.unwrap();
        let held = pod.metadata.finalizers.iter().flatten().any(|f| f.ends_with("job-tracking"));
        (held == wanted && client::refs::controller_of(&pod.metadata).is_some() == wanted).then_some(())
    };
    for (patch, wanted) in
        [(json!({"ownerReferences": null, "finalizers": null}), true), (json!({"labels": null}), false)]
    {
        cluster.api::<Pod>().merge(name, &json!({"metadata": patch})).await.unwrap();
        cluster.wait("the pod to change hands", async |c| owned(c, wanted).await).await;
    }
    // Pods that outlive their Job lose the tracking finalizer.
    let orphan = DeleteParams::orphan();
    cluster.wait("a second pod", async |c| (c.pods().await.len() == 2).then_some(())).await;
    cluster.api::<Job>().delete_with("work", &orphan).await.unwrap();
    cluster
        .wait("all pods to be free", async |c| {
            let free = |p: &Pod| p.metadata.finalizers.iter().flatten().next().is_none();
            let pods = c.pods().await;
            (pods.len() == 2
                && pods
                    .iter()
                    .all(|p| free(p) && p.metadata.owner_references.iter().flatten().next().is_none()))
            .then_some(())
        })
        .await;
}

#[tokio::test(start_paused = true)]
async fn a_pod_is_released_if_its_job_was_deleted_before_startup() {
    let cluster = Cluster::start().await;
    let metadata = json!({"name": "left", "namespace": "ns", "finalizers": ["batch.kubernetes.io/job-tracking"],
        "labels": {"batch.kubernetes.io/job-name": "gone"}});
    cluster.create::<Pod>(json!({"metadata": metadata, "spec": {"containers": [{"name": "c"}]}})).await;
    let is_free = |pod: &Pod| pod.metadata.finalizers.iter().flatten().next().is_none();
    cluster.wait("the release", async |c| c.pods().await.iter().all(is_free).then_some(())).await;
}

#[tokio::test(start_paused = true)]
async fn a_cron_job_replaces_only_its_own_job_and_pods() {
    // No kubelet: it binds pods to a missing node, so pod garbage collection would delete leaked ones.
    let cluster = Cluster::start().await;
    let spec = |name: &str| {
        json!({"parallelism": 1, "selector": {"matchLabels": {"app": name}}, "template": {
            "metadata": {"labels": {"app": name}}, "spec": {"containers": [], "restartPolicy": "Never"}}})
    };
    let cron = json!({"metadata": {"name": "yearly", "namespace": "ns"}, "spec": {"schedule": "0 0 1 1 *",
        "suspend": true, "concurrencyPolicy": "Replace", "jobTemplate": {"spec": spec("new")}}});
    let owner = client::refs::controller_reference(&cluster.create::<CronJob>(cron).await);
    for (name, owners) in [("old", vec![owner]), ("other", Vec::new())] {
        let metadata = json!({"name": name, "namespace": "ns", "ownerReferences": owners});
        cluster.create::<Job>(json!({"metadata": metadata, "spec": spec(name)})).await;
    }
    let runs = async |c: &Cluster, expected: [&str; 2]| {
        let pods = c.pods().await;
        let mut apps: Vec<_> =
            pods.into_iter().filter_map(|pod| pod.metadata.labels?.remove("app")).collect();
        apps.sort();
        (apps == expected).then_some(())
    };
    cluster.wait("a pod of each job", async |c| runs(c, ["old", "other"]).await).await;

    // Schedules follow the wall clock, which the test cannot advance, so make a run overdue.
    let old = client::refs::object_reference(&cluster.api::<Job>().get("old").await.unwrap());
    let status = json!({"lastScheduleTime": "2020-01-01T00:00:00Z", "active": [old]});
    cluster.merge_status::<CronJob>("ns", "yearly", status).await;
    cluster.api::<CronJob>().merge("yearly", &json!({"spec": {"suspend": false}})).await.unwrap();
    cluster.wait("the replacement", async |c| runs(c, ["new", "other"]).await).await;
    cluster.gone::<Job>("ns", "old").await;
    let event = cluster.wait("the event", async |c| c.messages("SuccessfulDelete").await.pop()).await;
    assert_eq!(event, "Deleted job old");
}

#[tokio::test(start_paused = true)]
async fn a_job_with_an_empty_manual_selector_runs_its_template_unchanged() {
    let cluster = Cluster::start().await;
    let metadata = json!({"labels": {"a": "b"}, "finalizers": ["batch.kubernetes.io/job-tracking"]});
    let template = json!({"metadata": metadata, "spec": {"containers": [], "restartPolicy": "Never"}});
    cluster.add::<Job>("work", json!({"manualSelector": true, "selector": {}, "template": template})).await;
    let pod = cluster.wait("a pod", async |c| c.pods().await.pop()).await.metadata;
    assert_eq!(json!({"labels": pod.labels, "finalizers": pod.finalizers}), metadata);
}

#[tokio::test(start_paused = true)]
async fn a_new_schedule_does_not_make_up_for_its_past() {
    let (cluster, pause) = (Cluster::start().await, std::time::Duration::from_secs(1));
    cluster.add::<CronJob>("c", json!({"schedule": "0 0 31 2 *", "jobTemplate": {}})).await;
    cluster.merge_status::<CronJob>("ns", "c", json!({"lastScheduleTime": "2020-01-01T00:00:00Z"})).await;
    tokio::time::sleep(pause).await;
    cluster.api::<CronJob>().merge("c", &json!({"spec": {"schedule": "0 0 1 1 *"}})).await.unwrap();
    tokio::time::sleep(pause).await;
    assert!(cluster.api::<Job>().list().await.unwrap().is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_cron_job_tracks_its_due_job_although_the_cache_lacks_it() {
    let (cluster, pause) = (Cluster::only("cronjob").await, std::time::Duration::from_secs(1));
    let cron = cluster.add::<CronJob>("c", json!({"schedule": "@every 438000h", "jobTemplate": {}})).await;
    tokio::time::sleep(pause).await;
    // The controller's creation fails, and the Job appears while the watches are down.
    cluster.controllers.reject(&["create jobs"]);
    cluster.merge_status::<CronJob>("ns", "c", json!({"lastScheduleTime": "1970-01-01T00:00:00Z"})).await;
    tokio::time::sleep(pause).await;
    cluster.objects.refuse_watches(true);
    cluster.objects.break_watches();
    tokio::time::sleep(pause).await;
    let metadata = json!({"name": format!("c-{}", 438_000 * 60), "namespace": "ns",
        "ownerReferences": [client::refs::controller_reference(&cron)]});
    cluster.create::<Job>(json!({"metadata": metadata})).await;
    cluster.controllers.reject(&[]);
    let active = async |c: &Cluster| c.api::<CronJob>().get("c").await.unwrap().status?.active;
    let first = cluster.wait("an active Job", active).await;
    assert!(first[0].resource_version.is_some());
    cluster.objects.refuse_watches(false);
    cluster.merge_status::<Job>("ns", first[0].name.as_ref().unwrap(), json!({"active": 1})).await;
    tokio::time::sleep(60 * pause).await;
    assert_eq!(active(&cluster).await, Some(first));
}

#[tokio::test(start_paused = true)]
async fn finished_jobs_are_deleted_by_their_own_controller() {
    for (controller, is_deleted) in [("job", false), ("ttl-after-finished", true)] {
        let cluster = Cluster::only(controller).await;
        cluster.add::<Job>("j", json!({"ttlSecondsAfterFinished": 0, "template": {}})).await;
        let end = json!({"type": "Complete", "status": "True", "lastTransitionTime": "2020-01-01T00:00:00Z"});
        cluster.merge_status::<Job>("ns", "j", json!({"conditions": [end]})).await;
        tokio::time::sleep(std::time::Duration::from_secs(1)).await;
        let job = cluster.api::<Job>().get_opt("j").await.unwrap();
        assert_eq!(job.is_none_or(|job| client::refs::is_terminating(&job)), is_deleted);
    }
}
