//! Bugs that Kontiki or Kubernetes had, switched on one at a time to show that the simulation of the whole cluster finds them.
//!
//! Nothing but that simulation calls [`switch`]. Outside this workspace, and in what `make dist` builds, [`is_on`] is constantly false and the
//! compiler removes the bugs. The numbers are those of the table in `docs/testing.md`.

#![allow(
    unexpected_cfgs,
    reason = "`.cargo/config.toml` sets `unified_features` for builds in this workspace"
)]

use std::sync::atomic::{AtomicU8, Ordering};

/// A bug.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Bug {
    /// A leader whose renewal is late ends its term, although nobody else has taken the Lease.
    K1 = 1,
    /// Each term starts informers of its own, and they are never freed.
    K2 = 2,
    /// A server that is cut off from its peers keeps its watches open, and clients do not notice.
    K3 = 3,
    /// All nodes that fall silent are tainted for eviction at once.
    K4 = 4,
    /// A server that has just started answers 404 for custom resources.
    K5 = 5,
    /// An informer lists from a stale server and goes back in time (kubernetes#59848).
    K6 = 6,
    /// A dead node keeps its endpoints until its Lease has expired.
    K7 = 7,
    /// Writes of a former leader are accepted.
    K8 = 8,
    /// A server that has lost its store founds an empty cluster.
    R1 = 9,
    /// A restored cluster erases a volume that was undeleted after the backup.
    R2 = 10,
    /// A node executes the order to erase a volume that has been undeleted since.
    R3 = 11,
    /// A rollback ignores the claims that controllers will delete because of it.
    R4 = 12,
}

static ACTIVE: AtomicU8 = AtomicU8::new(0);

/// Switches one bug on for the whole process, or all off.
pub fn switch(bug: Option<Bug>) {
    ACTIVE.store(bug.map_or(0, |bug| bug as u8), Ordering::SeqCst);
}

/// Whether the bug is switched on.
#[inline]
pub fn is_on(bug: Bug) -> bool {
    cfg!(unified_features) && ACTIVE.load(Ordering::Relaxed) == bug as u8
}
