//! Applies a Job plan: pods, status, finalizers and events.

use std::{borrow::Cow, sync::Arc};

use client::{Error, ObjectKey, driver::After, refs};
use futures::future::join_all;
use k8s_openapi::api::{
    batch::v1::{Job, JobSpec},
    core::v1::{EnvVar, EnvVarSource, ObjectFieldSelector, Pod as KubePod},
};
use serde_json::json;

use super::{
    Controller, indexes,
    plan::{NewPod, Plan},
    tracking::{self, is_indexed},
};
use crate::{limits, podcontrol::from_template, pods::Pod};

/// The legacy and current labels that link a pod to its Job.
const NAME_LABELS: [&str; 2] = ["job-name", "batch.kubernetes.io/job-name"];
/// The length to which the API server truncates `generateName`.
const GENERATED_PREFIX_MAX: usize = 58;

impl Controller {
    pub(super) async fn apply(&self, job: &Job, mut plan: Plan) -> Result<After, Error> {
        let key = ObjectKey::of(&job.metadata);
        let scaled = self.scale(&key, job, &plan).await;
        if let Ok(made) = scaled {
            plan.note_scaled(made);
        }
        // Write the status first: a pod's finalizer may be removed only after the pod is recorded there.
        if job.status.as_ref() != Some(&plan.status) {
            let changed = Job { status: Some(plan.status.clone()), ..job.clone() };
            let written = self.client.update_status(&changed).await?;
            self.written.note(&key, refs::revision(&written.metadata));
        }
        for (kind, reason, message) in &plan.events {
            self.recorder.event(&refs::object_reference(job), *kind, reason, message);
        }
        let released = self.release(&key, &plan.release).await;
        self.control.delete(job, &plan.stop).await?;
        released?;
        scaled?;
        Ok(After::Change)
    }

    /// Deletes surplus pods or creates missing ones. Returns the number created.
    async fn scale(&self, key: &ObjectKey, job: &Job, plan: &Plan) -> Result<usize, Error> {
        // A released pod is no longer counted, so it must be deleted even if another cannot be released.
        let (released, outcome) = self.release_each(key, &plan.surplus).await;
        self.control.delete(job, &released).await?;
        outcome?;
        let Some(spec) = &job.spec else { return Ok(0) };
        self.control.create(job, plan.create.len(), &|at| new_pod(job, spec, &plan.create[at])).await
    }

    /// Removes the tracking finalizer from the pods. Tries all of them, then returns the first error.
    async fn release(&self, key: &ObjectKey, pods: &[Arc<Pod>]) -> Result<(), Error> {
        self.release_each(key, pods).await.1
    }

    /// Like [`Self::release`], but also returns the pods that were released.
    async fn release_each(&self, key: &ObjectKey, pods: &[Arc<Pod>]) -> (Vec<Arc<Pod>>, Result<(), Error>) {
        let (mut released, mut outcome) = (Vec::new(), Ok(()));
        for some in pods.chunks(limits::CONCURRENT_WRITES) {
            let results = join_all(some.iter().map(|pod| self.release_one(key, pod))).await;
            for (pod, result) in some.iter().zip(results) {
                released.extend(result.is_ok().then(|| Arc::clone(pod)));
                outcome = outcome.and(result);
            }
        }
        (released, outcome)
    }

    async fn release_one(&self, key: &ObjectKey, pod: &Pod) -> Result<(), Error> {
        let mut pod = Cow::Borrowed(pod);
        let mut tries = 0;
        while tracking::is_tracked(&pod) {
            let finalizers = pod.metadata.finalizers.iter().flatten();
            let left: Vec<&String> = finalizers.filter(|f| *f != tracking::FINALIZER).collect();
            tries += 1;
            match self.client.merge_if_unchanged(&*pod, json!({"metadata": {"finalizers": left}})).await {
                Ok(released) => {
                    self.released.note(key, refs::revision(&released.metadata));
                    break;
                }
                Err(error) if error.is_not_found() => break,
                // Reread the pod and retry. The conflict usually means that the node has just updated the
                // pod's status.
                Err(error) if error.is_conflict() && tries < limits::CONFLICT_TRIES => {
                    let fresh = self
                        .client
                        .namespaced::<Pod>(refs::namespace(&*pod))
                        .get_opt(refs::name(&*pod))
                        .await?;
                    // A Job that has just adopted the pod needs the finalizer.
                    let is_same = |fresh: &Pod| {
                        refs::uid(fresh) == refs::uid(&*pod)
                            && refs::controller_of(&fresh.metadata) == refs::controller_of(&pod.metadata)
                    };
                    match fresh.filter(is_same) {
                        Some(fresh) => pod = Cow::Owned(fresh),
                        None => break,
                    }
                }
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    /// Removes the tracking finalizer from orphans and from the pods of a deleted Job, because no Job counts
    /// them. Adoption adds it again. `present` is the UID of the Job that has this name now, if any.
    pub(super) async fn release_abandoned(
        &self,
        key: &ObjectKey,
        present: Option<&str>,
    ) -> Result<(), Error> {
        let is_abandoned = |pod: &Pod| !present.is_some_and(|uid| refs::is_controlled_by(&pod.metadata, uid));
        let pods = self.pods.by_index(TRACKED, &key.to_string()).into_iter();
        let abandoned: Vec<Arc<Pod>> = pods.filter(|p| is_abandoned(p)).collect();
        self.release(key, &abandoned).await
    }
}

/// Index of the pods with the tracking finalizer, by Job namespace and name.
pub(super) const TRACKED: &str = "tracked";

/// Returns the Job whose tracking finalizer is on the pod.
pub(super) fn tracking_job(pod: &Pod) -> Option<ObjectKey> {
    let owner = refs::controller_of(&pod.metadata)
        .filter(|o| o.kind == "Job" && o.api_version == "batch/v1" && tracking::is_tracked(pod));
    let job = owner.map(|owner| ObjectKey::new(refs::namespace(pod), &owner.name));
    job.or_else(|| job_of_orphan(pod))
}

/// Returns the original Job of an orphaned pod that still has the tracking finalizer. A pod that has
/// lost its labels is queued under its own name.
pub(super) fn job_of_orphan(pod: &Pod) -> Option<ObjectKey> {
    let name = pod.labels().and_then(|l| NAME_LABELS.iter().find_map(|key| l.get(*key)));
    let orphan = refs::controller_of(&pod.metadata).is_none() && tracking::is_tracked(pod);
    orphan.then(|| ObjectKey::new(refs::namespace(pod), name.map_or(refs::name(pod), String::as_str)))
}

fn new_pod(job: &Job, spec: &JobSpec, new: &NewPod) -> KubePod {
    let mut pod = from_template(job, &spec.template);
    let finalizers = pod.metadata.finalizers.get_or_insert_default();
    finalizers.retain(|finalizer| finalizer != tracking::FINALIZER);
    finalizers.push(tracking::FINALIZER.to_owned());
    if let Some(index) = new.index.filter(|_| is_indexed(spec)) {
        pod.metadata.labels.get_or_insert_default().insert(indexes::INDEX.to_owned(), index.to_string());
        number(&mut pod, job, index);
    }
    if let Some((counted, ignored)) = new.failures {
        let annotations = pod.metadata.annotations.get_or_insert_default();
        annotations.insert(tracking::FAILURES.to_owned(), counted.to_string());
        if ignored > 0 {
            annotations.insert(tracking::IGNORED_FAILURES.to_owned(), ignored.to_string());
        }
    }
    pod
}

/// Sets the pod's name, annotation, hostname and environment for a completion index.
fn number(pod: &mut KubePod, job: &Job, index: i32) {
    pod.metadata.generate_name = Some(prefix(refs::name(job), index));
    pod.metadata.annotations.get_or_insert_default().insert(indexes::INDEX.to_owned(), index.to_string());
    let Some(spec) = &mut pod.spec else { return };
    spec.hostname = Some(format!("{}-{index}", refs::name(job)));
    for container in spec.containers.iter_mut().chain(spec.init_containers.iter_mut().flatten()) {
        let env = container.env.get_or_insert_default();
        if env.iter().any(|e| e.name == "JOB_COMPLETION_INDEX") {
            continue;
        }
        let field_path = format!("metadata.labels['{}']", indexes::INDEX);
        let field_ref = Some(ObjectFieldSelector { field_path, api_version: None });
        let value_from = Some(EnvVarSource { field_ref, ..EnvVarSource::default() });
        env.push(EnvVar { name: "JOB_COMPLETION_INDEX".to_owned(), value: None, value_from });
    }
}

/// Returns the `generateName` for an index. Shortens the Job name, because the server's truncation would cut
/// off the index.
fn prefix(job: &str, index: i32) -> String {
    let end = format!("-{index}-");
    let job = job.get(..GENERATED_PREFIX_MAX - end.len()).unwrap_or(job);
    format!("{job}{end}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_names_keep_the_index() {
        assert_eq!(prefix("work", 7), "work-7-");
        let long = prefix(&"w".repeat(63), 100_000);
        assert!(long.len() == 58 && long.ends_with("w-100000-"));
    }

    #[test]
    fn a_job_of_another_group_keeps_its_finalizer() {
        for (version, is_ours) in [("batch/v1", true), ("example.com/v1", false)] {
            let owner =
                json!({"apiVersion": version, "kind": "Job", "name": "j", "uid": "u", "controller": true});
            let pod = json!({"metadata": {"ownerReferences": [owner], "finalizers": [tracking::FINALIZER]}});
            assert_eq!(tracking_job(&serde_json::from_value(pod).unwrap()).is_some(), is_ours);
        }
    }
}
