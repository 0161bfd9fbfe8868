//! Lets a [time record](crate::mvcc::times) share the fsync of the writes that it dates.
//!
//! Otherwise the periodic task would propose the time record up to a second later, doubling the fsyncs of an
//! idle store. The task remains the fallback for later writes, and if a time record is lost.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

use super::Handle;
use crate::clock::Clock;
use crate::machine::command::Command;

/// A single-use permit that lets the leader end a batch of writes with a time record.
#[derive(Default)]
pub(super) struct Permit {
    /// A clock reading in Unix milliseconds that is not behind the recorded revision times, or 0 if no permit
    /// is available.
    unix_ms: AtomicU64,
    /// The newest revision when the permit was last granted.
    revision: AtomicI64,
}

impl Permit {
    /// Creates the permit that decides which of the batches of `raft` get a time record.
    pub(super) fn attached_to(raft: &raft::Handle, clock: Clock) -> Arc<Self> {
        let permit = Arc::new(Self::default());
        let shared = Arc::clone(&permit);
        raft.set_batch_trailer(move || {
            let (verified, now) = (shared.take()?, clock());
            // Round up so that a read as of an earlier instant in this millisecond does not see the writes.
            let unix_ms = (now >= verified).then_some(now.saturating_add(1))?;
            Command::RecordTime { unix_ms }.encode().ok()
        });
        permit
    }

    /// Grants the permit. The caller has verified that `unix_ms` is not behind the recorded times.
    ///
    /// The permit allows one time record. At most one permit is granted per revision.
    /// Otherwise, no-op writes would keep adding time records that compaction cannot remove.
    pub(super) fn grant(&self, revision: i64, unix_ms: u64) {
        if self.revision.swap(revision, Ordering::Relaxed) != revision {
            self.unix_ms.store(unix_ms, Ordering::Relaxed);
        }
    }

    /// Revokes the permit, because another leader may record later times.
    pub(super) fn revoke(&self) {
        self.unix_ms.store(0, Ordering::Relaxed);
    }

    fn take(&self) -> Option<u64> {
        // Load before swapping, so that a busy store does not keep writing to a shared cache line.
        let is_granted = self.unix_ms.load(Ordering::Relaxed) != 0;
        is_granted.then(|| self.unix_ms.swap(0, Ordering::Relaxed)).filter(|unix_ms| *unix_ms != 0)
    }
}

impl Handle {
    /// Proposes a record that associates the current revision with `unix_ms`.
    pub(super) async fn record_time(&self, unix_ms: u64) {
        if let Err(error) = self.propose(&Command::RecordTime { unix_ms }).await {
            tracing::debug!(%error, "failed to record the revision time; will retry");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_revision_gets_one_permit() {
        let permit = Permit::default();
        for (revision, unix_ms, expected) in [(5, 10, Some(10)), (5, 20, None), (6, 30, Some(30))] {
            permit.grant(revision, unix_ms);
            assert_eq!((permit.take(), permit.take()), (expected, None));
        }
    }
}
