//! Retries.
//!
//! Decides whether to retry a request. Performs no I/O.

use std::time::Duration;

use routes::behavior::Retry;

use crate::limits;

/// The outcome of one attempt.
#[derive(Clone, Copy, Debug)]
pub enum Outcome {
    /// No part of the request reached the pod.
    Unreached,
    /// The connection failed after the request reached the pod.
    Broken,
    /// The attempt timed out.
    Timeout,
    /// The pod responded with this status.
    Status(u16),
}

/// The retry state of one request.
pub struct RetryState<'a> {
    policy: Option<&'a Retry>,
    is_idempotent: bool,
    /// Whether another pod is also tried after the request has failed or timed out on one.
    fails_over: bool,
    /// The number of other pods to try if a pod is unreachable.
    other_pods: usize,
    /// The number of retries so far.
    repeated: usize,
}

impl<'a> RetryState<'a> {
    /// Creates the state before the first attempt.
    pub fn new(policy: Option<&'a Retry>, is_idempotent: bool, pods: usize) -> Self {
        let other_pods = pods.min(limits::TRIES_MAX).saturating_sub(1);
        Self { policy, is_idempotent, fails_over: false, other_pods, repeated: 0 }
    }

    /// Sets whether an idempotent request goes to another pod after a failure or a timeout, as in nginx.
    pub fn failing_over(self, is_enabled: bool) -> Self {
        Self { fails_over: is_enabled && self.is_idempotent, ..self }
    }

    /// Whether the request may be retried after it has reached a pod.
    pub fn may_repeat(&self) -> bool {
        // A pod may close a keep-alive connection just as a request is sent. HTTP allows retrying idempotent
        // requests.
        self.fails_over && self.other_pods > 0
            || self.repeated < self.policy.map_or(usize::from(self.is_idempotent), |policy| policy.attempts)
    }

    /// Returns the delay before the next attempt, or `None` to stop retrying.
    pub fn next(&mut self, outcome: Outcome) -> Option<Duration> {
        if matches!(outcome, Outcome::Unreached) && self.other_pods > 0 {
            self.other_pods -= 1;
            return Some(Duration::ZERO);
        }
        if matches!(outcome, Outcome::Broken | Outcome::Timeout) && self.fails_over && self.other_pods > 0 {
            self.other_pods -= 1;
            self.repeated += 1;
            return Some(Duration::ZERO);
        }
        let is_wanted = match outcome {
            Outcome::Broken => true,
            Outcome::Unreached | Outcome::Timeout => self.policy.is_some(),
            Outcome::Status(code) => self.policy.is_some_and(|policy| policy.codes.contains(&code)),
        };
        (is_wanted && self.may_repeat()).then(|| {
            self.repeated += 1;
            self.policy.map_or(Duration::ZERO, |policy| policy.backoff)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_ingress_tries_three_pods_for_an_idempotent_request() {
        for (is_idempotent, pods, outcome, expect) in [
            (true, 9, Outcome::Timeout, 2),
            (true, 9, Outcome::Broken, 2),
            (true, 1, Outcome::Timeout, 0),
            (true, 1, Outcome::Broken, 1),
            (true, 9, Outcome::Status(503), 0),
            (false, 9, Outcome::Timeout, 0),
        ] {
            let mut tries = RetryState::new(None, is_idempotent, pods).failing_over(true);
            assert_eq!(std::iter::from_fn(|| tries.next(outcome)).count(), expect, "{pods} {outcome:?}");
        }
    }

    #[test]
    fn retries_are_limited_by_safety_and_configuration() {
        let policy = Retry { codes: vec![503], attempts: 3, backoff: Duration::from_millis(1) };
        for (policy, is_idempotent, pods, outcome, expect) in [
            (None, false, 1, Outcome::Unreached, 0),
            (None, false, 9, Outcome::Unreached, 2),
            (None, false, 9, Outcome::Broken, 0),
            (None, true, 1, Outcome::Broken, 1),
            (None, true, 9, Outcome::Timeout, 0),
            (None, true, 9, Outcome::Status(503), 0),
            (Some(&policy), false, 1, Outcome::Status(503), 3),
            (Some(&policy), true, 1, Outcome::Status(500), 0),
            (Some(&policy), false, 1, Outcome::Timeout, 3),
            (Some(&policy), false, 2, Outcome::Unreached, 4),
        ] {
            let mut tries = RetryState::new(policy, is_idempotent, pods);
            assert_eq!(std::iter::from_fn(|| tries.next(outcome)).count(), expect, "{policy:?} {outcome:?}");
        }
    }
}
