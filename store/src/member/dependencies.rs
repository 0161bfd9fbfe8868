//! The dependencies that a simulation can replace: the database, Raft's disk and network, and the clock.

use std::sync::Arc;

use crate::clock::Clock;
use crate::engine::Engine;
use crate::level::Level;

/// A member's replaceable dependencies. The defaults are a database in the data directory, OS threads, sockets
/// and the system clock.
#[derive(Clone, Default)]
pub struct Dependencies {
    /// The database. If `None`, the options select it, and the memory engine uses Raft's disk.
    pub engine: Option<Arc<dyn Engine>>,
    /// The data of an in-memory member; empty if `None`. To restart a member after it has stopped, pass the
    /// same value again.
    pub memory: Option<crate::Memory>,
    /// Raft's disk and network, and the executor for blocking work.
    pub raft: raft::Environment,
    /// Overrides for the log and snapshot sizes.
    pub sizes: Option<Sizes>,
    /// The wall clock. Defaults to the system clock.
    pub clock: Option<Clock>,
    /// Overrides the highest supported [level](crate::level), to emulate an older version.
    pub level: Option<Level>,
}

/// Size thresholds that simulations reduce, so that short runs reach them often.
#[derive(Clone, Copy, Debug)]
pub struct Sizes {
    /// The size of a log segment in bytes.
    pub log_segment_bytes: u64,
    /// Bytes of log retained for slow members after the state has been flushed.
    pub log_keep_bytes: u64,
    /// How long the log retains entries needed by an unresponsive member, in milliseconds.
    pub log_keep_absent_ms: u64,
    /// The state is flushed to disk after this many bytes of commands.
    pub snapshot_bytes: u64,
}
