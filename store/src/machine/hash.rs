//! State hashes, which members compare to verify that they have the same data (invariant S5).

use std::ops::ControlFlow;

use bytes::Bytes;
use store_client::{KeyRange, Revision};

use super::Machine;
use crate::engine::Blocking;
use crate::limits::{HASH_CHECK_BYTES_PER_STEP, HASH_CHECK_PAUSE, INSPECTION_BYTES_PER_STEP};
use crate::mvcc::{self, Failure, Revisions, check_readable, hash};

impl Machine {
    /// Returns the hash of the readable history up to `revision` (0 for the newest), and the revision range
    /// that it covers.
    pub fn hash(&self, revision: Revision) -> Result<(u32, Revisions), Failure> {
        let (revisions, (hash, current)) = self.storage.read(Blocking::Allowed, |reader, revisions| {
            check_readable(revision, revisions)?;
            let at = if revision.0 > 0 { revision.0 } else { revisions.current };
            // The hash needs all versions since the compacted revision.
            Ok((revisions.compacted, (hash::content(reader, revisions.compacted, at)?, at)))
        })?;
        Ok((hash, Revisions { current, ..revisions }))
    }

    /// Hashes all data readable between two revisions. Returns `None` if this member lacks part of that
    /// history or is [stopping](Self::stop).
    ///
    /// Throttled, so that the periodic hash checks do not affect clients. Also reads all large values to
    /// detect disk corruption. Blocks.
    pub fn hash_between(&self, requested: Revisions) -> Result<Option<u32>, mvcc::Error> {
        let hashed = self.storage.scan(&KeyRange::From(Bytes::new()), |mut scan| {
            let Revisions { current, compacted } = scan.revisions;
            if compacted > requested.compacted || current < requested.current {
                return Ok(None);
            }
            let mut bytes_since_pause = 0;
            let mut pace = |bytes| {
                bytes_since_pause += bytes;
                if bytes_since_pause < HASH_CHECK_BYTES_PER_STEP {
                    return ControlFlow::Continue(());
                }
                bytes_since_pause = 0;
                self.pause()
            };
            let Some(hash) = hash::throttled_content(scan.cursor.as_mut(), requested, &mut pace)? else {
                return Ok(None);
            };
            drop(scan.cursor);
            // The hash covers only the stored checksums of large values, so verify the values separately.
            let mut place = Bytes::new();
            while let Some(next) = scan.reader.verify(&place, INSPECTION_BYTES_PER_STEP)? {
                place = next;
                if self.pause().is_break() {
                    return Ok(None);
                }
            }
            Ok::<_, mvcc::Error>(Some(hash))
        })?;
        Ok(hashed.flatten())
    }

    /// Sleeps between steps of throttled work. Breaks if the member is stopping.
    fn pause(&self) -> ControlFlow<()> {
        std::thread::sleep(HASH_CHECK_PAUSE);
        if self.storage.is_stopping() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    }
}
