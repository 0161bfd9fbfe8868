//! Lets a write in an idle single-member cluster share its fsync with its [time record](crate::mvcc::times).
//!
//! Otherwise the periodic task would propose the time record up to a second later, doubling the fsyncs of an
//! idle store. The task remains the fallback if a write's time record is lost or is ordered before the write.

use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};

use super::Handle;
use crate::auth::Caller;
use crate::machine::command::Command;

/// A single-use permit that lets a write also record the wall-clock time of its revision.
#[derive(Default)]
pub(super) struct Permit {
    /// A clock reading in Unix milliseconds that is not behind the recorded revision times, or 0 if no permit
    /// is available.
    unix_ms: AtomicU64,
    /// The newest revision when the permit was last granted.
    revision: AtomicI64,
}

impl Permit {
    /// Grants the permit. The caller has verified that `unix_ms` is not behind the recorded times.
    ///
    /// The permit allows one write to propose a time record. At most one permit is granted per revision.
    /// Otherwise, no-op writes would keep adding time records that compaction cannot remove.
    pub(super) fn grant(&self, revision: i64, unix_ms: u64) {
        if self.revision.swap(revision, Ordering::Relaxed) != revision {
            self.unix_ms.store(unix_ms, Ordering::Relaxed);
        }
    }

    fn take(&self) -> Option<u64> {
        // Load before swapping, so that a busy store does not keep writing to a shared cache line.
        let is_granted = self.unix_ms.load(Ordering::Relaxed) != 0;
        is_granted.then(|| self.unix_ms.swap(0, Ordering::Relaxed)).filter(|unix_ms| *unix_ms != 0)
    }
}

impl Handle {
    /// Returns the timestamp to record for a write that starts now, if any.
    pub(super) fn time_for_write(&self) -> Option<u64> {
        let verified = self.shared.time_permit.take()?;
        let now = self.unix_ms();
        let applies = matches!(self.caller(), Caller::Trusted) && self.raft().is_whole_group();
        // Round up so that a read as of an earlier instant in this millisecond does not see the write.
        (applies && now >= verified).then_some(now.saturating_add(1))
    }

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
