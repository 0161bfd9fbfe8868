//! Every bound of this crate.

use std::time::Duration;

use client::backoff::Backoff;
use jiff::SignedDuration;

/// How often files are linked, compressed and removed, and positions are saved. As often as the agent rotates.
pub const UPKEEP: Duration = Duration::from_secs(10);
/// Consecutive upkeeps that may find the disk full before the archive frees space itself: time for a few evictions.
pub const FULL_UPKEEPS_MAX: u64 = 6;
/// The part of its disk that the archive keeps under disk pressure. It is small beside the eviction thresholds.
pub const PROTECTED_DISK_PERCENT: u64 = 1;
/// Files that are kept. Each counts as at least its share of the budget, which bounds inodes and the index in memory.
pub const FILES_MAX: u64 = 10_000;
/// What the directory, the description and the last block of a file take besides its bytes.
pub const FILE_OVERHEAD_BYTES: u64 = 12 << 10;
/// How much smaller a file is expected to become while it waits for compression.
pub const COMPRESSION_EXPECTED: u64 = 8;
/// Bytes that are compressed together. It is part of the format on disk.
pub const BLOCK_BYTES: u64 = 256 << 10;
/// Zstandard's default, which compresses hundreds of megabytes a second.
pub const COMPRESSION_LEVEL: i32 = 3;
/// How much later than the modification time of its file a line may seem: that clock is coarse.
pub const MODIFIED_SLACK: SignedDuration = SignedDuration::from_secs(1);
/// Bytes of a line that are joined from the runtime's parts of 16 KiB. A longer line becomes several.
pub const LINE_BYTES_MAX: usize = 256 << 10;
/// Bytes of a pod's labels that are kept. They are forwarded with every line.
pub const LABELS_BYTES_MAX: usize = 8 << 10;
/// Bytes of the kind and the name of an owner, which are forwarded with every line too. The API takes references of any length.
pub const OWNER_BYTES_MAX: usize = 63 + 253;

/// Searches at once. Each takes a thread and a few megabytes.
pub const SEARCHES_MAX: usize = 4;
/// Time for a search, its wait for a turn included. Less than servers wait, so that they learn the reason.
pub const SEARCH_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a line may take from getting its time to being in its file, if a followed search is to find it.
pub const FOLLOW_DELAY: SignedDuration = SignedDuration::from_millis(500);

/// How often a forwarder that has sent everything looks for more.
pub const FORWARD_POLL: Duration = Duration::from_secs(2);
/// How long a file must be unchanged before its last line is forwarded without an end.
pub const UNFINISHED_WAIT: SignedDuration = SignedDuration::from_secs(5);
/// Lines of one request.
pub const BATCH_LINES_MAX: usize = 2_000;
/// Bytes of text and labels at which a request is full; below the 1 MiB that proxies often allow.
pub const BATCH_BYTES_MAX: usize = 768 << 10;
/// Pods whose lines share a request.
pub const BATCH_PODS_MAX: usize = 50;
/// Files of one pod whose lines share a request.
pub const BATCH_FILES_PER_POD_MAX: usize = 16;
/// Time for one request to a receiver.
pub const SEND_TIMEOUT: Duration = Duration::from_secs(30);
/// Bytes of a receiver's answer: a kilobyte of complaints for each line.
pub const ANSWER_BYTES_MAX: usize = 4 << 20;
/// Characters of a receiver's complaint that are logged.
pub const COMPLAINT_CHARS_MAX: usize = 300;
/// Waits after failures of a receiver.
pub const RETRY: Backoff = Backoff { first: Duration::from_millis(500), max: Duration::from_secs(30) };
/// How often a single line must make a receiver fail, which takes another line in between, before it is dropped.
pub const CRASHES_MAX: u32 = 6;
