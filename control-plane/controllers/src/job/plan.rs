//! Plans a Job's next step. Performs no I/O.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use client::{
    clock::whole_seconds,
    events::EventType::{self, Normal, Warning},
    refs,
};
use jiff::Timestamp;
use k8s_openapi::api::batch::v1::{Job, JobCondition, JobSpec, JobStatus};

use super::{
    backoff::Failures,
    policy::{self, Failure},
    scale::{note_finished, scale},
    tracking::{self, JobSnapshot},
};
use crate::pods::{Pod, is_ready, number, phase};

/// The default `spec.managedBy`, which selects this controller.
const MANAGER: &str = "kubernetes.io/job-controller";
/// The default `spec.backoffLimit`. Matches upstream.
const BACKOFF_LIMIT: i32 = 6;
const SUCCESS_TARGET: &str = "SuccessCriteriaMet";
const FAILURE_TARGET: &str = "FailureTarget";

/// The actions for one reconcile of a Job.
#[derive(Debug, Default)]
pub(super) struct Plan {
    pub(super) status: JobStatus,
    pub(super) create: Vec<NewPod>,
    /// Excess pods. They are deleted without counting toward the Job's outcome.
    pub(super) surplus: Vec<Arc<Pod>>,
    /// Active pods to delete because the Job's outcome is decided.
    pub(super) stop: Vec<Arc<Pod>>,
    /// Pods whose finalizer can be removed once the status is written.
    pub(super) release: Vec<Arc<Pod>>,
    pub(super) recheck: Option<Duration>,
    /// The failures to pass to the next plan.
    pub(super) failures: Failures,
    /// Events to record, as (type, reason, message).
    pub(super) events: Vec<(EventType, String, String)>,
}

/// A pod to create.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct NewPod {
    /// The completion index, for an Indexed Job.
    pub(super) index: Option<i32>,
    /// The numbers of counted and ignored pod failures so far for this completion index, if
    /// `backoffLimitPerIndex` is set.
    pub(super) failures: Option<(i32, i32)>,
}

impl Plan {
    /// Requeues the Job after at most `seconds`.
    pub(super) fn requeue_after(&mut self, seconds: i64) {
        let wait = Duration::from_secs(u64::try_from(seconds).unwrap_or(0).max(1));
        self.recheck = Some(self.recheck.map_or(wait, |other| other.min(wait)));
    }

    /// Updates the pod counts after the surplus pods were deleted and `created` pods were created.
    pub(super) fn note_scaled(&mut self, created: usize) {
        let (status, deleted) = (&mut self.status, number(self.surplus.len()));
        let deleted_ready = number(self.surplus.iter().filter(|p| is_ready(p)).count());
        status.active = Some(status.active.unwrap_or(0) + number(created) - deleted).filter(|n| *n > 0);
        status.ready = status.ready.map(|ready| ready - deleted_ready);
        status.terminating = status.terminating.map(|terminating| terminating + deleted);
    }

    fn report(&mut self, kind: EventType, reason: &str, message: &str) {
        self.events.push((kind, reason.to_owned(), message.to_owned()));
    }
}

/// A Job's outcome and its reason.
struct Verdict {
    success: bool,
    reason: String,
    message: String,
}

impl Verdict {
    fn new(success: bool, reason: &str, message: &str) -> Self {
        Self { success, reason: reason.to_owned(), message: message.to_owned() }
    }
}

/// Returns whether another controller manages the Job.
fn is_foreign(job: &Job) -> bool {
    job.spec.as_ref().and_then(|s| s.managed_by.as_deref()).is_some_and(|manager| manager != MANAGER)
}

/// Returns whether the Job is unfinished and managed by this controller.
pub(super) fn is_ours(job: &Job) -> bool {
    !is_foreign(job) && finished_at(job).is_none()
}

/// Decides the next step.
pub(super) fn plan(job: &Job, pods: &[Arc<Pod>], failures: Failures, now: Timestamp) -> Plan {
    let mut plan = Plan { status: job.status.clone().unwrap_or_default(), ..Plan::default() };
    let Some(spec) = &job.spec else { return plan };
    if is_foreign(job) || finished_at(job).is_some() {
        // The pods of a finished Job are no longer counted.
        let held = pods.iter().filter(|p| !is_foreign(job) && tracking::is_tracked(p));
        plan.release = held.cloned().collect();
        return plan;
    }
    let seen = JobSnapshot::new(spec, pods, &mut plan.status);
    plan.failures = failures;
    note_finished(&seen, &mut plan.failures);
    let suspended = spec.suspend == Some(true);
    if !suspended {
        plan.status.start_time.get_or_insert_with(|| whole_seconds(now));
    }
    let replaceable = seen.replaceable();
    let mut verdict = verdict(spec, &seen, now, &mut plan);
    if verdict.is_some() {
        plan.stop.clone_from(&seen.active);
    } else if refs::is_terminating(job) {
        verdict = completed(&seen, &plan);
    } else {
        scale(&seen, &replaceable, now, &mut plan);
        verdict = completed(&seen, &plan);
        if verdict.is_none() {
            note_suspension(suspended, now, &mut plan);
        }
    }
    count(job, &seen, verdict.as_ref(), &replaceable, &mut plan);
    if let Some(verdict) = &verdict {
        conclude(spec, verdict, now, &mut plan);
    }
    plan
}

/// Sets the pod counts as they are before the plan is applied, and selects the pods whose tracking finalizer can be
/// removed.
fn count(
    job: &Job,
    seen: &JobSnapshot<'_>,
    verdict: Option<&Verdict>,
    replaceable: &BTreeMap<i32, Arc<Pod>>,
    plan: &mut Plan,
) {
    let mut release = seen.settle(job, verdict.map(|v| v.success), replaceable, &mut plan.status);
    release.retain(|pod| !plan.surplus.iter().any(|other| Arc::ptr_eq(pod, other)));
    plan.release = release;
    plan.status.active = Some(number(seen.active.len())).filter(|n| *n > 0);
    plan.status.ready = Some(number(seen.active.iter().filter(|p| is_ready(p)).count()));
    plan.status.terminating = Some(seen.terminating);
}

/// Returns when the Job finished. If the condition has no time, the Job never expires.
pub(super) fn finished_at(job: &Job) -> Option<Timestamp> {
    let conditions = job.status.as_ref()?.conditions.as_ref()?;
    let end = conditions
        .iter()
        .find(|c| matches!(c.type_.as_str(), "Complete" | "Failed") && c.status == "True")?;
    Some(end.last_transition_time.as_ref().map_or(Timestamp::MAX, |t| t.0))
}

/// Returns the outcome if the Job has failed or meets its success policy. An earlier outcome is final.
fn verdict(spec: &JobSpec, seen: &JobSnapshot<'_>, now: Timestamp, plan: &mut Plan) -> Option<Verdict> {
    for (target, success) in [(SUCCESS_TARGET, true), (FAILURE_TARGET, false)] {
        let earlier =
            plan.status.conditions.iter().flatten().find(|c| c.type_ == target && c.status == "True");
        if let Some(c) = earlier {
            let text = |field: &Option<String>| field.clone().unwrap_or_default();
            return Some(Verdict { success, reason: text(&c.reason), message: text(&c.message) });
        }
    }
    let failed = |reason: &str, message: &str| Some(Verdict::new(false, reason, message));
    let tracked = seen.pods.iter().filter(|p| tracking::is_tracked(p));
    let failures = tracked.filter(|p| tracking::has_failed(spec, p));
    let mut judged = failures.map(|p| policy::classify_failure(spec.pod_failure_policy.as_ref(), p));
    if let Some(Failure::FailsJob(why)) = judged.find(|f| matches!(f, Failure::FailsJob(_))) {
        return failed("PodFailurePolicy", &why);
    }
    // With a per-index limit, the overall limit defaults to unlimited.
    let default = if spec.backoff_limit_per_index.is_some() { i32::MAX } else { BACKOFF_LIMIT };
    let limit = spec.backoff_limit.unwrap_or(default);
    if seen.failed > limit || restarts_exceed(spec, seen.pods, limit) {
        return failed("BackoffLimitExceeded", "Job has reached the specified backoff limit");
    }
    let deadline = spec.active_deadline_seconds.filter(|_| spec.suspend != Some(true));
    if let (Some(deadline), Some(start)) = (deadline, &plan.status.start_time) {
        let left = start.0.as_second().saturating_add(deadline) - now.as_second();
        if left <= 0 {
            return failed("DeadlineExceeded", "Job was active longer than specified deadline");
        }
        plan.requeue_after(left);
    }
    if !tracking::is_indexed(spec) {
        return None;
    }
    let (lost, completions) = (seen.failed_indexes.len(), spec.completions.unwrap_or(0));
    if spec.max_failed_indexes.is_some_and(|max| lost > max) {
        let message = "Job has exceeded the specified maximal number of failed indexes";
        return failed("MaxFailedIndexesExceeded", message);
    }
    if lost > 0 && lost.saturating_add(seen.completed.len()) >= completions {
        return failed("FailedIndexes", "Job has failed indexes");
    }
    let message = policy::succeeds(spec.success_policy.as_ref(), completions, &seen.completed)?;
    Some(Verdict::new(true, "SuccessPolicy", &message))
}

/// Returns whether container restarts have reached the limit. With `OnFailure`, containers fail without
/// terminating the pod.
fn restarts_exceed(spec: &JobSpec, pods: &[Arc<Pod>], limit: i32) -> bool {
    let policy = spec.template.spec.as_ref().and_then(|s| s.restart_policy.as_deref());
    if policy != Some("OnFailure") {
        return false;
    }
    let alive = pods.iter().filter(|p| matches!(phase(p), "Running" | "Pending"));
    let status = alive.filter_map(|p| p.status.as_ref());
    let containers =
        status.flat_map(|s| s.container_statuses.iter().chain(&s.init_container_statuses).flatten());
    let restarts = containers.map(|c| c.restart_count).fold(0, i32::saturating_add);
    restarts > 0 && restarts >= limit
}

/// Returns success if enough pods have succeeded and none is active.
fn completed(seen: &JobSnapshot<'_>, plan: &Plan) -> Option<Verdict> {
    let enough = match seen.spec.completions {
        Some(completions) => seen.succeeded >= completions,
        None => seen.succeeded > 0,
    };
    let idle = seen.active.len() == plan.surplus.len() && plan.create.is_empty();
    let message = "Reached expected number of succeeded pods";
    (enough && idle).then(|| Verdict::new(true, "CompletionsReached", message))
}

/// Sets the Job's interim condition (`SuccessCriteriaMet` or `FailureTarget`), and its terminal condition
/// once the last pod has finished.
fn conclude(spec: &JobSpec, verdict: &Verdict, now: Timestamp, plan: &mut Plan) {
    let (target, end) =
        if verdict.success { (SUCCESS_TARGET, "Complete") } else { (FAILURE_TARGET, "Failed") };
    let (reason, message) = (verdict.reason.as_str(), verdict.message.as_str());
    set(&mut plan.status, target, "True", reason, message, now);
    let idle = plan.status.terminating.unwrap_or(0) == 0 && plan.status.active.is_none();
    // Pods whose finalizer is removed in this reconcile are not counted until the next reconcile.
    if !idle || !plan.release.is_empty() || !tracking::is_settled(&plan.status) {
        return;
    }
    // A finished Job needs a start time, even if it was suspended until now.
    plan.status.start_time.get_or_insert_with(|| whole_seconds(now));
    set(&mut plan.status, end, "True", reason, message, now);
    if !verdict.success {
        plan.report(Warning, reason, message);
        return;
    }
    // Another server's clock may have set the start time, and the API rejects an earlier completion time.
    let start = plan.status.start_time.as_ref().map_or(now, |start| start.0);
    plan.status.completion_time = Some(whole_seconds(now.max(start)));
    if spec.completions.is_some_and(|wanted| plan.status.succeeded.unwrap_or(0) > wanted) {
        let message = "Too many succeeded pods running after completion count reached";
        plan.report(Warning, "TooManySucceededPods", message);
    }
    plan.report(Normal, "Completed", "Job completed");
}

fn note_suspension(suspended: bool, now: Timestamp, plan: &mut Plan) {
    let conditions = plan.status.conditions.iter().flatten();
    let before = conditions.filter(|c| c.type_ == "Suspended").any(|c| c.status == "True");
    if suspended {
        // The active deadline restarts when the Job resumes.
        plan.status.start_time = None;
    }
    let (value, reason, message, event) = match (before, suspended) {
        (false, true) => ("True", "JobSuspended", "Job suspended", "Suspended"),
        (true, false) => ("False", "JobResumed", "Job resumed", "Resumed"),
        (true, true) | (false, false) => return,
    };
    if !suspended {
        plan.status.start_time = Some(whole_seconds(now));
    }
    set(&mut plan.status, "Suspended", value, reason, message, now);
    plan.report(Normal, event, message);
}

fn set(status: &mut JobStatus, kind: &str, value: &str, reason: &str, message: &str, now: Timestamp) {
    let conditions = status.conditions.get_or_insert_default();
    let same = |c: &JobCondition| {
        c.status == value && c.reason.as_deref() == Some(reason) && c.message.as_deref() == Some(message)
    };
    let known = conditions.iter().position(|c| c.type_ == kind);
    if known.is_some_and(|at| same(&conditions[at])) {
        return;
    }
    let condition = JobCondition {
        type_: kind.to_owned(),
        status: value.to_owned(),
        reason: Some(reason.to_owned()),
        message: Some(message.to_owned()),
        last_probe_time: Some(whole_seconds(now)),
        last_transition_time: Some(whole_seconds(now)),
    };
    match known {
        Some(at) => conditions[at] = condition,
        None => conditions.push(condition),
    }
}
