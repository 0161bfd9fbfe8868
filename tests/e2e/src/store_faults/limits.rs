//! Timeouts and limits of the store fault tests.

use std::time::Duration;

pub use harness::store_load::limits::{AFTER_FAILURE, CALL, KEYS, POLL, THINK, WATCHES};

/// Timeout for a member's first read. It may have to replay its log on a busy machine.
pub const READY: Duration = Duration::from_secs(30);
/// Minimum number of acknowledged requests before and after the fault for a valid run.
pub const CALLS_MIN: usize = 100;
/// Timeout for reaching [`CALLS_MIN`].
pub const TRAFFIC: Duration = Duration::from_secs(20);
/// Step limit of the linearizability search, which amounts to a few seconds.
pub const STEPS: u64 = 20_000_000;
/// Log entries between flushes in crash-point tests, so that several flushes occur between crashes.
pub const FLUSH_OFTEN: u32 = 8;
/// Number of keys that crash-point tests write in turn.
pub const CRASH_KEYS: usize = 20;
/// Size of every second value in crash-point tests, large enough to be stored separately from its key.
pub const CRASH_VALUE_BYTES: usize = 700;
/// Timeout for a backup of a few keys, after which it counts as interrupted by the fault.
pub const BACKUP: Duration = Duration::from_secs(5);
/// Pause between backups.
pub const BACKUPS_PAUSE: Duration = Duration::from_millis(200);
/// Number of backups to restore: the last one in Kontiki's snapshot format and the last one in etcd's.
pub const BACKUPS_RESTORED: usize = 2;
/// Number of workload clients.
pub const CLIENTS: usize = 6;
/// Maximum time to replace a leader whose disk hangs. Replacement takes about two election timeouts on an
/// idle machine.
pub const SUCCESSION: Duration = Duration::from_secs(15);
/// TTL in seconds of the lease that must survive clock jumps.
pub const LEASE: i64 = 60;
/// Size of a small in-memory disk: the free space that a member requires, plus room for a run's writes.
pub const DISK_MIB: u64 = 400;
/// Free space on a nearly full disk: below the members' threshold, but more than a run writes.
pub const DISK_NEARLY_FULL_MIB: u64 = 64;
/// Size of a power-loss disk. Its backing file is sparse.
pub const POWERED_DISK_BYTES: u64 = 1 << 30;
/// Maximum write downtime after the leader is killed and during a rolling restart.
/// `cargo xtask bench failover` measures the actual downtime.
pub const GAP: Duration = Duration::from_secs(15);
/// Timeout for a member to detect a change in free space, which it checks every two seconds.
pub const SPACE: Duration = Duration::from_secs(10);
/// Number of extra connections opened to a member at its file descriptor limit. Large enough to use up any
/// descriptors that the member has left.
pub const EXTRA_CONNECTIONS: usize = 100;
/// Headroom in bytes above a member's current memory when its rlimit is lowered.
pub const MEMORY_SPARE: u64 = 1 << 20;
/// The write rate used to size a throttled member's CPU quota. At this quota heartbeats are late, but calls
/// finish within [`CALL`].
pub const QUOTA_CHANGES_PER_SECOND: u32 = 6;
/// The smallest CPU quota, in microseconds per period.
pub const QUOTA_CPU_MIN_US: u64 = 2_000;
/// The period of a CPU quota, in microseconds.
pub const QUOTA_PERIOD_US: u64 = 100_000;
/// Headroom in bytes under a cgroup memory limit: less than a few state flushes need.
pub const QUOTA_MEMORY: u64 = 1 << 20;
/// Minimum number of successful requests during a fault that leaves a quorum.
pub const CALLS_DURING_MIN: usize = 20;
/// Size of the chunks that a proxy forwards: about one TCP segment.
pub const PIECE_BYTES: usize = 1460;
/// Maximum number of chunks in flight per direction before the sender blocks.
pub const PIECES_UNDER_WAY: usize = 1024;
/// Timeout for a proxy to connect to a member. Local members respond immediately or never.
pub const PROXY_CONNECT: Duration = Duration::from_secs(1);
/// Timeout for committing a membership change under load and leader changes.
pub const MEMBERSHIP: Duration = Duration::from_secs(30);
/// Timeout for a member to exit once it encounters corruption.
pub const DAMAGE: Duration = Duration::from_secs(15);
/// Number of concurrent reads in the hanging disk test.
pub const HANGING_READS: usize = 64;
/// Minimum number of reads that must hang: more than a member's async worker threads on most machines.
pub const HANGING_READS_MIN: u64 = 32;
/// Size of each value in the hanging disk test: more than the engine reads at once.
pub const HANGING_BYTES: usize = 32 << 10;
/// Log entries between flushes for faults that affect state files, so that each run flushes several times.
pub const FLUSH_AFTER: u32 = 100;
/// The no-op commands used to fill a 16 MiB log segment, as (bytes per command, number of commands).
pub const BALLAST: (usize, usize) = (1 << 20, 18);
/// How long to read old revisions from a member with a corrupt table: enough for several full passes.
pub const DAMAGE_READS: Duration = Duration::from_secs(5);
/// Number of clients that contend for the lock.
pub const CONTENDERS: u64 = 4;
/// TTL of lock leases in seconds: longer than an election, and shorter than a leader pause.
pub const LOCK_TTL: i64 = 2;
/// Minimum number of lock acquisitions before and after the fault for a valid run.
pub const LOCKS_MIN: usize = 8;
/// Timeout for reaching [`LOCKS_MIN`]. Each abandoned lock blocks the others for one lease TTL.
pub const LOCKS_TRAFFIC: Duration = Duration::from_secs(40);
/// Timeout for acquiring the lock.
pub const LOCK_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of writes per lock acquisition.
pub const GUARDED_WRITES: u32 = 4;
/// One in this many holders abandons the lock instead of releasing it.
pub const SILENT_EVERY: u64 = 6;
/// How long a holder that abandoned the lock keeps writing after the earliest possible expiry of its lease.
pub const ZOMBIE: Duration = Duration::from_millis(1500);
/// Number of bank accounts, small so that transfers conflict.
pub const ACCOUNTS: usize = 4;
/// The initial balance of each account.
pub const BALANCE: i64 = 1000;
