//! Decides when a step ends. This is the only use of time in judging a run.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    Failure,
    limits::{LATE_CHANGES, LOOP_CHANGES},
};

/// How long a step may take.
#[derive(Clone, Copy, Default)]
pub struct Patience {
    /// How long the checks must hold without a change to any object.
    pub quiet_ms: u64,
    /// The minimum time that the step continues after the workload and the faults.
    pub linger_ms: u64,
    /// How long to wait for the checks to hold, and for failed requests to be retried.
    pub timeout_ms: u64,
    /// The timeout while a check fails and a failed request has not been retried, if that is longer.
    pub backoff_ms: u64,
    /// For this long, each change restarts the wait for the expected state, because the machine may be slow.
    pub progress_ms: u64,
}

/// The activity that keeps a step from ending.
#[derive(Default)]
pub(crate) struct Activity {
    /// The last time at which a fault is in force or the workload makes progress.
    pub(crate) busy_until_ms: u64,
    /// The last time at which a fault is in force.
    pub(crate) faults_until_ms: u64,
    /// The total duration of the faults.
    pub(crate) faults_ms: u64,
    /// The controllers and targets of failed requests that have not been retried.
    pub(crate) awaited_retries: BTreeSet<(usize, (String, u64))>,
    /// The time of the last change by a client.
    pub(crate) changed_ms: u64,
    /// The time of the last change by the cluster or retry of a request, after which a controller may write.
    pub(crate) reacted_ms: u64,
    /// The time of the last retry of a request.
    pub(crate) retried_ms: u64,
    /// How long [`Patience::backoff_ms`] has delayed the failure of the step.
    pub(crate) backoff_wait_ms: u64,
    /// The number of the clients' changes to each object since the last quiet or busy period.
    pub(crate) changes: BTreeMap<String, usize>,
    failed_ms: u64,
}

/// Why a step ends.
#[derive(Debug, PartialEq)]
pub(crate) enum End {
    Judged(Result<(), Failure>),
    WriteLoop,
}

impl Activity {
    /// Returns `None` while waiting can change the result. `checks` are the driver's own, and `verdict` judges
    /// the recording so far.
    pub(crate) fn end(
        &mut self,
        now_ms: u64,
        patience: Patience,
        checks: Result<(), Failure>,
        verdict: impl FnOnce() -> Result<(), Failure>,
    ) -> Option<End> {
        let idle_ms = now_ms.saturating_sub(self.busy_until_ms);
        // An exponential back-off with jitter grows to about twice the length of the outage.
        let timeout_ms = patience.timeout_ms.saturating_add(2 * self.faults_ms);
        let is_late = idle_ms > timeout_ms;
        let is_quiet_since = |ms: u64| now_ms.saturating_sub(ms) >= patience.quiet_ms;
        if is_quiet_since(self.changed_ms) || idle_ms == 0 || checks.is_err() {
            self.changes.clear();
        }
        if checks.is_err() {
            self.failed_ms = now_ms;
            return is_late.then_some(End::Judged(checks));
        }
        let active_ms = self.changed_ms.saturating_sub(self.busy_until_ms);
        let is_overdue = active_ms > timeout_ms && self.changes.values().sum::<usize>() >= LATE_CHANGES;
        if is_overdue || self.changes.values().any(|count| *count >= LOOP_CHANGES) {
            return Some(End::WriteLoop);
        }
        let times =
            [self.changed_ms, self.busy_until_ms, self.failed_ms, if is_late { 0 } else { self.reacted_ms }];
        if now_ms < self.busy_until_ms || !times.into_iter().all(is_quiet_since) {
            return None;
        }
        match (verdict(), self.awaited_retries.first()) {
            (Ok(()), retry) => {
                (idle_ms >= patience.linger_ms && (is_late || retry.is_none())).then_some(End::Judged(Ok(())))
            }
            (Err(failure), _) if failure.is_permanent => Some(End::Judged(Err(failure))),
            (Err(mut failure), retry) => {
                let progress_ms = active_ms.max(self.retried_ms.saturating_sub(self.busy_until_ms));
                let usual_ms = patience.timeout_ms.saturating_add(progress_ms.min(patience.progress_ms));
                let usual_ms = usual_ms.max(timeout_ms);
                let limit_ms = if retry.is_some() { usual_ms.max(patience.backoff_ms) } else { usual_ms };
                self.backoff_wait_ms = limit_ms - usual_ms;
                if let Some((_, (target, _))) = retry {
                    failure.detail +=
                        &format!("\n  If the retry of `{target}` was still pending, raise the timeout.");
                }
                (idle_ms > limit_ms).then_some(End::Judged(Err(failure)))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retries_postpone_a_failure_up_to_a_limit() {
        let patience = Patience { timeout_ms: 20, progress_ms: 60, ..Patience::default() };
        let mut activity = Activity::default();
        let ends = |now_ms: &u64| {
            activity.retried_ms = *now_ms;
            activity.end(*now_ms, patience, Ok(()), || Err(Failure::new("final state", ""))).is_some()
        };
        assert_eq!((0..1_000).find(ends), Some(81));
    }

    #[test]
    fn a_step_ends_when_waiting_no_longer_helps() {
        let patience =
            Patience { quiet_ms: 2, timeout_ms: 20, backoff_ms: 70, progress_ms: 60, ..Patience::default() };
        let wrong = Err(Failure::new("final state", ""));
        let duplicate = Err(Failure::new("creations and deletions", "").permanent());
        for (verdict, changed_ms, reacted_ms, awaits_retry, ends_ms) in [
            (&Ok(()), 5, 0, false, 7),
            (&Ok(()), 5, 9, false, 11),
            (&Ok(()), 5, 90, false, 21),
            (&Ok(()), 5, 0, true, 21),
            (&duplicate, 5, 0, true, 7),
            (&wrong, 0, 0, false, 21),
            (&wrong, 19, 0, false, 40),
            (&wrong, 75, 0, false, 81),
            (&wrong, 0, 0, true, 71),
        ] {
            let awaited_retries = awaits_retry.then(Default::default).into_iter().collect();
            let mut activity = Activity { changed_ms, reacted_ms, awaited_retries, ..Activity::default() };
            let mut end = |now_ms| activity.end(now_ms, patience, Ok(()), || verdict.clone());
            assert!(end(ends_ms - 1).is_none() && end(ends_ms).is_some(), "{verdict:?} at {ends_ms}");
        }
    }
}
