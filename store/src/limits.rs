//! Every bound of this crate, with its unit and why it has that value (invariant S8).

use std::time::Duration;

/// Bytes of one memtable. Batches are flushed in memtables, so this is also what a restart replays at most from
/// the Raft log, times [`ENGINE_MEMTABLES_MAX`].
pub const ENGINE_MEMTABLE_BYTES: usize = 32 << 20;

/// Bytes of one memtable of blobs. Their tables are never merged, so a larger one gains little. A smaller one would flush the
/// keys too often, because both column families are flushed together.
pub const ENGINE_BLOB_MEMTABLE_BYTES: usize = 16 << 20;

/// Bytes of a version's record from which on the engine stores most of it as a blob, apart from its key. For shorter
/// ones, a second read and a second key cost more than what compactions write again. May be lowered, but not raised: a
/// deletion looks for a blob only from this size on.
pub const ENGINE_BLOB_BYTES_MIN: usize = 512;

/// Part of a memtable that its filter takes: of 32 MiB some 2.7 million bits, which is 26 for each of 100,000 versions of 300 bytes.
pub const ENGINE_MEMTABLE_FILTER_RATIO: f64 = 0.01;

/// Memtables that may wait for their flush before writers wait.
pub const ENGINE_MEMTABLES_MAX: i32 = 3;

/// Tables in level 0 after which they are compacted into the level below. They overlap with all of that level, except
/// for blobs, which are only moved.
pub const ENGINE_L0_TABLES_BEFORE_COMPACTION: i32 = 8;

/// Part of a table's entries that are deletions, from which on it is compacted soon. Where old versions are removed as
/// fast as new ones are written it is about a half, and nothing is to be gained.
pub const ENGINE_REMOVALS_PART: f64 = 0.75;

/// Bytes of removed versions whose removal is made durable, and with it their space free again, without waiting for writes: as many as
/// are written between two flushes.
pub const GC_BYTES_PER_FLUSH: u64 = 24 << 20;

/// Bytes of disk that a compaction of tables takes while it runs, at most and about: those of some flushes with the
/// level below them, or half as many further down.
pub const ENGINE_COMPACTION_BYTES_MAX: u64 = 1 << 30;

/// Free bytes of the disk below which nothing is flushed: what the memtables of keys and of long values may hold, because a flush that runs
/// out of space ends the member.
pub const ENGINE_FLUSH_FREE_BYTES_MIN: u64 = 64 << 20;

/// Free bytes of the disk that the log leaves to the engine: its memtables, the flush of each, and the compactions that follow.
/// Half of what clients must leave by default, so that they are refused long before.
pub const ENGINE_RESERVE_BYTES: u64 = 128 << 20;

/// Bytes of cached blocks, indexes and filters.
pub const ENGINE_CACHE_BYTES: usize = 64 << 20;

/// How often a cursor for a long scan is made again because something was written between the creation of its two
/// iterators. After that it uses a snapshot.
pub const ENGINE_CURSOR_ATTEMPTS_MAX: u32 = 100;

/// How long RocksDB waits before it compacts tables of the lowest level because a snapshot ended. It would write each
/// once more only to set sequence numbers to zero. Ten years: as good as never.
pub const ENGINE_BOTTOM_COMPACTION_DELAY: Duration = Duration::from_secs(10 * 365 * 86_400);

/// Files the engine keeps open; beyond it reopens. Well below the usual limit of 1024 per process.
pub const ENGINE_OPEN_FILES_MAX: i32 = 256;

/// Bytes of one encoded command or response. The client's bound on a transaction (8 MiB) plus its framing;
/// below the ceiling of the Raft log (16 MiB).
pub const RECORD_BYTES_MAX: usize = 10 << 20;

/// Bytes of keys and values that the reads inside one mutating transaction may return: their answer is a
/// record.
pub const TXN_READ_BYTES_MAX: usize = 8 << 20;

/// Bytes that a batch of commands answers and writes together, unless it is a single one: it is held in memory as a whole. Some times what it is sent with.
pub const BATCH_BYTES_MAX: usize = 64 << 20;

/// Bytes of the keys that one transaction deletes, which need not be sent: each is held some six times until it is applied.
pub const DELETED_KEY_BYTES_PER_TXN_MAX: usize = 64 << 20;

/// Bytes of values that count as much as a key, where a transaction that writes compares values.
pub const BYTES_PER_KEY_EXAMINED: u32 = 4096;

/// Keys that one transaction may change. Each takes about a kilobyte of memory on every member while the command is applied, and again when the log is
/// replayed: a member must not be killed by a command that it can never get past.
pub const CHANGES_PER_TXN_MAX: usize = 500_000;

/// Keys of ranges that one transaction may examine if it also writes. Others wait meanwhile, about a second.
pub const KEYS_EXAMINED_PER_TXN_MAX: i64 = 1_000_000;

/// Part of the memory that this process may have, which all answers under way may take that are larger than [`ANSWER_STEP_BYTES`].
pub const ANSWERS_PART_OF_MEMORY: usize = 4;

/// What they may take however little that is.
pub const ANSWERS_BYTES_MIN: usize = 64 << 20;

/// Steps in which they take it. Answers within the first are not counted.
pub const ANSWER_STEP_BYTES: usize = 256 << 10;

/// Bytes of an answer that are handed to a connection at a time: it holds what it was handed until the client takes it.
pub const ANSWER_PIECE_BYTES: usize = 1 << 20;

/// Bytes of keys and values in the answer to one read. A larger range is read in pages.
pub const RANGE_BYTES_MAX: usize = 512 << 20;

/// Keys or leases that a command may read to be applied inline, on a thread of the async runtime.
pub const INLINE_KEYS_MAX: usize = 16;

/// Watches that a member may have for that: those of a changed key are notified on the same thread.
pub const INLINE_WATCHERS_MAX: usize = 1000;

/// Memory for the cache of recently written keys, enough for about a hundred thousand.
pub const KEY_CACHE_BYTES_MAX: usize = 16 << 20;

/// Older versions of a key that a scan steps over one by one before it seeks to the next key: a seek costs
/// about as much as this many steps.
pub const SCAN_STEPS_BEFORE_SEEK: usize = 8;

/// Revisions in the batches in which compacted versions are removed: small enough to keep the disk free for
/// others in between.
pub const GC_REVISIONS_PER_BATCH: usize = 1000;

/// Removals after which such a batch ends with its revision: one revision may have changed half a million keys.
pub const GC_WRITES_PER_BATCH: usize = 10_000;

/// Leases there may be: each member holds all of them in memory.
pub const LEASES_MAX: usize = 2_000_000;

/// Leases ended by one command; the rest follows in the next. Others wait while it is applied, a millisecond or so.
pub const LEASES_PER_COMMAND_MAX: usize = 100;

/// Time between two such commands: a hundred thousand leases that end at once take half a minute, and the rest of the time is for others.
pub const LEASES_PAUSE: Duration = Duration::from_millis(20);

/// Renewed leases that are put back into the order of deadlines before others get at the table.
pub const LEASES_PUT_BACK_MAX: usize = 1000;

/// Leases renewed by one command, while the next ones gather.
pub const LEASE_RENEWALS_PER_COMMAND_MAX: usize = 1000;

/// Renewals waiting for the command that carries them; beyond, callers are refused until it is through.
pub const LEASE_RENEWALS_WAITING_MAX: usize = 100_000;

/// Milliseconds between two looks at the deadlines of leases; a lease ends at most this late, unless many end at once.
pub const LEASE_TICK_MS: u64 = 250;

/// The same on a lone member while no deadline is near. No new lease can expire sooner than this.
pub const LEASE_IDLE_TICK: Duration = Duration::from_secs(1);

/// Part of the memory that this process may have, which the queues of all watches should take at most.
pub const WATCH_QUEUES_PART_OF_MEMORY: usize = 8;

/// Revisions queued for one watch before it is sent to read them from history instead.
pub const WATCH_QUEUE_REVISIONS_MAX: usize = 1024;

/// Places for revisions that an empty queue keeps: most watchers are quiet most of the time, and one that is not should not take and give back
/// memory with every change.
pub const WATCH_QUEUE_REVISIONS_KEPT: usize = 4;

/// Bytes of changes queued for one watch before it is sent to read them from history instead. As what clients are told of them they take as much again, once for all
/// watches.
pub const WATCH_QUEUE_BYTES_MAX: usize = 4 << 20;

/// Revisions read from history in one go by a watch that catches up.
pub const WATCH_HISTORY_REVISIONS: usize = 1000;

/// Bytes of changes read from history in one go by a watch that catches up; always at least one revision.
pub const WATCH_HISTORY_BYTES: usize = 1 << 20;

/// Watches of one member.
pub const WATCHES_MAX: usize = 1_000_000;

/// Shortest time to live of a lease, in election timeouts: etcd's value. A new leader must have had the time to hear of a renewal.
pub const LEASE_TTL_ELECTIONS_MIN: f64 = 1.5;

/// How often within the history window what is older is forgotten: history is kept for at most this fraction of the
/// window too long.
pub const HISTORY_SAMPLES: u32 = 12;

/// Free bytes that clients leave beside the room that tables need to be merged: what the log takes until they are.
pub const ROOM_SPARE_BYTES: u64 = ENGINE_RESERVE_BYTES;

/// Time between two looks at the free space of the disk, while there is much.
pub const SPACE_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// The same when it becomes little: writes should be refused before the log comes to what it leaves to the state.
pub const SPACE_CHECK_INTERVAL_NEAR: Duration = Duration::from_millis(50);

/// Free space is little where there are fewer than so many times [`free_bytes_min`](crate::Options::free_bytes_min) beyond what must be free for
/// writes: more than is written between two looks.
pub const SPACE_NEAR_FACTOR: u64 = 3;

/// Bytes in flight on one connection or stream before the receiver must take some.
pub const HTTP2_WINDOW_BYTES: u32 = 1 << 20;

/// How long a joining member waits for one answer of one member.
pub const JOIN_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a damaged member waits for another to replace it: for some changes of members.
pub const REPLACE_TIMEOUT: Duration = Duration::from_secs(20);

/// Time between two replacements of a damaged member: each costs the others a copy of everything and an id that is remembered for ever, and who is damaged
/// again so soon has a broken disk.
pub const REPLACE_PAUSE: Duration = Duration::from_secs(3600);

/// How long a damaged member asks the others before it stays as it is.
pub const REPLACE_PATIENCE: Duration = Duration::from_secs(60);

/// How long a founder waits to hear that its cluster was founded before: some round trips between distant members. Others that start with it refuse at once, or do not answer yet.
pub const FOUNDED_PATIENCE: Duration = Duration::from_secs(2);

/// How often a joining member asks each member before it gives up.
pub const JOIN_ATTEMPTS: u32 = 5;

/// How long a member may answer without progress before the leader checks whether its log was reverted.
pub const REVERTED_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Bytes a gRPC request may have beyond the limit on requests, for framing; etcd's value.
pub const GRPC_OVERHEAD_BYTES: usize = 512 << 10;

/// Keys in one message of a streamed range.
pub const RANGE_STREAM_KEYS: usize = 1000;

/// Bytes of keys and values after which a message of a streamed range ends. With one more value it is below what clients take.
pub const RANGE_STREAM_BYTES: usize = 1 << 20;

/// Renewals of one stream that are on their way at the same time.
pub const KEEP_ALIVES_PER_STREAM: usize = 256;

/// Bytes that a connection buffers before it writes: some hundred small answers.
pub const WRITE_BUFFER_BYTES_MAX: usize = 64 << 10;

/// Bytes after which a flush waits once more for tasks that are ready, because they may add more.
pub const WRITE_BUFFER_BYTES_MORE: usize = 1 << 10;

/// Bytes with which an empty write buffer begins.
pub const WRITE_BUFFER_BYTES_FIRST: usize = 4 << 10;

/// Bytes of events in one response to a client that asked for fragments; etcd's value (1.5 MiB and framing).
pub const WATCH_RESPONSE_BYTES: usize = 2 << 20;

/// Events that a watch stream sends before it looks at requests of the client, and at what was read from the database.
pub const EVENTS_IN_A_ROW_MAX: u32 = 32;

/// Shortest time between two progress messages to a quiet watch that asked for them: each costs a message for each watch.
pub const WATCH_PROGRESS_INTERVAL_MIN: Duration = Duration::from_millis(100);

/// How long a member that starts leaves its disk untidied while it replays its log. A log that has not been replayed by then may hold what was
/// never committed, or have no leader.
pub const REPLAY_MAX: Duration = Duration::from_secs(30);

/// Time between two attempts at something that needs the cluster and failed.
pub const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// How often a member tries to record that a new member is to get a vote, before adding it counts as failed. With [`RETRY_INTERVAL`] in between
/// this takes longer than an election.
pub const PROMOTION_REQUEST_ATTEMPTS: usize = 10;

/// How long a connection of HTTP/1 may have nothing to ask; etcd's value, on which clients with pools of connections rely.
pub const HTTP1_SILENCE_MAX: Duration = Duration::from_secs(300);

/// Time between two looks at where the other members are.
pub const OTHERS_CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Time between two attempts of a member that starts to tell the others where it serves clients.
pub const ANNOUNCE_INTERVAL: Duration = Duration::from_millis(100);

/// How long a list of the members waits until it has the URLs of the member that answers.
pub const ANNOUNCE_PATIENCE: Duration = Duration::from_secs(2);

/// Bytes of a chunk of an image, unless one entry has more: small enough to send as one message, large enough for a
/// checksum each to cost nothing.
pub const IMAGE_CHUNK_BYTES: usize = 256 << 10;

/// Largest chunk of an image that is read: an entry is at most a command, with its key twice.
pub const IMAGE_CHUNK_BYTES_MAX: usize = 2 * RECORD_BYTES_MAX;

/// Images that are being made at the same time by one member. Each holds on to files of the engine until it ends.
pub const IMAGES_MAX: usize = 2;

/// Pieces of an image that wait for whoever reads it.
pub const IMAGE_PIECES_IN_FLIGHT: usize = 4;

/// Bytes written at once while restoring.
pub const RESTORE_BATCH_BYTES: usize = 4 << 20;

/// Bytes of one page of etcd's database, with those behind it that belong to it: a few values stand together, each below [`RECORD_BYTES_MAX`].
pub const BOLT_PAGE_BYTES_MAX: u64 = 64 << 20;

/// The same for a page that only names others: one key for each of them, as many as fit into what the machine calls a page, or a few long ones.
pub const BOLT_BRANCH_BYTES_MAX: u64 = 1 << 20;

/// Pages of etcd's database below each other. With the least number of keys in each that is still enough for more than there are disks.
pub const BOLT_DEPTH_MAX: usize = 32;

/// Buckets of etcd's database; version 3.6 has ten.
pub const BOLT_BUCKETS_MAX: usize = 64;

/// Bytes of keys that are sorted at once while a snapshot of etcd's kind is made: the keys are looked through once for each time that they have so many.
pub const ETCD_SORT_BYTES: usize = 64 << 20;

/// Bytes of one message with a piece of such a snapshot, at most: clients of all languages take it.
pub const ETCD_PIECE_BYTES: usize = 256 << 10;

/// Bytes of keys and values that one revision of etcd's may have changed: they are in memory together. A request to etcd has 1.5 MiB unless told otherwise;
/// many keys may be deleted at once.
pub const ETCD_REVISION_BYTES_MAX: usize = 256 << 20;

/// Notes of time that fit into the history window: the longer it is, the further they are apart, and the table of times
/// stays within some megabytes.
pub const NOTES_PER_WINDOW: u32 = 86_400;

/// Shortest time between two notes of time: each is a command, and a second is what people tell times by.
pub const NOTE_INTERVAL_MIN: Duration = Duration::from_secs(1);

/// Time between two notes of time when history is kept for ever.
pub const NOTE_INTERVAL_UNBOUNDED: Duration = Duration::from_secs(60);

/// How long a leader whose clock seems to be behind records no times. After that, the recorded times count as wrong.
pub const CLOCK_BEHIND_MAX: Duration = Duration::from_secs(3600);

/// The age of a revision is underestimated by at most this fraction, so history is kept that much longer.
pub const AGE_PRECISION_DIVISOR: u32 = 16;

/// Time between two writes of the ages of revisions, a kilobyte or two. A restart forgets up to this much time.
pub const AGES_SAVE_INTERVAL: Duration = Duration::from_secs(60);

/// Comparisons of two moments under way at one member. Each holds on to files of the engine until it ends.
pub const DIFFS_MAX: usize = 8;

/// Bytes of differences in one piece, unless one difference has more.
pub const DIFF_BYTES_PER_PIECE: usize = 256 << 10;

/// How long an image or a comparison waits for whoever reads it.
pub const READER_PATIENCE: Duration = Duration::from_secs(30);

/// Pieces of a comparison that wait for whoever reads it.
pub const DIFF_PIECES_IN_FLIGHT: usize = 2;

/// Keys brought back by one transaction; the rest follows in the next.
pub const UNDELETE_KEYS_PER_TXN: usize = 1000;

/// Bytes brought back by one transaction, unless one key has more.
pub const UNDELETE_BYTES_PER_TXN: usize = 4 << 20;

/// Keys that the refusal of an undelete names.
pub const UNDELETE_EXAMPLES: usize = 5;

/// Seconds of a lease that a lock or an election grants to a caller who brought none; etcd's value for a session.
pub const SESSION_TTL_S: i64 = 60;

/// Delay before a session retries a request. Several attempts fit into the shortest time to live.
pub const SESSION_RETRY_INTERVAL: Duration = Duration::from_millis(200);

/// How long a stopping member waits for reads in progress, which may scan the whole database, before it reports an error.
pub const ENGINE_CLOSE_TIMEOUT: Duration = Duration::from_secs(60);

/// How often a stopping member checks whether those reads have finished.
pub const ENGINE_CLOSE_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Time between two looks at what the members' programs know, while some level is not used yet.
pub const LEVEL_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// How long a member may take to say that.
pub const LEVEL_CHECK_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a leader waits for the hash of another member's state: 16 GiB of short values take 20 minutes, of long ones five.
pub const HASH_CHECK_TIMEOUT: Duration = Duration::from_secs(1800);

/// Longest time from the start of a member to its first comparison as the leader.
pub const HASH_CHECK_FIRST: Duration = Duration::from_secs(30);

/// Bytes of keys, and of values that are with them, hashed between two pauses: some milliseconds of work, so that it takes a small part of a core.
pub const HASH_CHECK_BYTES_PER_STEP: usize = 256 << 10;

/// Bytes of other values read between two pauses: with the reading itself at most some 64 MiB each second.
pub const INSPECTION_BYTES_PER_STEP: usize = 1 << 20;

/// Pause between two steps of hashing or reading.
pub const HASH_CHECK_PAUSE: Duration = Duration::from_millis(14);

/// Bytes of a file that are copied or hashed in one go.
pub const BACKUP_COPY_BYTES: usize = 1 << 20;

/// Files of one backup. The engine's are at least some megabytes each once there are many.
pub const BACKUP_FILES_MAX: usize = 100_000;

/// How long a question after the health of a member may take; less than what usually asks waits.
pub const HEALTH_PATIENCE: Duration = Duration::from_secs(2);

/// How long a handshake waits for a look at the files of certificates. They are small; a disk that hangs must not keep
/// clients out while the keys in memory are good.
pub const KEYS_READ_PATIENCE: Duration = Duration::from_secs(1);

/// Time between two looks at the files of certificates without a handshake.
pub const KEYS_WATCH_INTERVAL: Duration = Duration::from_secs(10);

/// How long a new connection waits for the end of the one that makes room for it, whose task only has to notice.
pub const SLOT_TIMEOUT: Duration = Duration::from_millis(250);

/// Connections of other members. Each has a few; the rest is room for those that come anew before the old are seen to be dead.
pub const PEER_CONNECTIONS_MAX: usize = 1024;

/// Open files that connections leave to the rest of the process: those of engine and log, and some to spare.
pub const FILES_RESERVED: u64 = ENGINE_OPEN_FILES_MAX as u64 + 256;

/// Silence on a connection after which the system asks whether there still is another end.
pub const TCP_SILENCE_MAX: Duration = Duration::from_secs(60);

/// Time between two such questions; the system asks nine times.
pub const TCP_PROBE_INTERVAL: Duration = Duration::from_secs(10);

/// Pause after a connection could not be accepted: most often for want of files, which others must close first.
pub const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// Shortest time between two reports of the same trouble.
pub const REPORT_INTERVAL: Duration = Duration::from_secs(10);

/// Bytes of the headers of one request; tokens and what is told of traces can be long.
pub const HTTP2_HEADER_BYTES_MAX: u32 = 64 << 10;

/// Streams that a client has opened and reset before we looked at them; beyond, its connection is closed.
pub const HTTP2_RESETS_PENDING_MAX: usize = 20;

/// Streams of one connection that we reset for the client's mistakes; beyond, it is closed.
pub const HTTP2_RESETS_SENT_MAX: usize = 1024;

/// How long the gateway waits for the first message of a request, and for the rest of any that has begun.
pub const GATEWAY_BODY_TIMEOUT: Duration = Duration::from_secs(10);

/// Bytes of an answer that the gateway turns into JSON, which takes several times as many for a while. More is for gRPC.
pub const GATEWAY_ANSWER_BYTES_MAX: usize = 64 << 20;

/// Bytes of a request to watch, or about a lease: a key or two.
pub const LEASE_REQUEST_BYTES_MAX: usize = 256 << 10;

/// How long a message of a request may take to arrive.
pub const REQUEST_BODY_TIMEOUT: Duration = Duration::from_secs(10);

/// Steps of PBKDF2 with HMAC-SHA-512 at the default cost: a little more than the 210 000 that OWASP advises; about a tenth of a second.
pub const PASSWORD_STEPS_AT_COST_10: u32 = 3_300 << 6;

/// Logins and changes of passwords that wait for their turn at one member: some ten seconds of hashing on two cores.
/// Beyond, callers are refused; beyond half of it, those whom nobody knows.
pub const PASSWORDS_WAITING_MAX: usize = 128;

/// Bytes of a password, or of the name of a user or role.
pub const NAME_BYTES_MAX: usize = 1024;

/// Users of a store. They are in memory, some hundred bytes each.
pub const USERS_MAX: usize = 100_000;

/// Roles of a store.
pub const ROLES_MAX: usize = 100_000;

/// Roles of a user. A check looks at all of them.
pub const ROLES_PER_USER_MAX: usize = 1000;

/// Ranges a role is granted.
pub const PERMISSIONS_PER_ROLE_MAX: usize = 10_000;

/// Bytes of the keys of the ranges a role is granted: a role is one record.
pub const PERMISSION_BYTES_PER_ROLE_MAX: usize = 1 << 20;

/// Tokens that are good at a time. They are in memory, some hundred bytes each.
pub const TOKENS_MAX: usize = 100_000;

/// Tokens renewed or ended by one command; the rest follows in the next.
pub const TOKENS_PER_COMMAND_MAX: usize = 1000;

/// Parts of a token's life after which its use is told to the other members: a token lives at most this part longer
/// after its last use than it was promised, and costs as many commands.
pub const TOKEN_RENEWALS_PER_LIFE: u32 = 3;

/// Longest time between two looks at the tokens that were used or are due.
pub const TOKEN_TICK: Duration = Duration::from_secs(1);

/// Looks in the life of a token, if it is short.
pub const TOKEN_TICKS_PER_LIFE: u32 = 10;

/// How often a request is repeated when users or roles change while it runs.
pub const AUTH_ATTEMPTS: u32 = 4;

/// How long a request waits for this member to learn of a change of users or roles that the others know.
pub const AUTH_PATIENCE: Duration = Duration::from_secs(1);

/// How long a member tries to have the cluster take note of its disk, before it looks at the disk again.
pub const ALARM_PATIENCE: Duration = Duration::from_secs(2);

/// Turns of tasks between two looks of the runtime at its sockets and clocks, while there are always tasks that can go on. Tokio's own 61 make
/// for some 40 proposals in an append; with 600 nothing is gained beyond this.
pub const TURNS_BETWEEN_LOOKS: u32 = 200;

/// Bytes of the log that wait for standard error to take them: some ten thousand lines. Beyond, lines are left out.
pub const STDERR_QUEUE_BYTES_MAX: usize = 1 << 20;

/// How long the end of a process, or a panic, waits for standard error to take what is queued.
pub const STDERR_PATIENCE: Duration = Duration::from_secs(1);

/// How long threads may take to end when all that matters has ended.
pub const THREADS_END_MAX: Duration = Duration::from_secs(5);

/// The log of a member in memory: all of it counts as memory, so it is kept short.
pub(crate) const IN_MEMORY_SIZES: crate::Sizes = crate::Sizes {
    log_segment_bytes: 1 << 20,
    log_keep_bytes: 16 << 20,
    log_keep_absent_ms: 60_000,
    snapshot_bytes: 4 << 20,
};

/// Bytes of memory that a machine is taken to have where the system is not asked.
#[cfg(not(target_os = "linux"))]
pub(crate) const MACHINE_MEMORY_BYTES: usize = 2 << 30;

/// Groups of keys that have a floor of their own, because the budget shortened their history. Further groups take their
/// excess from the enclosing group. Half of the floors are reserved for floods, where that would do the most harm.
pub const RETENTION_GROUPS_MAX: usize = 4096;

/// A group is flooded if it exceeds its share by this fraction of the budget.
pub const RETENTION_FLOOD_DIVISOR: u64 = 1024;

/// Bytes of the prefix of a group: all of them are in one record.
pub const RETENTION_PREFIX_BYTES_MAX: usize = 512;

/// Bytes that a change takes beside its key, its record and the value it replaced: revisions and heads.
pub const RETENTION_CHANGE_BYTES: u64 = 32;

/// Retention takes at most this fraction of the space that is left until puts are refused, so that it gives way first.
pub const RETENTION_SPARE_DIVISOR: u64 = 4;

/// Percentage of the disk that does not count as such space. Other programs need it: a kubelet evicts pods below 15 %.
pub const RETENTION_DISK_FREE_PERCENT: u64 = 15;

/// Fraction of the remaining space that retention may take even below that percentage, which is a lot on a large disk.
pub const RETENTION_CROWDED_DIVISOR: u64 = 256;

/// Time between two checks of the size of the history window. However fast clients write, a watch may lag this long.
pub const HISTORY_SIZE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Bytes that retention keeps however full the disk is: they would not save it, and somebody will ask what happened.
pub const RETENTION_BYTES_MIN: u64 = 16 << 20;

/// Records of the change log that are read for one page of changes, or to find a time: some tens of milliseconds.
pub const CHANGES_WORK_PER_PAGE: usize = 100_000;

/// The same for one of the chunks in which the log is read backwards.
pub const CHANGES_WORK_PER_CHUNK: usize = 4096;

/// As how many records the seek to a chunk counts.
pub const CHANGES_WORK_PER_SEEK: usize = 8;

/// Bytes for which a record counts once more, so that long keys make short pages.
pub const CHANGES_RECORD_BYTES: usize = 256;

/// Milliseconds by which the time of an author may differ from the leader's notes, and still find its revision.
pub const AUTHOR_TIME_SLACK_MS: u64 = 2000;
