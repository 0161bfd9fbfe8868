//! Round-robin endpoint selection.
//!
//! An endpoint that is unreachable, unresponsive or leaderless is skipped for a cooldown period, so that
//! requests do not keep waiting on it. After that, one request at a time probes whether it has recovered.

use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use tokio::time::Instant;
use tonic::transport::Channel;

use crate::limits::REMOTE_COOLDOWN;

#[derive(Debug)]
pub(super) struct Endpoints {
    members: Vec<Endpoint>,
    next: AtomicUsize,
    started: Instant,
}

#[derive(Debug)]
struct Endpoint {
    channel: Channel,
    /// When the cooldown ends, in milliseconds since the client was created. 0 while the endpoint is healthy.
    cooldown_until: AtomicU64,
}

impl Endpoints {
    pub(super) fn new(channels: Vec<Channel>) -> Self {
        let members = channels.into_iter().map(|channel| Endpoint { channel, cooldown_until: 0.into() });
        Self { members: members.collect(), next: AtomicUsize::new(0), started: Instant::now() }
    }

    pub(super) fn count(&self) -> usize {
        self.members.len()
    }

    /// Returns the index and channel of the next endpoint. Returns one even if all are in cooldown.
    pub(super) fn next(&self) -> (usize, Channel) {
        let (first, count, now) = (self.next.fetch_add(1, Ordering::Relaxed), self.count(), self.now_ms());
        let mut turns = (0..count).map(|step| first.wrapping_add(step) % count);
        let at = turns.find(|at| self.try_select(*at, now)).unwrap_or(first % count);
        (at, self.members[at].channel.clone())
    }

    fn try_select(&self, at: usize, now: u64) -> bool {
        let cooldown_until = &self.members[at].cooldown_until;
        let until = cooldown_until.load(Ordering::Relaxed);
        let tries = || {
            let tried = cooldown_until.compare_exchange(
                until,
                now + cooldown_ms(),
                Ordering::Relaxed,
                Ordering::Relaxed,
            );
            tried.is_ok()
        };
        until == 0 || until <= now && tries()
    }

    /// Records whether an endpoint is healthy, which ends or starts its cooldown.
    pub(super) fn set_healthy(&self, at: usize, is_healthy: bool) {
        let until = if is_healthy { 0 } else { self.now_ms() + cooldown_ms() };
        let cooldown_until = &self.members[at].cooldown_until;
        // The value rarely changes, so skip redundant stores to avoid cache contention.
        if cooldown_until.load(Ordering::Relaxed) != until {
            cooldown_until.store(until, Ordering::Relaxed);
        }
    }

    fn now_ms(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX / 2)
    }
}

fn cooldown_ms() -> u64 {
    REMOTE_COOLDOWN.as_millis() as u64
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_unhealthy_endpoint_cools_down_and_is_probed_once() {
        let channel = || Channel::from_static("http://127.0.0.1:1").connect_lazy();
        let endpoints = Endpoints::new(vec![channel(), channel(), channel()]);
        let turns = |count: usize| (0..count).map(|_| endpoints.next().0).collect::<Vec<_>>();
        assert_eq!(turns(4), [0, 1, 2, 0]);
        endpoints.set_healthy(1, false);
        assert_eq!(turns(5), [2, 2, 0, 2, 2]);
        tokio::time::advance(REMOTE_COOLDOWN).await;
        assert_eq!(turns(4), [0, 1, 2, 0], "one tries it");
        assert_eq!(turns(3), [2, 2, 0], "and the others do not wait for what comes of it");
        endpoints.set_healthy(1, true);
        assert_eq!(turns(3), [1, 2, 0]);
        (0..3).for_each(|at| endpoints.set_healthy(at, false));
        assert_eq!(turns(3), [1, 2, 0], "there is nobody else");
    }
}
