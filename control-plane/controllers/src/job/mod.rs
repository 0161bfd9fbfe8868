//! The Job controller. Runs pods until enough of them have succeeded.
//!
//! Owns the Job's pods, their `batch.kubernetes.io/job-tracking` finalizer, and the Job's status. A finished
//! pod is counted exactly once: its UID is recorded in the status, then its finalizer is removed, then the
//! UID is replaced by a counter increment. After a crash, the next reconcile resumes this sequence.
//!
//! | Module | Responsibility |
//! |---|---|
//! | `plan` | Job completion, failure and status |
//! | `scale` | how many pods to run, and for which indexes |
//! | `tracking` | which pods are counted |
//! | `policy` | pod failure policy and success policy |
//! | `backoff` | how long to wait after failures |
//! | `indexes` | sets of completion indexes and their text format |
//! | `apply` | the writes and events |
//! | `expiry` | a separate controller that deletes finished Jobs after their TTL |

mod apply;
mod backoff;
pub(crate) mod expiry;
mod indexes;
mod plan;
mod policy;
mod scale;
#[cfg(test)]
mod tests;
mod tracking;

use std::collections::BTreeMap;

use async_trait::async_trait;
use client::{
    Client, Context, Error, Informer, ObjectKey, Permissions, Queue, Written, clock,
    driver::{After, Reconcile},
    events::Recorder,
    labels, refs,
};
use k8s_openapi::api::batch::v1::Job;
use parking_lot::Mutex;

use self::backoff::Failures;
use crate::{
    Options,
    catalog::READ,
    claim::{self, Claimant, affected_owners, selects},
    limits,
    pacing::enqueue_pods,
    podcontrol::PodControl,
    pods::{self, Pod},
};

struct Controller {
    client: Client,
    recorder: Recorder,
    jobs: Informer<Job>,
    pods: Informer<Pod>,
    control: PodControl,
    queue: Queue<ObjectKey>,
    /// Status updates and finalizer removals that the caches must reflect before the next reconcile.
    written: Written,
    released: Written,
    /// The UID and the recent pod failures of each Job that has any.
    failures: Mutex<BTreeMap<ObjectKey, (String, Failures)>>,
}

pub(crate) fn permissions() -> Permissions {
    Permissions::new()
        .allow(READ, "batch", &["jobs"])
        .allow(READ, "", &["pods"])
        .allow(&["create", "patch", "delete"], "", &["pods"])
        .allow(&["update"], "batch", &["jobs/status", "jobs/finalizers"])
}

pub(crate) fn start(context: &Context, _: &Options) {
    let recorder = context.recorder("job-controller");
    let control = PodControl {
        client: context.client.clone(),
        recorder: recorder.clone(),
        expectations: Default::default(),
    };
    let queue = Queue::default();
    let controller = Controller {
        client: context.client.clone(),
        recorder,
        jobs: context.informers.get(),
        pods: pods::follow(&context.informers),
        control,
        queue: queue.clone(),
        written: Written::default(),
        released: Written::default(),
        failures: Mutex::default(),
    };
    controller
        .pods
        .add_index(apply::TRACKED, |pod| apply::tracking_job(pod).iter().map(ObjectKey::to_string).collect());
    enqueue_pods(&controller.pods, &queue, {
        let jobs = controller.jobs.clone();
        move |change| {
            let selects = |job: &Job, labels: Option<&labels::Labels>| {
                selects(job.spec.as_ref().and_then(|s| s.selector.as_ref()), labels)
            };
            let mut keys = affected_owners::<Job, _, _>(&jobs, change, selects);
            keys.extend(change.new.as_ref().and_then(|pod| apply::job_of_orphan(pod)));
            keys
        }
    });
    context
        .controller_with_queue("job", queue)
        .reconciles(&controller.jobs)
        // Catches pods whose Job was deleted while no controller was running.
        .watches(&controller.pods, {
            let jobs = controller.jobs.clone();
            move |change| {
                let holder = change.new.as_deref().and_then(apply::tracking_job);
                holder.filter(|job| jobs.get(job).is_none()).into_iter().collect()
            }
        })
        .run(controller);
}

#[async_trait]
impl Reconcile for Controller {
    type Key = ObjectKey;

    fn last_change(&self, key: &ObjectKey) -> u64 {
        client::driver::last_change(self.jobs.get(key), &self.pods)
    }

    async fn reconcile(&self, key: &ObjectKey) -> Result<After, Error> {
        let Some(job) = self.jobs.get(key) else {
            self.control.expectations.forget(key);
            self.failures.lock().remove(key);
            self.release_abandoned(key, None).await?;
            self.written.forget(key);
            self.released.forget(key);
            return Ok(After::Change);
        };
        self.release_abandoned(key, Some(refs::uid(&*job))).await?;
        let seen = self.written.is_seen(key, self.jobs.revision())
            && self.released.is_seen(key, self.pods.revision())
            && self.control.expectations.satisfied(key, &self.pods);
        if !seen {
            return Ok(After::Delay(limits::EXPECTATION_RECHECK));
        }
        let selector = job.spec.as_ref().and_then(|s| s.selector.as_ref());
        let Some(selector) = selector else { return Ok(After::Change) };
        let pods = if plan::is_ours(&job) {
            let claimant =
                Claimant { finalizer: Some(tracking::FINALIZER), ..Claimant::new(&*job, selector) };
            claimant.claim(&self.client, &self.pods).await?
        } else {
            claim::owned(&self.pods, &*job)
        };
        let known = self.failures.lock().remove(key).filter(|(uid, _)| uid == refs::uid(&*job));
        let mut plan = plan::plan(&job, &pods, known.unwrap_or_default().1, clock::now());
        if !plan.failures.is_empty() {
            let failures = (refs::uid(&*job).to_owned(), std::mem::take(&mut plan.failures));
            self.failures.lock().insert(key.clone(), failures);
        }
        // The deadline also applies while writes fail.
        if let Some(delay) = plan.recheck {
            self.queue.add_after(key.clone(), delay);
        }
        self.apply(&job, plan).await
    }
}
