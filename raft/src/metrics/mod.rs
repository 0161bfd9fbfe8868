//! A member's counters and histograms, stored as atomics for an exporter to read.
//!
//! Timings must not affect behavior, so the member never reads them.

mod histogram;
mod peer;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::RwLock;

pub use self::histogram::{Distribution, Histogram, Recent, Timed};
pub use self::peer::{PeerMetrics, PeerSample, Reachability};
use crate::limits::PEERS_COUNTED_MAX;
use crate::member::MemberId;

/// All metrics of a member. Clones share the same counters.
#[derive(Clone, Debug, Default)]
pub struct Metrics {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    syncs: Timed,
    writes: Histogram,
    written_bytes: AtomicU64,
    peers: RwLock<BTreeMap<MemberId, Arc<PeerMetrics>>>,
    late_heartbeats: AtomicU64,
    proposals_failed: AtomicU64,
    reads_failed: AtomicU64,
    leader_changes: AtomicU64,
}

impl Default for Shared {
    fn default() -> Self {
        Self {
            // The buckets match those of the equivalent etcd metric.
            syncs: Timed::new(Duration::from_millis(1)),
            writes: Histogram::new(Duration::from_millis(1)),
            written_bytes: AtomicU64::new(0),
            peers: RwLock::default(),
            late_heartbeats: AtomicU64::new(0),
            proposals_failed: AtomicU64::new(0),
            reads_failed: AtomicU64::new(0),
            leader_changes: AtomicU64::new(0),
        }
    }
}

impl Metrics {
    /// Durations of log writes, including the fsync.
    pub fn syncs(&self) -> &Timed {
        &self.shared.syncs
    }

    /// Durations of log writes to the page cache, excluding the fsync.
    pub fn writes(&self) -> &Histogram {
        &self.shared.writes
    }

    /// Bytes written to the log since startup.
    pub fn written_bytes(&self) -> u64 {
        self.shared.written_bytes.load(Ordering::Relaxed)
    }

    /// Returns the current metrics of each peer.
    pub fn peers(&self) -> Vec<(MemberId, PeerSample)> {
        self.shared.peers.read().iter().map(|(id, peer)| (*id, peer.sample())).collect()
    }

    /// The number of heartbeats that this member sent more than one interval late while it was the leader.
    pub fn late_heartbeats(&self) -> u64 {
        self.shared.late_heartbeats.load(Ordering::Relaxed)
    }

    /// The number of failed proposals. Their commands may still have been applied.
    pub fn proposals_failed(&self) -> u64 {
        self.shared.proposals_failed.load(Ordering::Relaxed)
    }

    /// The number of linearizable read batches that timed out waiting for a leader.
    pub fn reads_failed(&self) -> u64 {
        self.shared.reads_failed.load(Ordering::Relaxed)
    }

    /// The number of leader changes observed.
    pub fn leader_changes(&self) -> u64 {
        self.shared.leader_changes.load(Ordering::Relaxed)
    }

    /// Returns a peer's metrics, which hot paths should cache. Once [`PEERS_COUNTED_MAX`] peers are tracked,
    /// further peers get metrics that are not exported.
    pub(crate) fn peer(&self, id: MemberId) -> Arc<PeerMetrics> {
        if let Some(known) = self.shared.peers.read().get(&id) {
            return Arc::clone(known);
        }
        let mut peers = self.shared.peers.write();
        if peers.len() >= PEERS_COUNTED_MAX {
            return Arc::default();
        }
        Arc::clone(peers.entry(id).or_default())
    }

    /// Drops the metrics of peers that `keep` rejects, unless they are still in use. A new member may have
    /// connections before the caller knows about it.
    pub(crate) fn retain(&self, keep: impl Fn(MemberId) -> bool) {
        let mut peers = self.shared.peers.write();
        peers.retain(|id, peer| keep(*id) || Arc::strong_count(peer) > 1);
    }

    /// Records a log write. `written_bytes` is the total since startup.
    pub(crate) fn record_write(&self, duration: Duration, written_bytes: u64) {
        self.shared.writes.observe(duration);
        self.shared.written_bytes.store(written_bytes, Ordering::Relaxed);
    }

    pub(crate) fn heartbeat_late(&self) {
        self.shared.late_heartbeats.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn proposal_failed(&self) {
        self.shared.proposals_failed.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn read_failed(&self) {
        self.shared.reads_failed.fetch_add(1, Ordering::Relaxed);
    }

    pub(crate) fn leader_changed(&self) {
        self.shared.leader_changes.fetch_add(1, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peer_is_exported_while_it_is_a_member_or_connected() {
        for (member, connections, exported) in [(true, 0, 1), (true, 1, 1), (false, 1, 1), (false, 0, 0)] {
            let metrics = Metrics::default();
            let _connections = vec![metrics.peer(MemberId(2)); connections];
            metrics.retain(|_| member);
            assert_eq!(metrics.peers().len(), exported, "member: {member}, connections: {connections}");
        }
    }
}
