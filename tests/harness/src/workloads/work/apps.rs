//! Workloads that run pods: rollouts of a Deployment and a StatefulSet, and Jobs.

use serde_json::json;

use crate::workloads::{
    invariants::jobs::Completed,
    manifests::{self, DEPLOYMENT, JOB, JOB_APP, NAMESPACE, POD, SERVICES, SET, STATEFUL_SET},
    object::Object,
    worker::{Worker, not_yet},
};

pub(crate) async fn rollouts(worker: Worker) {
    let (target, mut round) = (DEPLOYMENT.target(NAMESPACE, SERVICES[1]), 0);
    while worker.should_continue().await {
        round += 1;
        let mut patch = manifests::new_template(round);
        patch["spec"]["replicas"] = (2 + worker.below(2)).into();
        worker.ensure_patched(&target, &patch).await;
        // Sometimes start the next rollout before this one completes.
        if worker.below(4) > 0 {
            worker.wait(&target, "rolled out", Object::is_rolled_out).await;
            worker.monitor().count("rollouts");
        }
    }
}

pub(crate) async fn stateful_set(worker: Worker) {
    let (target, mut round) = (SET.target(NAMESPACE, STATEFUL_SET), 0);
    while worker.should_continue().await {
        round += 1;
        let pod = POD.target(NAMESPACE, &format!("{STATEFUL_SET}-{}", worker.below(2)));
        if worker.below(3) == 0 {
            worker.ensure_patched(&target, &manifests::new_template(round)).await;
        } else if let Ok(pod) = worker.get(worker.any_server(), &pod).await {
            worker.ensure_deleted(POD, &pod, "Background").await;
            worker.wait_gone(POD, &pod).await;
        }
        worker.wait(&target, "rolled out", Object::is_rolled_out).await;
        worker.monitor().count("rounds of the StatefulSet");
    }
}

pub(crate) async fn jobs(worker: Worker) {
    let mut template = manifests::template(JOB_APP, worker.options());
    template["spec"]["restartPolicy"] = "Never".into();
    template["spec"]["containers"][0]["command"] = json!(["sh", "-c", "sleep 2"]);
    let first = worker.wait(&SET.target(NAMESPACE, STATEFUL_SET), "there", |_| true).await;
    let (mut round, mut created) = (0, first.metadata.revision);
    while worker.should_continue().await {
        round += 1;
        let (completions, begin) = (2 + worker.below(3), worker.monitor().now());
        let spec = json!({
            "completions": completions,
            "parallelism": 2,
            "completionMode": if worker.below(3) == 0 { "Indexed" } else { "NonIndexed" },
            "backoffLimit": 1000,
            "podReplacementPolicy": "Failed",
            "template": template,
        });
        let job = worker.ensure(JOB, NAMESPACE, &format!("count-{round}"), json!({"spec": spec})).await;
        let job = complete(&worker, &job).await;
        {
            let mut state = worker.monitor().state();
            let was_disturbed = state.calm.was_disturbed_since(begin);
            state.jobs.completed(Completed { job: job.clone(), created, completions, was_disturbed });
            state.count("Jobs");
        }
        // Use this Job's revision as a lower bound for the next Job's creation revision, which is unknown if
        // the create response is lost.
        created = job.metadata.revision;
        worker.ensure_deleted(JOB, &job, "Foreground").await;
        worker.wait_gone(JOB, &job).await;
    }
}

/// Waits until the Job is complete, while deleting succeeded pods. The Job must still count them.
async fn complete(worker: &Worker, job: &Object) -> Object {
    let labels = &format!("batch.kubernetes.io/controller-uid={}", job.metadata.uid);
    let attempt = || async move {
        let found = worker.find(JOB, job).await?.ok_or_else(|| not_yet(&"it is gone"))?;
        if found.condition("Complete").is_some() {
            return Ok(found);
        }
        if worker.below(3) == 0 {
            for pod in worker.select(POD, NAMESPACE, labels).await? {
                if pod.status.phase == "Succeeded" {
                    worker.delete(POD, &pod, "Background").await?;
                }
            }
        }
        Err(not_yet(&found.status))
    };
    worker.until(&format!("{job} is complete"), attempt).await
}
