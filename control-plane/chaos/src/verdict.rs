//! Decides when a run ends, and whether it has passed.

use std::collections::{BTreeMap, BTreeSet};

use crate::{
    Expected, Failure, Summary,
    limits::{LATE_CHANGES, LOOP_CHANGES},
};

/// What a run must achieve, and how long it may take.
#[derive(Clone, Default)]
pub struct Criteria {
    /// The results of the fault-free runs.
    pub expected: Expected,
    /// Kinds (`Job`) and fields (`Job.status`) that the automatic checks ignore. `*` matches every kind.
    pub ignored: Vec<String>,
    /// How long the checks must hold without a change to any object.
    pub quiet_ms: u64,
    /// A fault raises `quiet_ms` to this value, so that a slow write loop shows before the next step ends it.
    pub quiet_after_fault_ms: u64,
    /// The minimum time that the run continues after the workload and the faults.
    pub linger_ms: u64,
    /// The longest time that a controller may wait before it retries.
    pub timeout_ms: u64,
    /// For this long, each change restarts the wait for the expected state, because the machine may be slow.
    pub progress_ms: u64,
}

/// The activity that keeps a run from ending.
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
    /// How often an announced retry can still extend the run: once for each fault, since retries may never end.
    pub(crate) extensions: usize,
    pub(crate) changed_ms: u64,
    /// The number of changes to each object since the last quiet or busy period.
    pub(crate) changes: BTreeMap<String, usize>,
    failed_ms: u64,
    /// The result of the automatic checks, until the next change.
    pub(crate) automatic: Option<[Result<(), Failure>; 2]>,
}

impl Activity {
    pub(crate) fn verdict(
        &mut self,
        now_ms: u64,
        criteria: &Criteria,
        summary: &Summary,
        checks: Result<(), Failure>,
    ) -> Option<Result<(), Failure>> {
        let idle_ms = now_ms.saturating_sub(self.busy_until_ms);
        // An exponential back-off with jitter grows to about twice the length of the outage.
        let timeout_ms = criteria.timeout_ms.saturating_add(2 * self.faults_ms);
        let is_late = idle_ms > timeout_ms;
        let is_quiet = now_ms - self.changed_ms >= criteria.quiet_ms;
        if is_quiet || idle_ms == 0 || checks.is_err() {
            self.changes.clear();
        }
        if checks.is_err() {
            self.failed_ms = now_ms;
            return (is_late && !self.extend(now_ms, summary)).then_some(checks);
        }
        if let Some((name, count)) = self.changes.iter().max_by_key(|(_, count)| **count) {
            let is_overdue = self.changed_ms.saturating_sub(self.busy_until_ms) > timeout_ms;
            let is_loop =
                *count >= LOOP_CHANGES || is_overdue && self.changes.values().sum::<usize>() >= LATE_CHANGES;
            let why = || format!("{name} keeps changing, {count} times so far");
            return is_loop.then(|| Err(Failure::new("writes stop", why())));
        }
        if !is_quiet || idle_ms.min(now_ms - self.failed_ms) < criteria.quiet_ms {
            return None;
        }
        let [counts, state] = self.automatic.get_or_insert_with(|| {
            let stuck = summary.stuck_finalizer().map(|why| Err(Failure::new("finalizers", why)));
            let expected = &criteria.expected;
            [expected.check_counts(summary), stuck.unwrap_or_else(|| expected.check_state(summary))]
        });
        let (counts, state) = (counts.clone(), state.clone());
        if is_late && state.is_err() && self.extend(now_ms, summary) {
            return None;
        }
        let progress_ms = self.changed_ms.saturating_sub(self.busy_until_ms).min(criteria.progress_ms);
        let has_stalled = is_late && idle_ms > criteria.timeout_ms.saturating_add(progress_ms);
        match (counts, state) {
            // Counts only grow, so waiting would not help.
            (Err(failure), _) => Some(Err(failure)),
            (_, Err(mut failure)) => has_stalled.then(|| {
                if let Some((_, (target, _))) = self.awaited_retries.first() {
                    failure.detail +=
                        &format!("\n  If the retry of `{target}` was still pending, raise the timeout.");
                }
                Err(failure)
            }),
            _ => (idle_ms >= criteria.linger_ms && (is_late || self.awaited_retries.is_empty()))
                .then_some(Ok(())),
        }
    }

    /// Postpones the timeout until an announced retry. Returns false if there is none.
    fn extend(&mut self, now_ms: u64, summary: &Summary) -> bool {
        if self.extensions == 0 {
            return false;
        }
        let Some(wait_ms) = summary.announced_retry_ms(jiff::Timestamp::now()) else { return false };
        self.extensions -= 1;
        self.busy_until_ms = now_ms + wait_ms;
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_step_with_a_fault_must_stay_quiet_for_longer() {
        let criteria = Criteria { quiet_after_fault_ms: 600_000, ..Criteria::default() };
        let run = crate::Run::start(&[], Vec::new(), criteria);
        assert_eq!(run.lock().verdict(Ok(())), Some(Ok(())));
        run.lock().fault("a rejection".to_owned(), 0);
        assert_eq!(run.lock().verdict(Ok(())), None);
    }

    #[test]
    fn progress_postpones_a_failure_up_to_a_limit() {
        let criteria = Criteria { timeout_ms: 20, progress_ms: 60, ..Criteria::default() };
        for (changed_ms, fails_ms) in [(0, 21), (19, 40), (75, 81)] {
            let automatic = Some([Ok(()), Err(Failure::new("final state", ""))]);
            let mut activity = Activity { changed_ms, automatic, ..Activity::default() };
            let mut verdict = |now_ms| activity.verdict(now_ms, &criteria, &Summary::default(), Ok(()));
            assert_eq!(verdict(fails_ms - 1), None);
            assert!(matches!(verdict(fails_ms), Some(Err(_))));
        }
    }
}
