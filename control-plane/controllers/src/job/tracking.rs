//! Counts every finished pod exactly once. Performs no I/O.
//!
//! A pod keeps a finalizer until its UID (or its index, for Indexed Jobs) is recorded in the status. After
//! the finalizer is removed, the UID is replaced by a counter increment.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use client::refs;
use k8s_openapi::api::batch::v1::{Job, JobSpec, JobStatus};

use super::{
    backoff,
    indexes::{self, Indexes},
    policy::{self, Failure},
};
use crate::{
    limits,
    pods::{self, Pod, number},
};

/// The finalizer that blocks a pod's deletion until it is counted.
pub(super) const FINALIZER: &str = "batch.kubernetes.io/job-tracking";
/// Pod annotations that hold the numbers of counted and ignored failures of earlier pods with the same
/// completion index.
pub(super) const FAILURES: &str = "batch.kubernetes.io/job-index-failure-count";
pub(super) const IGNORED_FAILURES: &str = "batch.kubernetes.io/job-index-ignored-failure-count";

pub(super) fn is_tracked(pod: &Pod) -> bool {
    pod.metadata.finalizers.iter().flatten().any(|f| f == FINALIZER)
}

pub(super) fn is_indexed(spec: &JobSpec) -> bool {
    spec.completion_mode.as_deref() == Some("Indexed")
}

/// Returns whether a terminating pod is replaced only after it has fully terminated.
pub(super) fn replaces_late(spec: &JobSpec) -> bool {
    spec.pod_replacement_policy.as_deref() == Some("Failed") || spec.pod_failure_policy.is_some()
}

/// Returns whether the pod counts as failed. A terminating pod counts as failed because it may never report a
/// final phase. The exception is a Job that waits for pods to terminate fully before replacing them.
pub(super) fn has_failed(spec: &JobSpec, pod: &Pod) -> bool {
    match pods::phase(pod) {
        "Failed" => true,
        "Succeeded" => false,
        _ => refs::is_terminating(pod) && !replaces_late(spec),
    }
}

/// Parses a failure count annotation, defaulting to 0.
pub(super) fn failures(pod: &Pod, annotation: &str) -> i32 {
    let text = pod.annotation(annotation);
    text.and_then(|t| t.parse().ok()).filter(|n| *n >= 0).unwrap_or(0)
}

/// The state of a Job and its pods at the start of a reconcile.
pub(super) struct JobSnapshot<'a> {
    pub(super) spec: &'a JobSpec,
    pub(super) pods: &'a [Arc<Pod>],
    pub(super) active: Vec<Arc<Pod>>,
    pub(super) terminating: i32,
    /// The numbers of succeeded pods (indexes, for Indexed Jobs) and failed pods, including those not yet in
    /// the status.
    pub(super) succeeded: i32,
    pub(super) failed: i32,
    /// The succeeded and the permanently failed indexes.
    pub(super) completed: Indexes,
    pub(super) failed_indexes: Indexes,
    /// The UIDs in `status.uncountedTerminatedPods`.
    uncounted: BTreeSet<String>,
}

impl<'a> JobSnapshot<'a> {
    /// Moves pods whose finalizer has been removed from `status.uncountedTerminatedPods` to the status
    /// counters, and computes the totals.
    pub(super) fn new(spec: &'a JobSpec, pods: &'a [Arc<Pod>], status: &mut JobStatus) -> Self {
        let held: BTreeSet<&str> = pods.iter().filter(|p| is_tracked(p)).map(|p| refs::uid(&**p)).collect();
        let settle = |uids: &mut Option<Vec<String>>, total: &mut Option<i32>| -> i32 {
            let before = uids.as_ref().map_or(0, Vec::len);
            if let Some(uids) = uids {
                uids.retain(|uid| held.contains(uid.as_str()));
            }
            *uids = uids.take().filter(|uids| !uids.is_empty());
            let left = uids.as_ref().map_or(0, Vec::len);
            *total = Some(total.unwrap_or(0).saturating_add(number(before - left))).filter(|n| *n > 0);
            total.unwrap_or(0).saturating_add(number(left))
        };
        let lists = status.uncounted_terminated_pods.get_or_insert_default();
        let succeeded = settle(&mut lists.succeeded, &mut status.succeeded);
        let failed = settle(&mut lists.failed, &mut status.failed);
        let uncounted = lists.succeeded.iter().chain(&lists.failed).flatten().cloned().collect();
        let limit = spec.completions.unwrap_or(0);
        let read = |text: &Option<String>| Indexes::parse(text.as_deref().unwrap_or(""), limit);
        let mut seen = Self {
            spec,
            pods,
            active: pods.iter().filter(|p| pods::is_active(p)).cloned().collect(),
            terminating: number(pods.iter().filter(|p| pods::is_terminating(p)).count()),
            succeeded,
            failed,
            completed: read(&status.completed_indexes),
            failed_indexes: read(&status.failed_indexes),
            uncounted,
        };
        seen.add_new();
        seen
    }

    fn add_new(&mut self) {
        let indexed = is_indexed(self.spec);
        for pod in self.pods.iter().filter(|p| is_tracked(p)) {
            let new = self.counts(pod) && !self.uncounted.contains(refs::uid(&**pod));
            if new && pods::phase(pod) == "Succeeded" {
                self.succeeded = self.succeeded.saturating_add(1);
                indexes::index(pod).into_iter().filter(|_| indexed).for_each(|i| self.completed.insert(i));
            } else if new && has_failed(self.spec, pod) {
                let judged = policy::classify_failure(self.spec.pod_failure_policy.as_ref(), pod);
                self.failed = self.failed.saturating_add(i32::from(judged != Failure::Ignored));
                if let (Some(limit), Some(index)) = (self.spec.backoff_limit_per_index, indexes::index(pod))
                    && (judged == Failure::FailsIndex
                        || judged != Failure::Ignored && failures(pod, FAILURES) >= limit)
                {
                    self.failed_indexes.insert(index);
                }
            }
        }
        if indexed {
            self.succeeded = self.completed.len();
        }
    }

    /// Returns whether the pod's index is in range. Always true for non-indexed Jobs.
    fn counts(&self, pod: &Pod) -> bool {
        let completions = self.spec.completions.unwrap_or(0);
        !is_indexed(self.spec) || indexes::index(pod).is_some_and(|index| index < completions)
    }

    /// Returns the last failed pod of each index that awaits a replacement. That pod carries the index's
    /// failure count, so it keeps its finalizer until the replacement exists.
    pub(super) fn replaceable(&self) -> BTreeMap<i32, Arc<Pod>> {
        let mut last: BTreeMap<i32, Arc<Pod>> = BTreeMap::new();
        if self.spec.backoff_limit_per_index.is_none() {
            return last;
        }
        let active: BTreeSet<i32> = self.active.iter().filter_map(|p| indexes::index(p)).collect();
        let rank = |pod: &Pod| {
            (failures(pod, FAILURES).saturating_add(failures(pod, IGNORED_FAILURES)), backoff::end_of(pod))
        };
        let failed = self.pods.iter().filter(|p| is_tracked(p) && self.counts(p) && has_failed(self.spec, p));
        for pod in failed {
            let Some(index) = indexes::index(pod) else { continue };
            let over = self.completed.contains(index) || self.failed_indexes.contains(index);
            if !over && !active.contains(&index) && last.get(&index).is_none_or(|l| rank(l) <= rank(pod)) {
                last.insert(index, pod.clone());
            }
        }
        last
    }

    /// Records finished pods in the status, and returns the pods whose finalizer can be removed once the
    /// status is written. `end` is `Some(succeeded)` if the Job's outcome is decided, in which case
    /// unfinished pods are returned too.
    pub(super) fn settle(
        &self,
        job: &Job,
        end: Option<bool>,
        replaceable: &BTreeMap<i32, Arc<Pod>>,
        status: &mut JobStatus,
    ) -> Vec<Arc<Pod>> {
        let (indexed, limit) = (is_indexed(self.spec), self.spec.completions.unwrap_or(0));
        let mut completed = Indexes::parse(status.completed_indexes.as_deref().unwrap_or(""), limit);
        let (mut succeeded, mut failed, mut release) = (Vec::new(), Vec::new(), Vec::new());
        let over = end.is_some() || refs::is_terminating(job);
        let waiting: BTreeSet<&str> = replaceable.values().map(|p| refs::uid(&**p)).collect();
        for pod in self.pods.iter().filter(|p| is_tracked(p)) {
            let (uid, has_failed) = (refs::uid(&**pod), has_failed(self.spec, pod));
            let has_succeeded = pods::phase(pod) == "Succeeded";
            if !over && !has_succeeded && (!has_failed || waiting.contains(uid)) {
                continue;
            }
            // Bound the size of the status. The next reconcile handles the rest.
            if release.len() >= limits::UNCOUNTED_PODS {
                break;
            }
            release.push(pod.clone());
            if self.uncounted.contains(uid) || !self.counts(pod) {
                continue;
            }
            if has_succeeded {
                match indexes::index(pod).filter(|_| indexed) {
                    Some(index) => completed.insert(index),
                    None => succeeded.push(uid.to_owned()),
                }
            } else if (has_failed || end == Some(false))
                && policy::classify_failure(self.spec.pod_failure_policy.as_ref(), pod) != Failure::Ignored
            {
                failed.push(uid.to_owned());
            }
        }
        let lists = status.uncounted_terminated_pods.get_or_insert_default();
        for (list, new) in [(&mut lists.succeeded, succeeded), (&mut lists.failed, failed)] {
            if !new.is_empty() {
                list.get_or_insert_default().extend(new);
            }
        }
        if indexed {
            status.succeeded = Some(completed.len()).filter(|n| *n > 0);
            status.completed_indexes = Some(completed.to_string()).filter(|t| !t.is_empty());
            status.failed_indexes =
                self.spec.backoff_limit_per_index.map(|_| self.failed_indexes.to_string());
        }
        release
    }
}

/// Returns whether `status.uncountedTerminatedPods` is empty.
pub(super) fn is_settled(status: &JobStatus) -> bool {
    let lists = status.uncounted_terminated_pods.as_ref();
    lists.is_none_or(|l| l.succeeded.iter().chain(&l.failed).flatten().next().is_none())
}
