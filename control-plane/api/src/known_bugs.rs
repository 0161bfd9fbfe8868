//! Past Kontiki and Kubernetes bugs that can be re-enabled one at a time to verify that the cluster
//! simulation detects them.
//!
//! Only the simulation calls [`switch`]. Outside this workspace and in `make dist` builds, [`is_on`] is
//! always false and the bugs are compiled out. The IDs match the table in `docs/testing.md`.

#![allow(
    unexpected_cfgs,
    reason = "`.cargo/config.toml` sets `unified_features` for builds in this workspace"
)]

use std::sync::atomic::{AtomicU8, Ordering};

/// A bug that can be injected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Bug {
    /// A leader steps down after a late renewal, although no other candidate has acquired the Lease.
    K1 = 1,
    /// Each leadership term starts new informers, which leak.
    K2 = 2,
    /// A partitioned server keeps its watches open, so clients do not notice.
    K3 = 3,
    /// All unresponsive nodes are tainted for eviction at once.
    K4 = 4,
    /// A server that has just started returns 404 for custom resources.
    K5 = 5,
    /// An informer lists from a stale server, so its cache reverts to an older state (kubernetes#59848).
    K6 = 6,
    /// A dead node keeps its endpoints until its Lease has expired.
    K7 = 7,
    /// Writes from a former leader are accepted.
    K8 = 8,
    /// A server that has lost its store bootstraps an empty cluster.
    R1 = 9,
    /// A restored cluster erases a volume that was undeleted after the backup.
    R2 = 10,
    /// A node acts on a stale request to erase a volume that has since been undeleted.
    R3 = 11,
    /// A rollback ignores the PVCs that controllers will delete as a result of it.
    R4 = 12,
    /// A volume backup is reported without checking that the location has all of its data.
    V1 = 13,
    /// A restored cluster treats a node that it does not know as dead, and reverts the node's volumes.
    V2 = 14,
    /// Recovery uses an older backup, although the source of a move has newer data.
    V3 = 15,
}

static ACTIVE: AtomicU8 = AtomicU8::new(0);

/// Enables one bug for the whole process, or disables all bugs.
pub fn switch(bug: Option<Bug>) {
    ACTIVE.store(bug.map_or(0, |bug| bug as u8), Ordering::SeqCst);
}

/// Whether the bug is enabled.
#[inline]
pub fn is_on(bug: Bug) -> bool {
    cfg!(unified_features) && ACTIVE.load(Ordering::Relaxed) == bug as u8
}
