//! Bugs that destroyed data, switched on one at a time to show that the recovery simulation finds them.
//!
//! Without the feature `known-bugs`, which only that simulation enables, [`is_on`] is always false. The numbers are those of the table
//! in `docs/testing.md`.

use std::sync::atomic::{AtomicU8, Ordering};

/// A bug.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Bug {
    /// A server that has lost its store founds an empty cluster.
    R1 = 1,
    /// A restored cluster erases a volume that was undeleted after the backup.
    R2 = 2,
    /// A node executes the order to erase a volume that has been undeleted since.
    R3 = 3,
    /// A rollback ignores the claims that controllers will delete because of it.
    R4 = 4,
}

static ACTIVE: AtomicU8 = AtomicU8::new(0);

/// Switches one bug on for the whole process, or all off.
pub fn switch(bug: Option<Bug>) {
    assert!(bug.is_none() || cfg!(feature = "known-bugs"), "this build lacks the feature `known-bugs`");
    ACTIVE.store(bug.map_or(0, |bug| bug as u8), Ordering::SeqCst);
}

/// Whether the bug is switched on.
#[inline]
pub fn is_on(bug: Bug) -> bool {
    cfg!(feature = "known-bugs") && ACTIVE.load(Ordering::Relaxed) == bug as u8
}
