//! Decides how many pods a Job needs, and for which indexes. Performs no I/O.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use jiff::Timestamp;
use k8s_openapi::api::batch::v1::JobSpec;

use super::{
    backoff, indexes,
    plan::{NewPod, Plan},
    policy::{self, Failure},
    tracking::{self, JobSnapshot},
};
use crate::{
    limits,
    pods::{self, Pod, number, phase},
};

/// Plans either pod creations, subject to failure backoff, or deletions, but never both. `replaceable` has
/// the last failed pod of each index that awaits a replacement.
pub(super) fn scale(
    seen: &JobSnapshot<'_>,
    replaceable: &BTreeMap<i32, Arc<Pod>>,
    now: Timestamp,
    plan: &mut Plan,
) {
    let (spec, active) = (seen.spec, number(seen.active.len()));
    let wanted = desired_active(seen, active);
    plan.surplus = pods_to_delete(spec, &seen.active, active - wanted);
    plan.surplus.truncate(limits::BURST_PODS);
    let ending = if tracking::replaces_late(spec) { seen.terminating } else { 0 };
    let missing = usize::try_from(wanted - ending - active).unwrap_or(0).min(limits::BURST_PODS);
    if missing == 0 || !plan.surplus.is_empty() {
        return;
    }
    if spec.backoff_limit_per_index.is_none() {
        let wait = plan.failures.remaining_s(now);
        if wait > 0 {
            plan.requeue_after(wait);
            return;
        }
    }
    if !tracking::is_indexed(spec) {
        plan.create = vec![NewPod::default(); missing];
        return;
    }
    for index in pending(seen, missing) {
        let replaced = replaceable.get(&index).map(|p| &**p);
        let failures = failures_so_far(spec, replaced);
        let wait = replaced.map_or(0, |p| {
            backoff::remaining_s(failures.0.saturating_add(failures.1), backoff::end_of(p), now)
        });
        if wait > 0 {
            plan.requeue_after(wait);
        } else {
            let failures = spec.backoff_limit_per_index.map(|_| failures);
            plan.create.push(NewPod { index: Some(index), failures });
        }
    }
}

fn desired_active(seen: &JobSnapshot<'_>, active: i32) -> i32 {
    let parallelism = seen.spec.parallelism.unwrap_or(1);
    match seen.spec.completions {
        _ if seen.spec.suspend == Some(true) => 0,
        // Without `spec.completions`, one successful pod is enough. Start no more pods, but let the running
        // ones finish.
        None if seen.succeeded > 0 => active,
        None => parallelism,
        Some(completions) => parallelism.min(completions - seen.succeeded).max(0),
    }
}

/// Selects the pods to delete. Pods with an invalid or duplicate completion index are always selected. If
/// that gives fewer than `at_least` pods, adds the pods that have made the least progress.
fn pods_to_delete(spec: &JobSpec, active: &[Arc<Pod>], at_least: i32) -> Vec<Arc<Pod>> {
    let mut sorted = active.to_vec();
    sorted.sort_by_key(|p| {
        let bound = !pods::node_name(p).is_empty();
        // Pods without the Job's tracking finalizer are deleted first.
        let state = (!tracking::is_tracked(p), !bound, phase(p) != "Running", !pods::is_ready(p));
        (state, pods::ready_since(p), pods::restarts_max(p), p.metadata.creation_timestamp.clone())
    });
    let (completions, mut taken) = (spec.completions.unwrap_or(0), BTreeSet::new());
    let mut is_odd =
        |pod: &Arc<Pod>| indexes::index(pod).is_none_or(|index| index >= completions || !taken.insert(index));
    let (mut going, mut staying): (Vec<_>, Vec<_>) =
        sorted.into_iter().partition(|pod| tracking::is_indexed(spec) && is_odd(pod));
    let missing = usize::try_from(at_least).unwrap_or(0).saturating_sub(going.len());
    going.extend(staying.split_off(staying.len().saturating_sub(missing)));
    going
}

/// Records the finished pods for the Job's backoff.
pub(super) fn note_finished(seen: &JobSnapshot<'_>, failures: &mut backoff::Failures) {
    let all = || seen.pods.iter().map(|p| &**p);
    let succeeded = all().filter(|p| phase(p) == "Succeeded");
    // Surplus pods lose their finalizer before deletion, and do not count as failures.
    let failed = all().filter(|p| {
        tracking::has_failed(seen.spec, p)
            && (tracking::is_tracked(p) || p.metadata.deletion_timestamp.is_none())
    });
    failures.observe(succeeded, failed);
}

/// Returns the first `count` indexes that are neither finished nor in progress.
fn pending(seen: &JobSnapshot<'_>, count: usize) -> Vec<i32> {
    let mut taken = seen.completed.clone();
    taken.extend(&seen.failed_indexes);
    let late = tracking::replaces_late(seen.spec);
    let busy = seen.pods.iter().filter(|p| pods::is_active(p) || late && pods::is_terminating(p));
    busy.filter_map(|p| indexes::index(p)).for_each(|index| taken.insert(index));
    taken.free(seen.spec.completions.unwrap_or(0), count)
}

/// Returns the counted and ignored failures for a completion index, including its last pod.
fn failures_so_far(spec: &JobSpec, last: Option<&Pod>) -> (i32, i32) {
    let Some(pod) = last else { return (0, 0) };
    let ignored = policy::classify_failure(spec.pod_failure_policy.as_ref(), pod) == Failure::Ignored;
    let counted = tracking::failures(pod, tracking::FAILURES).saturating_add(i32::from(!ignored));
    (counted, tracking::failures(pod, tracking::IGNORED_FAILURES).saturating_add(i32::from(ignored)))
}
