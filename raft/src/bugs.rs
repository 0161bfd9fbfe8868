//! Known bugs from other consensus and watch implementations, injected one at a time to check that the tests
//! detect them.
//!
//! The bugs are compiled only with the test-only feature `known-bugs`, and stay inactive until enabled. Their
//! numbers match the table in `docs/testing.md`.

use std::sync::atomic::{AtomicU8, Ordering};

/// An injectable bug.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Bug {
    /// In a group of four or more, the leader also counts one member's acknowledgment for other members.
    M1 = 1,
    /// An acknowledgment from a member whose log was truncated is counted for all entries sent to it.
    M2 = 2,
    /// A vote is sent before it is durable, and entries from its term are written ahead of the vote.
    M3 = 3,
    /// Entries are acknowledged before they are synced.
    M4 = 4,
    /// The applied index is not written atomically with the commands' changes.
    M5 = 5,
    /// A linearizable read is served before a quorum has confirmed the leader.
    M6 = 6,
    /// A leader serves reads under its lease, even after it has asked another member to take over.
    M7 = 7,
    /// A watch sends a progress notification before delivering the changes up to that revision.
    M8 = 8,
    /// After a member has restored a snapshot, a watch repeats changes that it had sent already.
    M9 = 9,
    /// A watch that is behind loses the changes that do not fit into its queue.
    M10 = 10,
    /// A compaction removes the deletion that happened at the compacted revision.
    M11 = 11,
    /// After a restart, the store's revision falls back to the newest key's revision, ignoring later
    /// revisions that were compacted.
    M12 = 12,
    /// A watch with a future start revision receives changes from earlier revisions.
    M13 = 13,
    /// A read in a transaction fails with a "compacted" error depending on the local member's physical
    /// compaction progress, so members can disagree on the result.
    M14 = 14,
    /// A deposed leader still expires leases.
    M15 = 15,
    /// A member that lost its data rejoins under its old ID.
    M16 = 16,
    /// A failed fsync is retried.
    M17 = 17,
    /// A corrupted log is silently treated as a shorter one.
    M18 = 18,
}

static ACTIVE: AtomicU8 = AtomicU8::new(0);

/// Enables one bug, or disables all bugs if `bug` is `None`.
pub fn switch(bug: Option<Bug>) {
    assert!(bug.is_none() || cfg!(feature = "known-bugs"), "this build lacks the feature `known-bugs`");
    ACTIVE.store(bug.map_or(0, |bug| bug as u8), Ordering::SeqCst);
}

/// Whether `bug` is enabled.
pub fn is_on(bug: Bug) -> bool {
    ACTIVE.load(Ordering::Relaxed) == bug as u8
}
