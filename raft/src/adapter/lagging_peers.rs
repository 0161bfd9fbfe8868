//! Tracks which log entries the leader must retain for lagging members.
//!
//! openraft never purges entries that it is replicating, however many there are. But it retains nothing for a
//! member that is receiving a snapshot, so entries written during the transfer could be purged and the member
//! would need snapshots forever. The snapshot sender therefore registers a claim, which prevents purging the
//! entries that follow the snapshot. Conversely, if a lagging member makes the log grow too large, its
//! replication stream is closed and openraft sends it a snapshot. [`retention`](crate::log::retention) sets
//! the size limit.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::limits;
use crate::member::MemberId;

/// A cheaply cloneable handle to the shared table of log retention claims and replication streams.
#[derive(Clone, Default)]
pub(crate) struct LaggingPeers {
    table: Arc<Mutex<Table>>,
}

#[derive(Default)]
struct Table {
    claims: BTreeMap<MemberId, Claim>,
    /// The number of log retention claims issued so far, used to give each claim a unique ID.
    count: u64,
    /// Tokens that close each member's replication stream when canceled.
    streams: BTreeMap<MemberId, CancellationToken>,
}

/// Retains the entries that follow a snapshot.
struct Claim {
    number: u64,
    /// The first index that the snapshot does not cover.
    first: u64,
    /// When the snapshot transfer completed or was aborted.
    ended: Option<Instant>,
}

/// Retains log entries for a peer while a snapshot is being sent to it.
pub(super) struct ClaimGuard {
    lagging: LaggingPeers,
    target: MemberId,
    number: u64,
}

impl LaggingPeers {
    /// Retains entries from index `first` onward while a snapshot is sent to `target`.
    pub(super) fn claim(&self, target: MemberId, first: u64) -> ClaimGuard {
        let mut table = self.table.lock();
        table.count += 1;
        let number = table.count;
        table.claims.insert(target, Claim { number, first, ended: None });
        ClaimGuard { lagging: self.clone(), target, number }
    }

    /// Returns the lowest log index that must be retained for a snapshot receiver.
    pub(super) fn first_needed(&self) -> Option<u64> {
        let claims = &mut self.table.lock().claims;
        // After a snapshot transfer ends, keep retaining the entries that follow it for a grace period, until
        // openraft learns that the snapshot arrived and retains them itself.
        claims.retain(|_, claim| claim.ended.is_none_or(|at| at.elapsed() < limits::IMAGE_CLAIM_GRACE));
        claims.values().map(|claim| claim.first).min()
    }

    /// Registers a replication stream to a member. The stream must close when the returned token is canceled.
    pub(super) fn register_stream(&self, target: MemberId) -> CancellationToken {
        let end = CancellationToken::new();
        self.table.lock().streams.insert(target, end.clone());
        end
    }

    /// Closes the replication stream to a member so that it is sent a snapshot.
    pub(super) fn end_stream(&self, target: MemberId) {
        if let Some(stream) = self.table.lock().streams.remove(&target) {
            stream.cancel();
        }
    }
}

impl Drop for ClaimGuard {
    fn drop(&mut self) {
        // A newer log retention claim for this member may have replaced this one.
        if let Some(claim) = self.lagging.table.lock().claims.get_mut(&self.target)
            && claim.number == self.number
        {
            claim.ended = Some(Instant::now());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_snapshot_pins_later_entries_until_shortly_after_completion() {
        let lagging = LaggingPeers::default();
        assert_eq!(lagging.first_needed(), None);
        let (one, other) = (lagging.claim(MemberId(1), 7), lagging.claim(MemberId(2), 9));
        assert_eq!(lagging.first_needed(), Some(7));
        drop(one);
        assert_eq!(lagging.first_needed(), Some(7));
        tokio::time::advance(limits::IMAGE_CLAIM_GRACE).await;
        assert_eq!(lagging.first_needed(), Some(9));
        drop(other);
        let again = lagging.claim(MemberId(2), 12);
        assert_eq!(lagging.first_needed(), Some(12));
        let newer = lagging.claim(MemberId(2), 15);
        drop(again);
        tokio::time::advance(limits::IMAGE_CLAIM_GRACE).await;
        assert_eq!(
            lagging.first_needed(),
            Some(15),
            "the end of the older snapshot does not end the newer claim"
        );
        drop(newer);
        tokio::time::advance(limits::IMAGE_CLAIM_GRACE).await;
        assert_eq!(lagging.first_needed(), None);
    }

    #[test]
    fn only_the_stream_of_one_member_is_ended() {
        let lagging = LaggingPeers::default();
        let first = lagging.register_stream(MemberId(1));
        lagging.end_stream(MemberId(2));
        assert!(!first.is_cancelled());
        lagging.end_stream(MemberId(1));
        assert!(first.is_cancelled());
        assert!(!lagging.register_stream(MemberId(1)).is_cancelled());
    }
}
