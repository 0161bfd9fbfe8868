//! Sizes and simulated durations for recovery runs, kept small so that running thousands of seeds is
//! practical.

use std::ops::Range;
use std::time::Duration;

use volume_backups::{CHECK_PERIOD, SAMPLE_PERIOD_S};

/// Number of machines that can run a server.
pub const SERVERS: usize = 3;
/// Number of machines that can run a node. The last one joins during a run, if at all.
pub const NODES: usize = 3;
/// How long a released volume waits for its claim to be restored, in seconds. Long enough for a few simulated
/// operations.
pub const GRACE_S: u64 = 4;
/// How long a deleted volume stays in the trash.
pub const TRASH_S: u64 = 4;
/// The same in batches in which the source of a move stays available for a recovery.
pub const LONG_TRASH_S: u64 = 24 * 3600;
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
/// How many random targets an operation of a pair tries before it counts as not possible.
pub const PICKS_MAX: usize = 8;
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

/// The default interval of volume backups. Scheduled backups become due when the clocks skip ahead.
pub const BACKUP_INTERVAL: Duration = Duration::from_secs(15 * 60);
/// How far the clocks skip ahead: past the next reading of a sample.
pub const SKIP_MS: u64 = (SAMPLE_PERIOD_S.unsigned_abs() + 60) * 1000;
/// The latency of the backup location, in each direction.
pub const REQUEST_MS: Range<u64> = 1..8;
/// The time between the two files of a transfer, during which the database often writes.
pub const TRANSFER_MS: Range<u64> = 50..500;
/// The same for a download that lasts long enough for a lost machine to return and be noticed.
pub const SLOW_TRANSFER_MS: Range<u64> = NOTICE_MS..2 * NOTICE_MS;
/// How long a request to a hung location takes to fail.
pub const HANG_MS: u64 = 20_000;
/// The capacity of the backup location.
pub const LOCATION_BYTES: u64 = 100 << 30;
/// The size of a pack, which fits into a claim.
pub const PACK_BYTES: u64 = 64 << 10;
/// How long a backup may still be reported after it has lost a file: one check period, and time to repair the
/// index or to elect a controller.
pub const DETECTION_MS: u64 = CHECK_PERIOD.as_secs() * 1000 + 15_000;
/// The error of a backup's age, which is the difference of two times in whole seconds.
pub const AGE_ERROR_MS: u64 = 2_000;
/// How long a node may take to reconnect. After that, the cluster must consider its copies.
pub const NOTICE_MS: u64 = 10_000;
/// How long the operator waits before recovering the volumes of a failed node.
pub const NOT_READY_MS: u64 = 10_000;
/// How long a lost machine stays away.
pub const LOSS_MS: Range<u64> = 9_000..25_000;
/// How long the driver waits for volume operations.
pub const OPERATION_MS: u64 = 10_000;
/// The poll interval while a fault is aimed at a phase. Some phases last only a few round trips.
pub const POLL_MS: u64 = 2;
/// The interval between checks after the last fault.
pub const CONVERGENCE_POLL_MS: u64 = 5_000;
/// The number of those checks after which the cluster must be healthy. Each queued move that a disruption
/// budget blocks takes 18 of them to time out.
pub const CONVERGENCE_ROUNDS: u64 = 64;
/// The number of those checks after which the clocks skip the delays of retries.
pub const PATIENCE_ROUNDS: u64 = 6;
/// How far they skip then: past those delays, but not so far that every backup is due again.
pub const RETRY_SKIP_MS: u64 = 6 * 60_000;
