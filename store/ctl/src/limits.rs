//! All limits of this crate, with their units and rationale. They keep resource usage bounded (invariant S8).

use std::time::Duration;

/// Backoff for retrying a watch, mirror or lease renewal on another member.
pub const RETRY: retry::Policy = retry::FAILOVER.up_to(Duration::from_millis(500));

/// A startup failure is attributed to a full disk if fewer bytes than this are free. The threshold allows for
/// the few files that a member writes before it starts serving.
pub const START_BYTES_MIN: u64 = 16 << 20;

/// A disk with fewer free inodes counts as full at startup.
pub const START_INODES_MIN: u64 = 64;

/// Seconds between compactions with `--auto-compaction-mode=revision`, as in etcd. Paginated lists and resumed
/// watches on a busy store depend on this pause.
pub const REVISION_COMPACTION_INTERVAL_S: u64 = 300;
