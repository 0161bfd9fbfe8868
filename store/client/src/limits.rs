//! All limits of this crate, with their units and rationale. They keep resource usage bounded (invariant S8).

use std::time::Duration;

/// Maximum length of each of a transaction's three lists. The API server's bulk deletes need more than etcd's
/// default of 128, but one command must stay a small part of a Raft batch.
pub const TXN_OPS_MAX: usize = 4096;

/// Maximum comparisons and operations in a transaction and its nested transactions. It is what fits in etcd's
/// default request size at 24 bytes each, and keeps their framing within the 2 MiB that a command has for it.
pub const TXN_TOTAL_OPS_MAX: usize = 65_536;

/// Maximum transaction nesting depth. Deep nesting is not useful, and recursion must be bounded.
pub const TXN_DEPTH_MAX: usize = 16;

/// Maximum key size in bytes. etcd limits only the request size, but a separate limit is needed here because
/// every watch and every change holds its key in memory.
pub const KEY_BYTES_MAX: usize = 64 * 1024;

/// Maximum bytes of keys and values per transaction. Leaves headroom above the largest Kubernetes object (3
/// MiB).
pub const TXN_BYTES_MAX: usize = 8 * 1024 * 1024;

/// Maximum lease TTL in seconds (285 years). Matches etcd.
pub const LEASE_TTL_S_MAX: i64 = 9_000_000_000;

/// Maximum messages buffered per watch in the memory store before the watch is canceled as slow.
pub const MEMORY_WATCH_MESSAGES_MAX: usize = 4096;

/// Maximum response size from a remote store, in bytes. Matches etcd's client.
pub const REMOTE_RESPONSE_BYTES_MAX: usize = i32::MAX as usize;

/// Interval between progress requests for a remote watch that wants progress notifications.
pub const REMOTE_PROGRESS_INTERVAL: Duration = Duration::from_millis(250);

/// Backoff for resuming a remote watch. The watch delivers no changes in the meantime.
pub const REMOTE_RETRY: retry::Policy = retry::FAILOVER.up_to(Duration::from_millis(100));

/// How long to avoid an unresponsive endpoint if others are available.
pub const REMOTE_COOLDOWN: Duration = Duration::from_secs(5);

/// Timeout for a login, which involves password hashing and blocks other requests.
pub const REMOTE_LOGIN_TIMEOUT: Duration = Duration::from_secs(5);

/// Maximum logins per request, or consecutive logins per watch. A token may expire mid-request, but if fresh
/// tokens keep being rejected, more will not help.
pub const REMOTE_LOGINS_MAX: usize = 3;

/// Maximum length in bytes of the author name recorded with a transaction, enough for two user names. It must
/// never be lowered, because existing Raft logs may contain commands with authors this long.
pub const AUTHOR_BYTES_MAX: usize = 600;

/// Maximum changes per page of history. The changes carry no values, so a page is about 1 MB.
pub const CHANGES_PER_PAGE_MAX: usize = 10_000;
