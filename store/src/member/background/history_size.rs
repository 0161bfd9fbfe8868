//! Bounds history in bytes, so that a fast writer cannot fill the disk within the history window.
//!
//! Only compacted revisions can be removed, so a member compacts early once the bytes written since the last
//! compaction reach the history budget. Compaction alone erases nothing: [retention](crate::mvcc::retention)
//! decides which changes to remove. Every member monitors its own disk, but proposes the compaction through
//! Raft so that all members keep the same state (invariant S5).

use super::super::Handle;
use super::{compaction::compact, ticks};
use crate::Error;
use crate::limits::{
    HISTORY_SIZE_CHECK_INTERVAL, RETENTION_BYTES_MIN, RETENTION_CHANGE_BYTES, RETENTION_CROWDED_DIVISOR,
    RETENTION_DISK_FREE_PERCENT, RETENTION_SPARE_DIVISOR,
};

/// Marks the current revision each time half of the history budget has been written, and compacts up to the
/// previous mark. The changes between the two marks remain available to lagging watches.
pub async fn compact_by_size(member: Handle) -> Result<(), Error> {
    let position = || {
        let metrics = member.machine().metrics();
        (member.revision().0, metrics.put_bytes.get() + metrics.puts.get() * RETENTION_CHANGE_BYTES)
    };
    let (mut marked_revision, mut marked_bytes) = position();
    let mut ticks = ticks(HISTORY_SIZE_CHECK_INTERVAL);
    loop {
        ticks.tick().await;
        let (revision, bytes) = position();
        // A full member accepts no more puts, and only compaction frees the memory of deleted keys.
        let is_out_of_memory = member.shared.disk_space.is_out_of_memory();
        if !is_out_of_memory && bytes - marked_bytes < budget(&member).max(RETENTION_BYTES_MIN) / 2 {
            continue;
        }
        if marked_revision > member.machine().revisions().compacted {
            compact(&member, marked_revision).await;
        }
        (marked_revision, marked_bytes) = (revision, bytes);
    }
}

/// Returns this member's current byte budget for the history window. Changes retained after compaction have a
/// separate budget of the same size.
pub(super) fn budget(member: &Handle) -> u64 {
    let space = &member.shared.disk_space;
    let allowed = space.spare_bytes().map_or(u64::MAX, |spare| disk_budget(spare, space.total_bytes()));
    member.options().history_retention.bytes_max.min(allowed)
}

/// Returns the history budget in bytes for a disk of `total` bytes with `spare` bytes left before puts are
/// rejected.
fn disk_budget(spare: u64, total: u64) -> u64 {
    let unreserved = spare.saturating_sub(total / 100 * RETENTION_DISK_FREE_PERCENT);
    (unreserved / RETENTION_SPARE_DIVISOR).max(spare / RETENTION_CROWDED_DIVISOR).max(RETENTION_BYTES_MIN)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn history_leaves_part_of_the_disk_to_other_programs() {
        for (spare_mib, total_mib, budget_mib) in [
            (11_000, 20_000, 2000),
            (3400, 20_000, 100),
            (2000, 20_000, 16),
            (0, 20_000, 16),
            (102_400, 1_000_000, 400),
        ] {
            assert_eq!(disk_budget(spare_mib << 20, total_mib << 20) >> 20, budget_mib, "{spare_mib}");
        }
    }
}
