//! Named retry policies with exponential backoff and jitter.
//!
//! A [`Policy`] maps a number of consecutive failures to a delay. A [`Backoff`] counts the failures of one
//! retry loop. The loop stays with the caller, which decides what to retry, what to log and when to give up:
//!
//! ```ignore
//! let mut backoff = retry::REQUEST.backoff();
//! while let Err(error) = register().await {
//!     warn!(%error, "failed to register the node");
//!     backoff.wait().await;
//! }
//! ```
//!
//! | Policy | First delay | Maximum | Use |
//! |---|---|---|---|
//! | [`STARTUP`] | 5 ms | 50 ms | A cheap in-process call delays the start of a server |
//! | [`FAILOVER`] | 25 ms | 250 ms | Requests are blocked until the retry succeeds |
//! | [`BRIEF`] | 25 ms | 1 s | The store, a disk or a port is temporarily unavailable |
//! | [`RECONNECT`] | 100 ms | 5 s | A stream, watch or connection is reopened |
//! | [`REQUEST`] | 200 ms | 10 s | A background request or local operation is repeated |
//! | [`RESTART`] | 500 ms | 30 s | A component is restarted, or an external service is down |
//! | [`SLOW`] | 1 s | 2 min | Attempts are expensive, or the cause is unlikely to clear soon |
//!
//! Use one of these, with [`Policy::up_to`] if a deadline requires another maximum. Use [`Policy::exact`]
//! for schedules that Kubernetes defines, such as `CrashLoopBackOff`, in pure functions, and where a fixed
//! number of attempts must span a minimum time.
//!
//! Jitter only shortens a delay, so a maximum is a true bound. It comes from `rand`'s thread-local generator,
//! which the simulations seed.

use std::time::Duration;

/// For cheap in-process calls that a starting server waits for. The maximum adds directly to the start time.
pub const STARTUP: Policy = Policy::jittered(Duration::from_millis(5), Duration::from_millis(50));
/// For retries that block requests, such as those during a leader election. The maximum adds directly to the
/// failover time.
pub const FAILOVER: Policy = Policy::jittered(Duration::from_millis(25), Duration::from_millis(250));
/// For a resource that has few clients and usually recovers within seconds, such as the store or a port.
pub const BRIEF: Policy = Policy::jittered(Duration::from_millis(25), Duration::from_secs(1));
/// For reopening a stream, watch or connection. The maximum bounds how long a cache stays stale after its
/// server has recovered.
pub const RECONNECT: Policy = Policy::jittered(Duration::from_millis(100), Duration::from_secs(5));
/// For background requests and local operations. The maximum is low enough for status updates, and high
/// enough that thousands of nodes do not overload a recovering server.
pub const REQUEST: Policy = Policy::jittered(Duration::from_millis(200), Duration::from_secs(10));
/// For restarting a component, and for calls to an external service that is down.
pub const RESTART: Policy = Policy::jittered(Duration::from_millis(500), Duration::from_secs(30));
/// For attempts that are expensive, and for failures that usually need an operator.
pub const SLOW: Policy = Policy::jittered(Duration::from_secs(1), Duration::from_secs(120));

/// A delay that doubles with each consecutive failure, up to a maximum.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Policy {
    first: Duration,
    max: Duration,
    has_jitter: bool,
}

impl Policy {
    /// Creates a policy whose delays are randomly shortened by up to half, so that clients that failed
    /// together do not retry together.
    pub const fn jittered(first: Duration, max: Duration) -> Self {
        Self { first, max, has_jitter: true }
    }

    /// Creates a policy without jitter, for schedules that users observe or that pure functions compute.
    pub const fn exact(first: Duration, max: Duration) -> Self {
        Self { first, max, has_jitter: false }
    }

    /// Returns this policy with another maximum delay.
    #[must_use]
    pub const fn up_to(self, max: Duration) -> Self {
        Self { max, ..self }
    }

    /// The delay after the first failure, before jitter.
    pub const fn first(self) -> Duration {
        self.first
    }

    /// The maximum delay.
    pub const fn max(self) -> Duration {
        self.max
    }

    /// Returns the delay after `failures` consecutive failures. Zero failures count as one.
    pub fn delay(self, failures: u32) -> Duration {
        let factor = 2_u32.saturating_pow(failures.saturating_sub(1));
        let delay = self.first.saturating_mul(factor).min(self.max);
        if self.has_jitter { jitter(delay) } else { delay }
    }

    /// Starts counting the failures of a retry loop.
    pub const fn backoff(self) -> Backoff {
        Backoff { policy: self, failures: 0 }
    }
}

/// The state of one retry loop: a [`Policy`] and the number of consecutive failures.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Backoff {
    policy: Policy,
    failures: u32,
}

impl Backoff {
    /// Records a failure, and returns the delay before the next attempt.
    pub fn next_delay(&mut self) -> Duration {
        self.failures = self.failures.saturating_add(1);
        self.policy.delay(self.failures)
    }

    /// Records a failure, and returns a timer that expires when the next attempt is due.
    pub fn wait(&mut self) -> tokio::time::Sleep {
        tokio::time::sleep(self.next_delay())
    }

    /// Records a success, so that the next failure gets the first delay again.
    pub fn reset(&mut self) {
        self.failures = 0;
    }

    /// The number of failures since the last success.
    pub fn failures(&self) -> u32 {
        self.failures
    }
}

/// Randomly shortens `delay` by up to half.
pub fn jitter(delay: Duration) -> Duration {
    delay - delay.mul_f64(rand::random_range(0.0..0.5))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    const EXACT: Policy = Policy::exact(Duration::from_millis(5), Duration::from_millis(30));

    #[test]
    fn delays_double_up_to_the_maximum() {
        let delays = [0, 1, 2, 3, 4, 40, u32::MAX].map(|failures| EXACT.delay(failures).as_millis());
        assert_eq!(delays, [5, 5, 10, 20, 30, 30, 30]);
        assert_eq!(EXACT.up_to(Duration::from_secs(1)).delay(4).as_millis(), 40);
        assert_eq!(Policy::exact(Duration::MAX, Duration::MAX).delay(u32::MAX), Duration::MAX);
    }

    #[test]
    fn jitter_shortens_a_delay_by_up_to_half() {
        for policy in [STARTUP, FAILOVER, BRIEF, RECONNECT, REQUEST, RESTART, SLOW] {
            for (failures, full) in [(1, policy.first()), (u32::MAX, policy.max())] {
                let delays: BTreeSet<Duration> = (0..100).map(|_| policy.delay(failures)).collect();
                assert!(delays.len() > 50, "{policy:?}");
                assert!(delays.iter().all(|delay| (full / 2..=full).contains(delay)), "{policy:?}");
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_backoff_grows_until_it_is_reset() {
        let (mut backoff, start) = (EXACT.backoff(), tokio::time::Instant::now());
        backoff.wait().await;
        backoff.wait().await;
        assert_eq!((start.elapsed().as_millis(), backoff.failures()), (15, 2));
        backoff.reset();
        assert_eq!(backoff.next_delay().as_millis(), 5);
    }
}
