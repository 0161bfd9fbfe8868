//! Retries.
//!
//! Whether a request is sent once more. Pure.

use std::time::Duration;

use routes::behaviour::Retry;

use crate::limits;

/// How a try ended.
#[derive(Clone, Copy, Debug)]
pub enum Outcome {
    /// The pod saw nothing of the request.
    Unreached,
    /// The connection broke while the pod had it.
    Broken,
    /// The pod took too long.
    Timeout,
    /// The pod answered with this status.
    Status(u16),
}

/// The tries of one request.
pub struct Tries<'a> {
    policy: Option<&'a Retry>,
    is_idempotent: bool,
    /// Further pods to ask while none was reached.
    other_pods: usize,
    /// Times that it was sent again.
    repeated: usize,
}

impl<'a> Tries<'a> {
    /// Before the first.
    pub fn new(policy: Option<&'a Retry>, is_idempotent: bool, pods: usize) -> Self {
        Self { policy, is_idempotent, other_pods: pods.min(limits::TRIES_MAX).saturating_sub(1), repeated: 0 }
    }

    /// Whether a request that a pod has seen may be needed again.
    pub fn may_repeat(&self) -> bool {
        // A pod may close a connection that was kept just as a request goes out. HTTP lets us repeat those that are idempotent.
        self.repeated < self.policy.map_or(usize::from(self.is_idempotent), |policy| policy.attempts)
    }

    /// The wait before the next try, if there is one.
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
    fn a_request_is_repeated_as_often_as_is_safe_or_asked_for() {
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
            let mut tries = Tries::new(policy, is_idempotent, pods);
            assert_eq!(std::iter::from_fn(|| tries.next(outcome)).count(), expect, "{policy:?} {outcome:?}");
        }
    }
}
