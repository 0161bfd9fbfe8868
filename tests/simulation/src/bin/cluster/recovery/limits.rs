//! Sizes and simulated durations for recovery runs, kept small so that running thousands of seeds is
//! practical.

use std::ops::Range;

/// Number of machines that can run a server.
pub const SERVERS: usize = 3;
/// Number of nodes. Two are enough to clone one node's disk to another.
pub const NODES: usize = 2;
/// How long a released volume waits for its claim to be restored, in seconds. Long enough for a few simulated
/// operations.
pub const GRACE_S: u64 = 4;
/// How long a deleted volume stays in the trash.
pub const TRASH_S: u64 = 4;
/// How long to wait at the end of a run so that any erroneous volume deletion can complete. Covers a leader
/// election, the grace period, the instruction to delete the data, and the trash retention period.
pub const ERASURE_MS: u64 = (GRACE_S + TRASH_S + 6) * 1000;
/// The history window and the retention period for Secrets, set to the minimum that a server accepts.
pub const WINDOW_S: u64 = 60;
/// Number of writes during boot. They are a quarter of the history window apart, so that history expires
/// during each run.
pub const BOOT_WRITES: usize = 5;
/// Controllers count as finished after this time without a write.
pub const QUIET_MS: u64 = 300;
/// Timeout for controllers to finish, and for a namespace to be deleted.
pub const SETTLE_MS: u64 = 8_000;
/// Duration of a pause or of a fault in the background.
pub const PAUSE_MS: Range<u64> = 1_000..10_000;
/// Delay between request retries.
pub const RETRY_MS: u64 = 500;
/// Deadline for a server to respond correctly after a fault.
pub const RECOVERY_MS: u64 = 60_000;
/// How long to wait for a server with wrong data to elect itself and accept a write, which it must not do.
pub const ELECTION_MS: u64 = 3_000;
/// Maximum interval between polls of an idle host, unless it has Raft peers.
pub const IDLE_MS: u64 = 100;
/// Maximum response size.
pub const RESPONSE_BYTES_MAX: usize = 4 << 20;
