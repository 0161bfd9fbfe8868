//! Per-peer metrics and reachability.

use std::sync::atomic::{AtomicU8, AtomicU64, Ordering};
use std::time::Duration;

use super::{Distribution, Histogram};

/// Whether a peer is responding. The leader tracks all members, and a follower tracks only the leader.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Reachability {
    /// No information is available.
    #[default]
    Unknown,
    /// The peer is not responding.
    Unreachable,
    /// The peer is responding.
    Reachable,
}

/// The metrics of one peer.
#[derive(Debug)]
pub struct PeerMetrics {
    round_trips: Histogram,
    sent_bytes: AtomicU64,
    received_bytes: AtomicU64,
    failures: AtomicU64,
    losses: AtomicU64,
    reachability: AtomicU8,
}

/// A point-in-time copy of [`PeerMetrics`].
#[derive(Clone, Debug)]
pub struct PeerSample {
    /// Heartbeat round-trip times, measured while this member is the leader.
    pub round_trips: Distribution,
    /// Message bytes sent to the peer.
    pub sent_bytes: u64,
    /// Message bytes received from the peer.
    pub received_bytes: u64,
    /// The number of requests or streams that were not delivered or got no response.
    pub failures: u64,
    /// How many times the peer became unreachable.
    pub losses: u64,
    /// Whether the peer is responding.
    pub reachability: Reachability,
}

impl Default for PeerMetrics {
    fn default() -> Self {
        Self {
            // The buckets match those of the equivalent etcd metric.
            round_trips: Histogram::new(Duration::from_micros(100)),
            sent_bytes: AtomicU64::new(0),
            received_bytes: AtomicU64::new(0),
            failures: AtomicU64::new(0),
            losses: AtomicU64::new(0),
            reachability: AtomicU8::new(Reachability::Unknown as u8),
        }
    }
}

impl PeerMetrics {
    pub(crate) fn sent(&self, bytes: usize) {
        self.sent_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    pub(crate) fn received(&self, bytes: usize) {
        self.received_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    pub(crate) fn failed(&self) {
        self.failures.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn record_round_trip(&self, duration: Duration) {
        self.round_trips.observe(duration);
    }

    pub(crate) fn reachability(&self) -> Reachability {
        match self.reachability.load(Ordering::Relaxed) {
            found if found == Reachability::Unreachable as u8 => Reachability::Unreachable,
            found if found == Reachability::Reachable as u8 => Reachability::Reachable,
            _ => Reachability::Unknown,
        }
    }

    /// Updates the reachability. The update is not atomic, so only one task may call this.
    pub(crate) fn set_reachability(&self, now: Reachability) {
        if now == Reachability::Unreachable && self.reachability() == Reachability::Reachable {
            self.losses.fetch_add(1, Ordering::Relaxed);
        }
        self.reachability.store(now as u8, Ordering::Relaxed);
    }

    /// Returns the current values.
    pub fn sample(&self) -> PeerSample {
        PeerSample {
            round_trips: self.round_trips.distribution(),
            sent_bytes: self.sent_bytes.load(Ordering::Relaxed),
            received_bytes: self.received_bytes.load(Ordering::Relaxed),
            failures: self.failures.load(Ordering::Relaxed),
            losses: self.losses.load(Ordering::Relaxed),
            reachability: self.reachability(),
        }
    }
}
