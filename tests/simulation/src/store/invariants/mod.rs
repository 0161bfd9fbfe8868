//! The store invariants, one per file. Most are checked on every event; the rest at the end of a run.

pub mod committed;
pub mod convergence;
pub mod hashes;
pub mod leaders;
pub mod leases;
pub mod linearizable;
pub mod logs;
pub mod majority;
pub mod reads;
pub mod revisions;
pub mod votes;
pub mod watches;
