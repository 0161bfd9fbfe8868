//! What a simulation can replace below a member: the database, the disk and network of Raft, and the clock.

use std::sync::Arc;

use crate::clock::Clock;
use crate::engine::Engine;
use crate::level::Level;

/// What a member is built on. The default is the real thing: RocksDB in the data directory, threads, sockets and the
/// clock of the machine.
#[derive(Clone, Default)]
pub struct Seams {
    /// The database; RocksDB if `None`.
    pub engine: Option<Arc<dyn Engine>>,
    /// The data of an in-memory member; empty if `None`. To restart a member after it has stopped, pass the same value again.
    pub memory: Option<crate::Memory>,
    /// The disk and the network of Raft, and where work runs that waits for the disk.
    pub raft: raft::Environment,
    /// Sizes, if they are not to be the usual ones.
    pub sizes: Option<Sizes>,
    /// The time of day; the clock of the machine if `None`.
    pub clock: Option<Clock>,
    /// The highest [level](crate::level) that the member knows, if it is to behave like an older version of this
    /// program.
    pub level: Option<Level>,
}

/// Sizes that a simulation makes small, so that a short run reaches them often.
#[derive(Clone, Copy, Debug)]
pub struct Sizes {
    /// Bytes of one segment of the log.
    pub log_segment_bytes: u64,
    /// Bytes of the log that are kept for slow members, although the state has been flushed.
    pub log_keep_bytes: u64,
    /// Milliseconds for which the log also keeps what a member lacks that does not answer.
    pub log_keep_absent_ms: u64,
    /// Bytes of commands after which the state is flushed to disk.
    pub snapshot_bytes: u64,
}
