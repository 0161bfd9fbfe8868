//! How many pods a Job needs now, and for which indexes. Pure.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use jiff::Timestamp;
use k8s_openapi::api::batch::v1::JobSpec;

use super::{
    backoff, indexes,
    plan::{New, Plan},
    policy::{self, Failure},
    tracking::{self, JobSnapshot},
};
use crate::{
    limits,
    pods::{self, Pod, number, phase},
};

/// Plans what is missing, after a back-off if pods failed, or what is too much; never both at once. `replaceable`
/// has the last failed pod of each index that waits for its next one.
pub(super) fn scale(
    seen: &JobSnapshot<'_>,
    replaceable: &BTreeMap<i32, Arc<Pod>>,
    now: Timestamp,
    plan: &mut Plan,
) {
    let (spec, active) = (seen.spec, number(seen.active.len()));
    let wanted = wanted(seen, active);
    plan.surplus = surplus(spec, &seen.active, active - wanted);
    plan.surplus.truncate(limits::BURST_PODS);
    let ending = if tracking::replaces_late(spec) { seen.terminating } else { 0 };
    let missing = usize::try_from(wanted - ending - active).unwrap_or(0).min(limits::BURST_PODS);
    if missing == 0 || !plan.surplus.is_empty() {
        return;
    }
    if spec.backoff_limit_per_index.is_none() {
        let wait = wait_for_all(seen, now);
        if wait > 0 {
            plan.look_again(wait);
            return;
        }
    }
    if !tracking::is_indexed(spec) {
        plan.create = vec![New::default(); missing];
        return;
    }
    for index in pending(seen, missing) {
        let replaced = replaceable.get(&index).map(|p| &**p);
        let failures = failures_so_far(spec, replaced);
        let wait = replaced
            .map_or(0, |p| backoff::left(failures.0.saturating_add(failures.1), backoff::end_of(p), now));
        if wait > 0 {
            plan.look_again(wait);
        } else {
            let failures = spec.backoff_limit_per_index.map(|_| failures);
            plan.create.push(New { index: Some(index), failures });
        }
    }
}

fn wanted(seen: &JobSnapshot<'_>, active: i32) -> i32 {
    let parallelism = seen.spec.parallelism.unwrap_or(1);
    match seen.spec.completions {
        _ if seen.spec.suspend == Some(true) => 0,
        // One success is enough; those that run may finish.
        None if seen.succeeded > 0 => active,
        None => parallelism,
        Some(completions) => parallelism.min(completions - seen.succeeded).max(0),
    }
}

/// Pods to remove, at least so many: those that have got least far, and all with an index that is not the Job's
/// or that another one has.
fn surplus(spec: &JobSpec, active: &[Arc<Pod>], at_least: i32) -> Vec<Arc<Pod>> {
    let mut sorted = active.to_vec();
    sorted.sort_by_key(|p| {
        let bound = !pods::node_name(p).is_empty();
        // Those that are not counted any more go before all others.
        (!tracking::is_tracked(p), !bound, phase(p) != "Running", !pods::is_ready(p))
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

fn wait_for_all(seen: &JobSnapshot<'_>, now: Timestamp) -> i64 {
    let all = || seen.pods.iter().map(|p| &**p);
    let succeeded = all().filter(|p| phase(p) == "Succeeded");
    // Pods that were only too many are let go before they are deleted. They did not fail.
    let failed = all().filter(|p| {
        tracking::has_failed(seen.spec, p)
            && (tracking::is_tracked(p) || p.metadata.deletion_timestamp.is_none())
    });
    backoff::left_after(succeeded, failed, now)
}

/// The first indexes that are neither done nor worked on.
fn pending(seen: &JobSnapshot<'_>, count: usize) -> Vec<i32> {
    let mut taken = seen.completed.clone();
    taken.extend(&seen.failed_indexes);
    let late = tracking::replaces_late(seen.spec);
    let busy = seen.pods.iter().filter(|p| pods::is_active(p) || late && pods::is_terminating(p));
    busy.filter_map(|p| indexes::index(p)).for_each(|index| taken.insert(index));
    taken.free(seen.spec.completions.unwrap_or(0), count)
}

/// Counted and ignored failures of an index, its last pod included.
fn failures_so_far(spec: &JobSpec, last: Option<&Pod>) -> (i32, i32) {
    let Some(pod) = last else { return (0, 0) };
    let ignored = policy::judge(spec.pod_failure_policy.as_ref(), pod) == Failure::Ignored;
    let counted = tracking::failures(pod, tracking::FAILURES).saturating_add(i32::from(!ignored));
    (counted, tracking::failures(pod, tracking::IGNORED_FAILURES).saturating_add(i32::from(ignored)))
}
