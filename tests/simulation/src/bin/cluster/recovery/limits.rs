//! The sizes and simulated times of recovery runs. They are small, so that thousands of seeds are affordable.

use std::ops::Range;

/// Machines that can run a server.
pub const SERVERS: usize = 3;
/// Enough to clone one node's disk to another.
pub const NODES: usize = 2;
/// How long a released volume waits for its claim: a few operations.
pub const GRACE_S: u64 = 4;
/// How long a deleted volume stays in the trash.
pub const TRASH_S: u64 = 4;
/// Time in which a wrong deletion runs its course: an election, the grace period, the order and the trash.
pub const ERASURE_MS: u64 = (GRACE_S + TRASH_S + 6) * 1000;
/// The history window, and the retention of Secrets: the shortest that a server accepts.
pub const WINDOW_S: u64 = 60;
/// Writes during the boot, a quarter of the window apart, so that history expires during each run.
pub const BOOT_WRITES: usize = 5;
/// Controllers count as finished after this time without a write.
pub const QUIET_MS: u64 = 300;
/// Longest wait for that, and for a namespace to be deleted.
pub const SETTLE_MS: u64 = 8_000;
/// Duration of a pause or of a fault in the background.
pub const PAUSE_MS: Range<u64> = 1_000..10_000;
/// Time between two attempts at a request.
pub const RETRY_MS: u64 = 500;
/// Longest for a server to answer correctly after a fault.
pub const RECOVERY_MS: u64 = 60_000;
/// How long a server with wrong data is given to elect itself and accept a write.
pub const ELECTION_MS: u64 = 3_000;
/// Longest time for which a host without input is not run, unless it has Raft peers.
pub const IDLE_MS: u64 = 100;
/// Largest response.
pub const RESPONSE_BYTES_MAX: usize = 4 << 20;
