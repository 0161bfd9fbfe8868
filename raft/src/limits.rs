//! All limits of this crate, with their units and rationale. They keep resource usage bounded (invariant S8).
//! The behavior at each limit is documented where it is enforced.

use std::time::Duration;

// The largest command, plus framing, must fit in every message and record that carries it.
const _: () = assert!(2 * COMMAND_BYTES_CEILING < RECORD_BYTES_MAX && MESSAGE_BYTES_MAX <= RECORD_BYTES_MAX);
// The queue must have capacity left for new entries while the writer processes one batch.
const _: () = assert!(WRITE_BYTES_MAX < LOG_QUEUE_BYTES_MAX);

/// Upper bound for the configurable command size, in bytes. A message of this size takes about 100 ms on a 1
/// Gbit/s link, and a longer delay could look like a failed leader.
pub(crate) const COMMAND_BYTES_CEILING: usize = 16 << 20;

/// Maximum size of a decoded record, in bytes. Fits a full append message, including entry headers.
pub(crate) const RECORD_BYTES_MAX: usize = 64 << 20;

/// Maximum size of a gRPC message between members, in bytes. Each message carries one record.
pub(crate) const MESSAGE_BYTES_MAX: usize = RECORD_BYTES_MAX;

/// Maximum entries per append message. Enough to fill [`APPEND_BYTES_MAX`] with small commands.
pub(crate) const APPEND_ENTRIES_MAX: u64 = 1024;

/// Maximum command bytes per append message, unless a single command is larger. This takes 10 ms on a 1
/// Gbit/s link, so it barely delays the next heartbeat.
pub(crate) const APPEND_BYTES_MAX: usize = 1 << 20;

/// Maximum entries per disk write and sync. [`LOG_QUEUE_BYTES_MAX`] bounds their memory.
pub(crate) const WRITE_ENTRIES_MAX: u64 = 4096;

/// Maximum bytes of entries queued for the disk. Beyond this, appends and therefore proposals wait.
pub(crate) const LOG_QUEUE_BYTES_MAX: usize = 64 << 20;

/// Maximum bytes of entries per log write and sync. This takes a few milliseconds on a slow disk, so the
/// first entries of a burst do not wait for the last.
pub(crate) const WRITE_BYTES_MAX: usize = 4 << 20;

/// Maximum bytes of entries per log record, unless a single entry is larger. Finding an entry requires
/// scanning its record. At this size, the header overhead is below 0.1%.
pub(crate) const LOG_RECORD_BYTES: u64 = 64 << 10;

/// Bytes of entries after which the log starts a new compressed frame. Reading an old entry requires
/// decompressing its frame up to that entry, which takes a few milliseconds at this size.
pub(crate) const LOG_FRAME_BYTES: usize = 4 << 20;

/// How far back a compressed record may refer, in bytes. The writer and each reader keep this much in memory. It
/// is part of the log format, because readers reject a larger window.
pub(crate) const LOG_WINDOW_BYTES: usize = 2 << 20;

/// Minimum configurable log segment size in bytes, enough for a few small writes.
pub(crate) const SEGMENT_BYTES_MIN: u64 = 4 << 10;

/// Maximum configurable log segment size in bytes. Space is freed in whole segments, and startup reads the
/// entire last segment file.
pub(crate) const SEGMENT_BYTES_CEILING: u64 = 1 << 30;

/// Maximum number of purged segments kept for reuse. A few suffice, because segments are purged and created
/// at about the same rate.
pub(crate) const LOG_SPARES_MAX: usize = 2;

/// Maximum free bytes that one free inode stands for. A disk that runs out of inodes thus passes the same
/// thresholds as one that runs out of blocks. `mkfs.ext4 -T largefile4`, the sparsest layout, has this ratio.
pub(crate) const BYTES_PER_INODE_MAX: u64 = 4 << 20;

/// How often the log checks for free space while the disk is full.
pub(crate) const SPACE_RETRY: Duration = Duration::from_millis(200);

/// Memory overhead per entry in bytes: its queue or cache slot and the shared buffer's bookkeeping.
pub(crate) const ENTRY_OVERHEAD_BYTES: usize = 96;

/// Entries per disk read when verifying the log or catching up a follower.
pub(crate) const READ_ENTRIES_MAX: u64 = 1024;

/// Minimum number of entries per purge. Each purge writes a log record, which is not worthwhile for a few
/// entries.
pub(crate) const PURGE_ENTRIES_MIN: u64 = 1024;

/// Default limit of log bytes retained for members that are slow or are receiving a snapshot. A member that
/// lags further gets another snapshot. The limit is enough to send a 100 GiB state at 1 Gbit/s while clients
/// write 10 MB/s. Less is retained when disk space is low.
pub(crate) const LOG_NEEDED_BYTES_MAX: u64 = 8 << 30;

/// After a snapshot has been delivered, how long to retain the log entries that follow it, so that log
/// replication to the receiver can resume.
pub(crate) const IMAGE_CLAIM_GRACE: Duration = Duration::from_secs(10);

/// Free disk space required in addition to the size of an incoming snapshot, in bytes, so that the state
/// machine can still flush.
pub(crate) const IMAGE_SPARE_BYTES: u64 = 64 << 20;

/// Backoff after a member rejects a snapshot for lack of disk space. The delay is long because snapshots are
/// expensive to create, and space is rarely freed quickly.
pub(crate) const IMAGE_REFUSED_PAUSE: Duration = Duration::from_secs(15);

/// How long to wait for a state machine flush that was triggered by the amount of applied data, before
/// another such flush may be requested.
pub(crate) const SNAPSHOT_BY_BYTES_MAX: Duration = Duration::from_secs(10);

/// Maximum commands per state machine batch.
pub(crate) const APPLY_COMMANDS_MAX: usize = 1024;

/// Maximum command bytes per state machine batch, unless a single command is larger. Bounds the duration of
/// one `apply` call.
pub(crate) const APPLY_BYTES_MAX: usize = 4 << 20;

/// Maximum bytes of committed commands that wait in memory to be applied. Several batches keep the state machine
/// busy; further commands are read from the log when their turn comes.
pub(crate) const READ_AHEAD_BYTES_MAX: usize = 8 * APPLY_BYTES_MAX;

/// Maximum commands in a batch that is applied on the calling thread. For small batches, switching threads
/// costs more than applying them.
pub(crate) const APPLY_AT_ONCE_COMMANDS_MAX: usize = 8;

/// Maximum command bytes in a batch that is applied on the calling thread.
pub(crate) const APPLY_AT_ONCE_BYTES_MAX: usize = 64 << 10;

/// Capacity of the message queue of openraft's core. Callers wait when it is full.
pub(crate) const API_QUEUE_MAX: u64 = 16 * 1024;

/// How long openraft's core may take to respond to a probe before it is considered blocked on the disk.
pub(crate) const CORE_PROBE_TIMEOUT: Duration = Duration::from_millis(50);

/// Maximum proposals that openraft's core task batches into one log append.
pub(crate) const API_BATCH_MAX: u64 = 4096;

/// Maximum time that the leader holds a deferrable proposal. Small compared to any lease duration.
pub(crate) const DEFERRAL_MAX: Duration = Duration::from_millis(200);

/// The leader stops holding deferrable proposals if none arrives for this long. It covers the usual skew between
/// the clocks of senders that share a tick, and lets a sender with one proposal in flight make 20 per second.
pub(crate) const DEFERRAL_GAP: Duration = Duration::from_millis(50);

/// Maximum deferrable proposals that the leader holds. Each occupies a flow control seat of an API server, and
/// the priority level of the nodes has 73 seats by default.
pub(crate) const DEFERRED_MAX: usize = 64;

/// Maximum in-flight proposals per member. Further ones fail with [`Overloaded`](crate::Error::Overloaded).
pub(crate) const PROPOSALS_MAX: usize = 64 * 1024;

/// Maximum number of committed entries that a member has yet to apply, as in etcd. Above it, the member's
/// proposals fail with [`Overloaded`](crate::Error::Overloaded), because they would probably time out.
pub(crate) const APPLY_BACKLOG_MAX: u64 = 5000;

/// Maximum commands forwarded to the leader per message. Enough to fill [`FORWARD_BYTES_MAX`] with small
/// commands.
pub(crate) const FORWARD_REQUESTS_MAX: usize = 1024;

/// Maximum payload bytes per forwarded request or response message, unless a single payload is larger.
/// Matches the AppendEntries limit.
pub(crate) const FORWARD_BYTES_MAX: usize = APPEND_BYTES_MAX;

/// Heartbeat intervals that the leader waits for a quorum to confirm a read before it commits a no-op entry
/// instead: one for a lost heartbeat, and two as a margin.
pub(crate) const ROUND_TRIP_INTERVALS: u32 = 3;

/// Maximum reads queued to share one read index request. Further callers wait for queue capacity.
pub(crate) const READERS_MAX: usize = 64 * 1024;

/// Snapshot chunk size in bytes. Large enough to saturate a link, but small enough not to delay other
/// traffic.
pub(crate) const SNAPSHOT_CHUNK_BYTES: usize = 512 << 10;

/// Maximum files per snapshot. A 1 TB state in 64 MiB files has about 16,000.
pub(crate) const SNAPSHOT_FILES_MAX: u64 = 1 << 20;

/// Maximum length in bytes of a relative file path in a snapshot.
pub(crate) const SNAPSHOT_NAME_BYTES_MAX: usize = 1024;

/// Timeout for a snapshot transfer. Sending 1 TB at 1 Gbit/s takes 2.5 hours.
pub(crate) const SNAPSHOT_TRANSFER_MAX: Duration = Duration::from_secs(4 * 3600);

/// Minimum timeout for connecting to a peer. Longer than an intercontinental round trip, but shorter than the
/// default election timeout.
pub(crate) const CONNECT_TIMEOUT_MIN: Duration = Duration::from_millis(400);

/// The minimum interval between warnings about rejected peer certificates, because peers are redialed several
/// times a second.
pub(crate) const CERTIFICATE_WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// Timeout for the TLS handshake, which neither the connect timeout nor keep-alive pings cover. Long enough
/// for an overloaded peer.
pub(crate) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);

/// Idle time after which a keep-alive ping is sent.
pub(crate) const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);

/// Timeout for a keep-alive ping, after which the connection is considered dead.
pub(crate) const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(2);

/// Timeout for an append response, after which the stream is reopened. Much longer than the election timeout,
/// because slow disks are common.
pub(crate) const APPEND_RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);

/// Timeout for a keep-alive ping on the snapshot connection. The ping waits behind the socket's send buffer,
/// which takes several round trips to drain on a saturated link.
pub(crate) const BULK_KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(10);

/// Timeout for an append response on the snapshot connection. Fits [`APPEND_BYTES_MAX`] at 140 kbit/s.
pub(crate) const BULK_APPEND_RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

/// Size in bytes from which an append or a forwarded message may time out only because the link is slow. A
/// smaller one arrives within [`KEEPALIVE_TIMEOUT`] at about 256 kbit/s.
pub(crate) const BULK_APPEND_BYTES_MIN: usize = 64 << 10;

/// How long new replication streams use the snapshot connection after a large append has timed out. Covers
/// the attempts that fail while the link is still draining.
pub(crate) const BULK_RETRY_PERIOD: Duration = Duration::from_secs(10);

/// HTTP/2 stream window size in bytes. Allows a few append messages in flight.
pub(crate) const STREAM_WINDOW_BYTES: u32 = 4 << 20;

/// HTTP/2 connection window size in bytes.
pub(crate) const CONNECTION_WINDOW_BYTES: u32 = 16 << 20;

/// Backoff for an unreachable peer. The maximum bounds the time to detect that it has recovered. Only the
/// leader retries, so jitter is not needed.
pub(crate) const PEER_RETRY: retry::Policy =
    retry::Policy::exact(Duration::from_millis(20), Duration::from_millis(500));

/// Delay before retrying a request that found no leader. The wait ends early if a leader becomes known.
pub(crate) const RETRY_PAUSE: Duration = Duration::from_millis(25);

/// How long to wait for a learner to catch up before rejecting its promotion. Long enough for a newly added
/// learner, but shorter than etcd client timeouts. etcd itself does not wait, and rejects such a promotion
/// immediately.
pub(crate) const PROMOTE_CATCH_UP_MAX: Duration = Duration::from_secs(3);

/// How long a voter must have been responsive again before the removal of another voter may rely on it. The
/// value is etcd's `HealthInterval`.
pub(crate) const STABLE_CONTACT_MIN: Duration = Duration::from_secs(5);

/// How long a group may stay in a joint configuration before the leader completes the membership change.
pub(crate) const CHANGE_STEP_MAX: Duration = Duration::from_secs(5);

/// Maximum number of entries by which a learner may lag and still be considered caught up.
pub(crate) const PROMOTE_LAG_MAX: u64 = 256;

/// How often a follower probes the leader per election timeout. A probe times out when the next one is due,
/// which allows about the same round-trip time as a heartbeat does.
pub(crate) const PROBES_PER_ELECTION_TIMEOUT: u32 = 3;

/// How many times more often a follower probes a leader that has stalled recently. By default it then notices
/// the next stall within 83 ms.
pub(crate) const PROBE_SPEEDUP: u32 = 4;

/// Maximum stall time that counts against a leader, in probe intervals. The excess over an election timeout
/// lets a suspicion outlast an election, even if the leader responds meanwhile.
pub(crate) const STALLED_PROBES_MAX: u32 = 8;

/// A probe is late if it takes this much longer than the fastest one. A process that has used its CPU quota
/// waits for up to 100 ms, the default cgroup period.
pub(crate) const PROBE_LATE: Duration = Duration::from_millis(40);

/// Number of concurrent probes that follow a late one. They cost the leader about 2 ms of CPU time, so the
/// bursts of two followers exceed 1% of a core.
pub(crate) const BURST_PROBES: usize = 64;

/// Number of probe intervals during which the successor of a suspected leader is not suspected. By default
/// this is one minute, so elections take about 2% of the time if every leader is overloaded.
pub(crate) const SUCCESSOR_GRACE_PROBES: u32 = 180;

/// Number of probe intervals without a failure that end the grace period early. By default this is 10 s,
/// enough for clients to move to the new leader.
pub(crate) const SUCCESSOR_HEALTHY_PROBES: u32 = 30;

/// Number of probe intervals without any response that end the grace period early. By default this is 3 s, so
/// a leader that is merely this slow would lose its term anyway, because its heartbeats are late too.
pub(crate) const SUCCESSOR_SILENT_PROBES: u32 = 9;

/// Number of consecutive disk syncs in an election.
pub(crate) const ELECTION_SYNCS: u32 = 3;

/// How long an election may wait for slow disks: the timeout for a vote, and the longest pause before the next
/// campaign. It also bounds the delay after a disk has hung while saving a vote.
pub(crate) const SLOW_ELECTION_MAX: Duration = Duration::from_secs(5);

/// Timeout for a requested leadership transfer.
pub(crate) const TRANSFER_MAX: Duration = Duration::from_secs(5);

/// Timeout for the leadership transfer at shutdown. Slightly longer than the required round trips.
pub(crate) const HAND_OVER_MAX: Duration = Duration::from_secs(1);

/// How long a stopping member waits for responses to requests that it forwarded to the leader.
pub(crate) const FORWARDED_AT_STOP_MAX: Duration = Duration::from_secs(1);

/// Timeout for stopping openraft's core. After that, it is left running until the process exits.
pub(crate) const STOP_MAX: Duration = Duration::from_secs(10);

/// Disables the byte limit of a read, for callers that already limit the number of entries.
pub(crate) const READ_UNBOUNDED: usize = usize::MAX;

/// How long startup waits for openraft to report its initial state. The timeout lets a member start even if
/// its disk is stalled.
pub(crate) const FIRST_STATUS_MAX: Duration = Duration::from_secs(5);

/// Maximum number of members, including removed ones, whose incarnation (the random ID of a member's log) is
/// recorded. Further ones are not recorded. Replacing one member per day reaches this limit in a decade.
pub(crate) const INCARNATIONS_MAX: usize = 4096;

/// How long forwarded commands wait together to be applied locally. After that, each waits by itself.
pub(crate) const LOCAL_APPLY_TIMEOUT: Duration = Duration::from_millis(200);

/// How long to wait for a former leader's response once the new leader is known. After a leadership transfer,
/// the former leader responds within one round trip. A paused or partitioned one never responds.
pub(crate) const FORMER_LEADER_GRACE: Duration = Duration::from_millis(200);

/// Number of recent log syncs and state machine applies whose timing is kept to explain the latency of slow
/// requests. At 1,000 per second, this covers 250 ms.
pub const SPANS_REMEMBERED: usize = 256;

/// Maximum number of peers for which metrics are kept. Peers that connect without being known members also
/// count.
pub(crate) const PEERS_COUNTED_MAX: usize = 64;

/// How long a leader's disk may stall before it rejects requests, if it is the sole voter or the other disks
/// are no faster. Shorter stalls only add latency. Equals the default proposal timeout.
pub(crate) const LONE_DISK_STALL_MAX: Duration = Duration::from_secs(10);
