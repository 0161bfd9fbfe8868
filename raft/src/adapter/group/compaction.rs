//! Log compaction: flushes the state machine and purges entries that no member needs.
//!
//! [`Retention`] decides how much of the log to keep. This module collects the positions of the log, the
//! state machine and the followers, and triggers the purge in openraft.

use std::time::Duration;

use openraft::async_runtime::watch::WatchReceiver as _;

use super::consensus::{Consensus, next_index, responded_within};
use crate::adapter::lagging_peers::LaggingPeers;
use crate::error::Error;
use crate::log::Log;
use crate::log::retention::{LogPositions, Retention};
use crate::member::MemberId;

pub(crate) struct Compaction {
    pub(super) consensus: Consensus,
    pub(super) lagging: LaggingPeers,
}

impl Compaction {
    /// Flushes the state machine up to the current applied index, so that earlier entries can be purged.
    pub(crate) async fn snapshot(&self, within: Duration) -> Result<(), Error> {
        let consensus = &self.consensus;
        let target = consensus.metrics.borrow_watched().last_applied;
        let built = async {
            loop {
                let before = consensus.metrics.borrow_watched().snapshot;
                consensus.raft.trigger().snapshot().await.map_err(|fatal| consensus.fatal(&fatal))?;
                let built = consensus
                    .wait_for_metrics(|metrics| metrics.snapshot >= target || metrics.snapshot > before)
                    .await;
                built?;
                // openraft builds one snapshot at a time, so the completed one may have started before
                // `target` was applied.
                if consensus.metrics.borrow_watched().snapshot >= target {
                    return Ok(());
                }
            }
        };
        match tokio::time::timeout(within, built).await {
            Ok(built) => built,
            Err(_) => Err(Error::Unknown { action: "creating a snapshot", detail: "timed out".into() }),
        }
    }

    /// Waits until openraft's snapshot covers all entries before `next`. A timeout is not an error.
    pub(crate) async fn wait_snapshot(&self, next: u64, within: Duration) -> Result<(), Error> {
        let known = self.consensus.wait_for_metrics(|metrics| next_index(&metrics.snapshot) >= next);
        tokio::time::timeout(within, known).await.unwrap_or(Ok(()))
    }

    /// Purges entries that are durable in the state machine and that no member needs.
    pub(crate) async fn purge(&self, log: &Log, retention: &Retention) -> Result<(), Error> {
        let claimable = log.first_within(retention.claimable_bytes());
        let (positions, others) = {
            let metrics = self.consensus.metrics.borrow_watched();
            let purged = next_index(&metrics.purged);
            let others = metrics.replication.iter().flatten().filter(|(id, _)| **id != self.consensus.id.0);
            // openraft stops retaining the entries that a follower needs as soon as the follower's
            // replication stream breaks. Retain them here, or every brief interruption would require sending
            // a snapshot.
            let behind = others.clone().filter(|(id, matched)| {
                next_index(matched) >= purged && responded_within(&metrics, **id, retention.absent)
            });
            let needed = self.lagging.first_needed().into_iter();
            let positions = LogPositions {
                durable: next_index(&metrics.snapshot),
                purged,
                within_bytes: log.first_within(retention.bytes_now()),
                needed: needed.chain(behind.map(|(_, matched)| next_index(matched))).min(),
                claimable,
            };
            (positions, others.map(|(id, matched)| (MemberId(*id), next_index(matched))).collect::<Vec<_>>())
        };
        let lags = |next: u64| claimable.is_some_and(|first| next < first.min(positions.durable));
        let mut too_far = others.clone();
        too_far.retain(|(_, next)| lags(*next));
        let first = retention.first_retained(&positions);
        let Some(last) = first.and_then(|first| first.checked_sub(1)) else { return Ok(()) };
        // On a full disk, openraft's core may be blocked waiting for space (to write a vote, for example) and
        // unable to purge. Purge the log directly in that case.
        if *log.full().borrow()
            && too_far.is_empty()
            && let Some(entry) = log.read(last, last + 1, usize::MAX).await?.first()
        {
            log.purge(entry.id);
            // Close the streams of members that still need the purged entries. Otherwise openraft would keep
            // trying to read those entries instead of sending a snapshot.
            too_far = others.into_iter().filter(|(_, next)| *next <= last).collect();
        }
        let purged = self.consensus.raft.trigger().purge_log(last).await;
        purged.map_err(|fatal| self.consensus.fatal(&fatal))?;
        // openraft retains entries that it is replicating to a member until that stream is closed.
        too_far.into_iter().for_each(|(id, _)| self.lagging.end_stream(id));
        Ok(())
    }
}
