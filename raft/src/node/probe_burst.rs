//! Tests the capacity of a leader that responds late.
//!
//! A leader with a small CPU quota responds to a single probe in time, although a write takes it a second. A
//! shorter timeout would also fail a distant or busy leader. Concurrent probes distinguish them: they share
//! one round trip and one wait for the CPU, but each uses a part of the quota.

use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};

use crate::limits;

/// The timing of a successful probe.
#[derive(Clone, Copy)]
pub(super) struct Response {
    pub(super) waited: Duration,
    /// Whether a burst accompanies the next probe.
    pub(super) is_late: bool,
}

/// Probes one leader, and adds a burst of probes after each late response.
#[derive(Default)]
pub(super) struct ProbeBurst {
    /// The shortest response time, which estimates the network's round-trip time.
    fastest: Option<Duration>,
    was_late: bool,
    has_timed_out: bool,
    /// The burst outlives a timeout, because an HTTP/2 server closes a connection that resets many streams.
    pending: JoinSet<bool>,
}

impl ProbeBurst {
    /// Returns `None` unless a call of `probe` succeeds, and any burst completes, before `until`.
    pub(super) async fn send<F>(&mut self, probe: impl Fn() -> F, until: Instant) -> Option<Response>
    where
        F: Future<Output = bool> + Send + 'static,
    {
        let begin = Instant::now();
        if self.was_late && self.pending.is_empty() {
            self.pending = (0..limits::BURST_PROBES).map(|_| probe()).collect();
        }
        let (single, pending) = (probe(), &mut self.pending);
        let all = async {
            let succeeded = single.await;
            while pending.join_next().await.is_some() {}
            succeeded
        };
        let outcome = timeout_at(until, all).await;
        let had_timed_out = std::mem::replace(&mut self.has_timed_out, outcome.is_err());
        let (succeeded, waited) = (outcome.ok()?, begin.elapsed());
        let fastest = self.fastest.unwrap_or(waited).min(waited);
        // After a timeout, `waited` is only the end of a longer wait.
        self.was_late = succeeded && (had_timed_out || waited - fastest > limits::PROBE_LATE);
        if succeeded {
            self.fastest = Some(fastest);
        }
        succeeded.then_some(Response { waited, is_late: self.was_late })
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use futures::FutureExt;
    use tokio::time::sleep_until;

    use super::*;

    /// Each round is a delay that concurrent probes share and a service time per probe, in milliseconds.
    /// Returns `.` for each success and `x` for each failure, and the number of bursts.
    async fn run(rounds: &[(u64, u64)]) -> (String, usize) {
        let (mut burst, mut results) = (ProbeBurst::default(), String::new());
        let (busy_until, sent) = (Cell::new(Instant::now()), Cell::new(0));
        for &(delay, service) in rounds {
            let probe = || {
                sent.set(sent.get() + 1);
                busy_until.set(busy_until.get().max(Instant::now()) + Duration::from_millis(service));
                sleep_until(busy_until.get() + Duration::from_millis(delay)).map(|()| true)
            };
            let until = Instant::now() + Duration::from_millis(333);
            results.push(if burst.send(probe, until).await.is_some() { '.' } else { 'x' });
            sleep_until(until).await;
        }
        (results, (sent.get() - rounds.len()) / limits::BURST_PROBES)
    }

    #[tokio::test(start_paused = true)]
    async fn a_throttled_leader_fails_although_it_responds_to_single_probes() {
        let throttled = (50, 30);
        assert_eq!(run(&[(1, 0), throttled, throttled, throttled, throttled]).await, ("..xxx".into(), 1));
    }

    #[tokio::test(start_paused = true)]
    async fn a_busy_leader_passes_and_gets_no_bursts_after_it_recovers() {
        assert_eq!(run(&[(1, 0), (200, 1), (200, 1), (1, 0), (1, 0)]).await, (".....".into(), 2));
    }

    #[tokio::test(start_paused = true)]
    async fn the_response_that_ends_a_stall_is_late() {
        assert_eq!(run(&[(1, 0), (334, 0), (1, 0), (1, 0), (1, 0)]).await, (".x...".into(), 1));
    }

    #[tokio::test(start_paused = true)]
    async fn a_distant_leader_gets_no_bursts() {
        assert_eq!(run(&[(290, 0), (300, 0), (290, 0)]).await, ("...".into(), 0));
    }
}
