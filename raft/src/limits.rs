//! Every bound of this crate (S8), with unit, value and reason. What happens at a bound is written where it
//! is enforced.

use std::time::Duration;

// The largest command must fit into every message and record that carries it, with room for what surrounds it.
const _: () = assert!(2 * COMMAND_BYTES_CEILING < RECORD_BYTES_MAX && MESSAGE_BYTES_MAX <= RECORD_BYTES_MAX);
// Whoever waits for room in a queue must get some while the writer works on one round.
const _: () = assert!(WRITE_BYTES_MAX < LOG_QUEUE_BYTES_MAX);

/// Largest command any configuration may allow, in bytes. A command travels in one message, and a message of
/// this size takes about a tenth of a second on a 1 Gbit/s link: longer would look like a dead leader.
pub(crate) const COMMAND_BYTES_CEILING: usize = 16 << 20;

/// Largest record the codec reads, in bytes: a full message of entries with room for their headers.
pub(crate) const RECORD_BYTES_MAX: usize = 64 << 20;

/// Largest gRPC message between members, in bytes. The same as a record: a message carries one.
pub(crate) const MESSAGE_BYTES_MAX: usize = RECORD_BYTES_MAX;

/// Entries in one append message. Enough to fill [`APPEND_BYTES_MAX`] with small commands.
pub(crate) const APPEND_ENTRIES_MAX: u64 = 1024;

/// Bytes of commands in one append message, unless a single command is larger. Ten milliseconds of a
/// 1 Gbit/s link, so that a message hardly delays the next heartbeat.
pub(crate) const APPEND_BYTES_MAX: usize = 1 << 20;

/// Entries in one disk write. One write shares one sync, and its memory is bounded by
/// [`LOG_QUEUE_BYTES_MAX`] anyway.
pub(crate) const WRITE_ENTRIES_MAX: u64 = 4096;

/// Bytes of entries that may wait for the disk. Beyond it appending waits, and with it proposals.
pub(crate) const LOG_QUEUE_BYTES_MAX: usize = 64 << 20;

/// Bytes of entries in one write to the log and one sync. They take a few milliseconds on a slow disk: in a
/// burst, the first entries must not wait for the last.
pub(crate) const WRITE_BYTES_MAX: usize = 4 << 20;

/// Bytes of entries that share a record in the log, unless a single one is larger. To find an entry its
/// record is read from the beginning. The header of a record is less than a thousandth of so much.
pub(crate) const LOG_RECORD_BYTES: u64 = 64 << 10;

/// Smallest segment of the log in bytes that options may ask for: what a handful of small writes takes.
pub(crate) const SEGMENT_BYTES_MIN: u64 = 4 << 10;

/// Largest segment of the log in bytes that options may ask for. The space of the log is freed in whole
/// segments, and at every start the last segment is read to the end of its file.
pub(crate) const SEGMENT_BYTES_CEILING: u64 = 1 << 30;

/// Purged segments that are kept to become the next ones. More are of no use: the log needs a new segment
/// about as often as it purges one.
pub(crate) const LOG_SPARES_MAX: usize = 2;

/// How often a log without space looks whether there is some again.
pub(crate) const SPACE_RETRY: Duration = Duration::from_millis(200);

/// Bytes that an entry takes in memory beside its command: its place in the queue or cache, and the
/// bookkeeping of the shared buffer.
pub(crate) const ENTRY_OVERHEAD_BYTES: usize = 96;

/// Entries read from disk in one go while the log is verified or a follower catches up.
pub(crate) const READ_ENTRIES_MAX: u64 = 1024;

/// The fewest log entries that are purged together. Each purge is a record in the log, which is too much for
/// a few entries.
pub(crate) const PURGE_ENTRIES_MIN: u64 = 1024;

/// Bytes of the log that stay for members that are slow or are sent a snapshot. A member that is further
/// behind gets another snapshot. This is enough for a state of 100 GiB, sent at 1 Gbit/s while clients write
/// 10 MB each second. A disk that is short of space keeps less.
pub(crate) const LOG_NEEDED_BYTES_MAX: u64 = 8 << 30;

/// How long the entries that follow a snapshot are kept after it has arrived: until the stream of the log to
/// its receiver has begun again.
pub(crate) const IMAGE_CLAIM_GRACE: Duration = Duration::from_secs(10);

/// Bytes that must be free beside an image that is received, because the state needs some for its next flush.
pub(crate) const IMAGE_SPARE_BYTES: u64 = 64 << 20;

/// Pause after a member refused a snapshot for want of space. Making another image is expensive, and space is
/// seldom freed at once.
pub(crate) const IMAGE_REFUSED_PAUSE: Duration = Duration::from_secs(15);

/// How long to wait for a flush of the state that was due, before the next one may be asked for.
pub(crate) const SNAPSHOT_BY_BYTES_MAX: Duration = Duration::from_secs(10);

/// Commands in one batch given to the state machine.
pub(crate) const APPLY_COMMANDS_MAX: usize = 1024;

/// Bytes of commands in one batch given to the state machine, unless a single command is larger. Bounds how
/// long one `apply` keeps the others waiting.
pub(crate) const APPLY_BYTES_MAX: usize = 4 << 20;

/// Commands in a batch that the state machine is asked to apply on the calling thread. For a few commands,
/// handing them to another thread and their responses back costs more than applying them.
pub(crate) const APPLY_AT_ONCE_COMMANDS_MAX: usize = 8;

/// Bytes of commands in such a batch.
pub(crate) const APPLY_AT_ONCE_BYTES_MAX: usize = 64 << 10;

/// Messages in the queue of openraft's core. Beyond it callers wait.
pub(crate) const API_QUEUE_MAX: u64 = 16 * 1024;

/// How long openraft's core may take to answer a question about itself. If it takes longer, it waits for the disk.
pub(crate) const CORE_ANSWER_MAX: Duration = Duration::from_millis(50);

/// Proposals the core takes from its queue into one append.
pub(crate) const API_BATCH_MAX: u64 = 4096;

/// Proposals of one member that may wait for their outcome. Beyond it [`Overloaded`](crate::Error::Overloaded).
pub(crate) const PROPOSALS_MAX: usize = 64 * 1024;

/// Commands that a member forwards to the leader in one message. Enough to fill [`FORWARD_BYTES_MAX`] with
/// small ones.
pub(crate) const FORWARD_REQUESTS_MAX: usize = 1024;

/// Bytes of commands in one such message, and of responses in one message back, unless a single one is
/// larger. The same as for AppendEntries.
pub(crate) const FORWARD_BYTES_MAX: usize = APPEND_BYTES_MAX;

/// Heartbeat intervals after which a round of reads no longer relies on heartbeats: one for a heartbeat that
/// was lost, and two to spare.
pub(crate) const ROUND_TRIP_INTERVALS: u32 = 3;

/// Reads that may wait for one round. Beyond it callers wait for a place in the queue.
pub(crate) const READERS_MAX: usize = 64 * 1024;

/// Bytes of one snapshot chunk. Large enough to keep a link busy, small enough not to disturb it.
pub(crate) const SNAPSHOT_CHUNK_BYTES: usize = 512 << 10;

/// Files in one snapshot. A state of a terabyte in files of 64 MiB has sixteen thousand.
pub(crate) const SNAPSHOT_FILES_MAX: u64 = 1 << 20;

/// Bytes of a file name in a snapshot, relative to its directory.
pub(crate) const SNAPSHOT_NAME_BYTES_MAX: usize = 1024;

/// How long one transfer of a snapshot may take: a terabyte at 1 Gbit/s takes two and a half hours.
pub(crate) const SNAPSHOT_TRANSFER_MAX: Duration = Duration::from_secs(4 * 3600);

/// How long to wait for a connection to a peer. Longer than any round trip on earth, shorter than an election.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_millis(400);

/// Silence on a connection after which it is probed.
pub(crate) const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(1);

/// How long a probe may remain unanswered before the connection counts as dead.
pub(crate) const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(2);

/// How long appended entries may remain unanswered before the stream is opened anew. A slow disk is normal, so
/// this is far beyond an election.
pub(crate) const APPEND_ANSWER_MAX: Duration = Duration::from_secs(10);

/// HTTP/2 window of one stream in bytes: a few append messages in flight.
pub(crate) const STREAM_WINDOW_BYTES: u32 = 4 << 20;

/// HTTP/2 window of one connection in bytes.
pub(crate) const CONNECTION_WINDOW_BYTES: u32 = 16 << 20;

/// First wait after a peer could not be reached.
pub(crate) const BACKOFF_MIN: Duration = Duration::from_millis(20);

/// Longest wait between attempts to reach a peer. Bounds how long a returning member goes unnoticed.
pub(crate) const BACKOFF_MAX: Duration = Duration::from_millis(500);

/// Wait before a request is tried again that found no leader, unless a leader becomes known earlier.
pub(crate) const RETRY_PAUSE: Duration = Duration::from_millis(25);

/// How long a learner may take to catch up with the log before its promotion is refused. Enough for one that
/// was added a moment ago, and less than clients of etcd wait. etcd itself refuses at once.
pub(crate) const PROMOTE_CATCH_UP_MAX: Duration = Duration::from_secs(3);

/// How long a group may stay in a joint configuration before the leader completes the change of the membership.
pub(crate) const CHANGE_STEP_MAX: Duration = Duration::from_secs(5);

/// Entries a learner may lag behind and still count as caught up.
pub(crate) const PROMOTE_LAG_MAX: u64 = 256;

/// How long a transfer of the leadership that was asked for may take.
pub(crate) const TRANSFER_MAX: Duration = Duration::from_secs(5);

/// How long a leader that stops tries to hand the leadership over. A little longer than the round trips it takes.
pub(crate) const HAND_OVER_MAX: Duration = Duration::from_secs(1);

/// How long a member that stops waits for the answers to requests that it has forwarded to the leader.
pub(crate) const FORWARDED_AT_STOP_MAX: Duration = Duration::from_secs(1);

/// How long openraft's core may take to stop. After that the end of the process stops it.
pub(crate) const STOP_MAX: Duration = Duration::from_secs(10);

/// A read that takes no bound: the caller limited the number of entries.
pub(crate) const READ_UNBOUNDED: usize = usize::MAX;

/// How long a start waits for the first status. The limit lets a member start although its disk stalls.
pub(crate) const FIRST_STATUS_MAX: Duration = Duration::from_secs(5);

/// Members, removed ones included, whose incarnation is remembered. Beyond it no new one is. A group that
/// replaces a member every day gets there in a decade.
pub(crate) const INCARNATIONS_MAX: usize = 4096;

/// How long a member that forwarded a command holds the response back until it has applied the command itself.
pub(crate) const FOLLOW_MAX: Duration = Duration::from_millis(200);

/// How long a former leader may still answer requests after its successor is known. A leader that handed over
/// answers within a round trip, one that is paused or cut off never does.
pub(crate) const LAST_ANSWER_MAX: Duration = Duration::from_millis(200);

/// Syncs and applied batches whose times are remembered, to tell later where the time of a slow request went.
/// At a thousand each second these are those of the last quarter of a second.
pub const SPANS_REMEMBERED: usize = 256;

/// Other members with metrics. Callers that are no members, or not yet known as such, may be among them.
pub(crate) const PEERS_COUNTED_MAX: usize = 64;

/// How long the disk of the only voter may finish nothing before that member refuses requests. Until then a
/// stall costs latency. As long as a proposal waits by default.
pub(crate) const LONE_DISK_STALL_MAX: Duration = Duration::from_secs(10);
