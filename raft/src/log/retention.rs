//! Decides how many entries to retain after the state machine has flushed them.
//!
//! Retained entries let slow or briefly offline members catch up without a full snapshot. This module only
//! decides: the group purges the log, and the [`journal`](super::journal) removes segments.

use std::time::Duration;

use crate::limits::PURGE_ENTRIES_MIN;

/// The retention policy configured in [`Options`](crate::Options).
#[derive(Clone, Copy, Debug)]
pub(crate) struct Retention {
    /// The number of recent entries to retain.
    pub(crate) entries: u64,
    /// The size limit in bytes for the retained entries. It takes precedence over `entries`.
    pub(crate) bytes: u64,
    /// The size limit in bytes for the entries that lagging members need.
    pub(crate) lagging_bytes: u64,
    /// How long to retain the entries that an unresponsive member still needs.
    pub(crate) absent: Duration,
    /// Whether disk space is low, in which case retention is minimized.
    pub(crate) short_of_space: bool,
}

/// The log indexes that determine how much of the log can be purged, collected from the log, the state
/// machine and the followers. Each field is the first index after the boundary that it describes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LogPositions {
    /// All entries before this index are durable in the state machine.
    pub(crate) durable: u64,
    /// All entries before this index have been purged.
    pub(crate) purged: u64,
    /// The first index of the log suffix that fits in [`Retention::bytes`], or `None` if the whole log fits.
    pub(crate) within_bytes: Option<u64>,
    /// The first entry that another member needs.
    pub(crate) needed: Option<u64>,
    /// The oldest index that may be retained for lagging members, or `None` if the whole log may be.
    pub(crate) claimable: Option<u64>,
}

impl Retention {
    /// The current size limit for retained recent entries.
    pub(crate) fn bytes_now(&self) -> u64 {
        if self.short_of_space { 0 } else { self.bytes }
    }

    /// The current size limit for entries retained for lagging members.
    pub(crate) fn claimable_bytes(&self) -> u64 {
        if self.short_of_space { self.bytes } else { self.lagging_bytes }
    }

    /// Returns the first index to retain, or `None` if a purge would remove too few entries. It never exceeds
    /// [`LogPositions::durable`], because crash recovery needs the unflushed entries to restore acknowledged
    /// writes (invariant S2).
    pub(crate) fn first_retained(&self, positions: &LogPositions) -> Option<u64> {
        let LogPositions { durable, purged, within_bytes, needed, claimable } = *positions;
        let within_bytes = within_bytes.unwrap_or(0).min(durable);
        let wanted = within_bytes.max(durable.saturating_sub(self.entries));
        let first = match needed {
            Some(needed) if !self.short_of_space => wanted.min(needed.max(claimable.unwrap_or(0))),
            Some(_) | None => wanted,
        };
        assert!(first <= durable, "unflushed entries stay in the log (S2)");
        // The byte limit is measured in whole segment files. A purge that frees a segment is always
        // worthwhile, however few entries it removes.
        let frees_segment = within_bytes.min(first) > purged;
        let batch = PURGE_ENTRIES_MIN.min(self.entries.max(1));
        (frees_segment || first >= purged + batch).then_some(first)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_for_lagging_members_are_retained_within_limits() {
        const KEEP: Retention = Retention {
            entries: 100,
            bytes: 1 << 20,
            lagging_bytes: 1 << 30,
            absent: Duration::ZERO,
            short_of_space: false,
        };
        const LOG: LogPositions =
            LogPositions { durable: 5000, purged: 0, within_bytes: None, needed: None, claimable: None };
        let check = |retention: Retention, positions: LogPositions, expected| {
            assert_eq!(retention.first_retained(&positions), expected, "{retention:?} {positions:?}");
        };
        check(KEEP, LOG, Some(4900));
        check(KEEP, LogPositions { durable: 50, ..LOG }, None);
        check(KEEP, LogPositions { purged: 4801, ..LOG }, None);
        check(KEEP, LogPositions { purged: 4801, within_bytes: Some(4950), ..LOG }, Some(4950));
        check(KEEP, LogPositions { within_bytes: Some(6000), ..LOG }, Some(5000));
        check(KEEP, LogPositions { needed: Some(3000), ..LOG }, Some(3000));
        check(KEEP, LogPositions { needed: Some(3000), within_bytes: Some(4950), ..LOG }, Some(3000));
        check(KEEP, LogPositions { needed: Some(3000), claimable: Some(4000), ..LOG }, Some(4000));
        check(KEEP, LogPositions { needed: Some(3000), purged: 3000, ..LOG }, None);
        let short_of_space = Retention { short_of_space: true, ..KEEP };
        check(
            short_of_space,
            LogPositions { needed: Some(3000), within_bytes: Some(4990), ..LOG },
            Some(4990),
        );
    }

    #[test]
    fn the_size_limits_shrink_when_space_is_short() {
        let (bytes, lagging_bytes) = (1 << 20, 1 << 30);
        for (short_of_space, recent, lagging) in [(false, bytes, lagging_bytes), (true, 0, bytes)] {
            let retention =
                Retention { entries: 100, bytes, lagging_bytes, absent: Duration::ZERO, short_of_space };
            assert_eq!((retention.bytes_now(), retention.claimable_bytes()), (recent, lagging));
        }
    }
}
