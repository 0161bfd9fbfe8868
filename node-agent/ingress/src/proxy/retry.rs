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
    /// The number of other pods to try if a pod is unreachable.
    other_pods: usize,
    /// The number of retries so far.
    repeated: usize,
}

impl<'a> RetryState<'a> {
    /// Creates the state before the first attempt.
    pub fn new(policy: Option<&'a Retry>, is_idempotent: bool, pods: usize) -> Self {
        Self { policy, is_idempotent, other_pods: pods.min(limits::TRIES_MAX).saturating_sub(1), repeated: 0 }
    }

    /// Whether the request may be retried after it has reached a pod.
    pub fn may_repeat(&self) -> bool {
        // A pod may close a keep-alive connection just as a request is sent. HTTP allows retrying idempotent
        // requests.
        self.repeated < self.policy.map_or(usize::from(self.is_idempotent), |policy| policy.attempts)
    }

    /// Returns the delay before the next attempt, or `None` to stop retrying.
    pub fn next(&mut self, outcome: Outcome) -> Option<Duration> {
        if matches!(outcome, Outcome::Unreached) && self.other_pods > 0 {
            self.other_pods -= 1;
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
