//! Bugs that other consensus and watch implementations had, switched on one at a time to show that the tests
//! find them.
//!
//! The bugs are only compiled with the feature `known-bugs`, which nothing but those tests asks for, and inactive until
//! one is switched on. The numbers are those of the table in `docs/testing.md`.

use std::sync::atomic::{AtomicU8, Ordering};

/// A bug.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Bug {
    /// In a group of four or more, the leader counts an acknowledgement of one member for others, too.
    M1 = 1,
    /// An acknowledgement of a member whose log was truncated counts for everything that it was sent.
    M2 = 2,
    /// A vote is sent before it is durable, and entries of its term are written before it.
    M3 = 3,
    /// Entries are acknowledged before they are synced.
    M4 = 4,
    /// The applied index is written separately from the changes of the commands.
    M5 = 5,
    /// A linearizable read is served before a quorum has confirmed the leader.
    M6 = 6,
    /// A leader serves reads under its lease, even after it has asked another member to take over.
    M7 = 7,
    /// A watch reports progress before the changes up to that revision.
    M8 = 8,
    /// After a member has restored a snapshot, a watch repeats changes that it had sent already.
    M9 = 9,
    /// A watch that is behind loses the changes that do not fit into its queue.
    M10 = 10,
    /// A compaction removes the deletion that happened at the compacted revision.
    M11 = 11,
    /// After a restart the revision is that of the newest key, though later revisions were compacted.
    M12 = 12,
    /// A watch with a start revision in the future gets changes from before it.
    M13 = 13,
    /// Whether a read in a transaction is refused as compacted depends on what this member has already removed.
    M14 = 14,
    /// A member that leads no more ends leases.
    M15 = 15,
    /// A member that lost its disks takes part under its old id.
    M16 = 16,
    /// A failed sync is tried again.
    M17 = 17,
    /// A damaged log is taken for a shorter one.
    M18 = 18,
}

static ACTIVE: AtomicU8 = AtomicU8::new(0);

/// Switches one on, or all off.
pub fn switch(bug: Option<Bug>) {
    assert!(bug.is_none() || cfg!(feature = "known-bugs"), "this build lacks the feature `known-bugs`");
    ACTIVE.store(bug.map_or(0, |bug| bug as u8), Ordering::SeqCst);
}

/// Whether it is on.
pub fn is_on(bug: Bug) -> bool {
    ACTIVE.load(Ordering::Relaxed) == bug as u8
}
