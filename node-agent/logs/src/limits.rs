//! Limits, intervals and timeouts.

use std::time::Duration;

use jiff::SignedDuration;

/// Interval for linking, compressing and removing files and saving positions. Matches the agent's rotation
/// interval.
pub const UPKEEP: Duration = Duration::from_secs(10);
/// Consecutive maintenance passes that may find the disk full before the archive frees space itself. Allows
/// time for a few evictions.
pub const FULL_UPKEEPS_MAX: u64 = 6;
/// Percentage of the disk that the archive may retain under disk pressure. Small relative to the eviction
/// thresholds.
pub const PROTECTED_DISK_PERCENT: u64 = 1;
/// Maximum number of retained files, which bounds inode usage and the in-memory index. To enforce it, each
/// file is charged at least `1 / FILES_MAX` of the disk budget.
pub const FILES_MAX: u64 = 10_000;
/// Per-file disk overhead for the directory, the pod metadata and the last partial block.
pub const FILE_OVERHEAD_BYTES: u64 = 12 << 10;
/// Assumed compression ratio for files that are not yet compressed.
pub const COMPRESSION_EXPECTED: u64 = 8;
/// Size of a compression block. Part of the on-disk format.
pub const BLOCK_BYTES: u64 = 256 << 10;
/// Zstandard's default compression level, which compresses hundreds of megabytes per second.
pub const COMPRESSION_LEVEL: i32 = 3;
/// Maximum amount by which a line's timestamp may exceed the file's mtime, which uses a coarse clock.
pub const MODIFIED_SLACK: SignedDuration = SignedDuration::from_secs(1);
/// Maximum size of a line reassembled from the runtime's 16 KiB fragments. Longer lines are split.
pub const LINE_BYTES_MAX: usize = 256 << 10;
/// Maximum size of a pod's retained labels, which are forwarded with every line.
pub const LABELS_BYTES_MAX: usize = 8 << 10;
/// Maximum size of an owner's kind and name, which are forwarded with every line. The API does not limit the
/// length of owner references.
pub const OWNER_BYTES_MAX: usize = 63 + 253;

/// Maximum concurrent searches. Each uses a thread and a few megabytes.
pub const SEARCHES_MAX: usize = 4;
/// Search timeout, including queueing. Shorter than the API servers' timeout, so that they receive this error
/// before giving up.
pub const SEARCH_TIMEOUT: Duration = Duration::from_secs(20);
/// In follow mode, the delay allowed between a line's timestamp and its write to the log file. A line that is
/// written later can be missed.
pub const FOLLOW_DELAY: SignedDuration = SignedDuration::from_millis(500);

/// Poll interval of an idle forwarder.
pub const FORWARD_POLL: Duration = Duration::from_secs(2);
/// How long a file must be unchanged before an unterminated last line is forwarded.
pub const UNFINISHED_WAIT: SignedDuration = SignedDuration::from_secs(5);
/// Maximum lines per request.
pub const BATCH_LINES_MAX: usize = 2_000;
/// Maximum bytes of text and labels per request. Below the 1 MiB limit common in proxies.
pub const BATCH_BYTES_MAX: usize = 768 << 10;
/// Maximum pods per request.
pub const BATCH_PODS_MAX: usize = 50;
/// Maximum files per pod in a request.
pub const BATCH_FILES_PER_POD_MAX: usize = 16;
/// Timeout for a request to a receiver.
pub const SEND_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum size of a receiver's response. Allows a kilobyte of error text per line.
pub const RESPONSE_BYTES_MAX: usize = 4 << 20;
/// Maximum characters logged from a receiver's error message.
pub const ERROR_CHARS_MAX: usize = 300;
/// Number of internal errors that a single line must cause, on an otherwise healthy receiver, before it is
/// dropped.
pub const CRASHES_MAX: u32 = 6;
/// Backoff between those attempts. Jitter would shorten the time that a receiver has to recover before the
/// line is dropped.
pub const CRASH_RETRY: retry::Policy = retry::Policy::exact(retry::RESTART.first(), retry::RESTART.max());
