//! All limits of this crate, with their units and rationale (invariant S8).

use std::time::Duration;

/// Size of one memtable. A restart replays at most this amount times [`ENGINE_MEMTABLES_MAX`] from the Raft
/// log.
pub const ENGINE_MEMTABLE_BYTES: usize = 32 << 20;

/// Size of one blob memtable. A larger memtable would gain little, because blob SST files are never merged. A
/// smaller one would cause the keys to be flushed too often, because both column families are flushed
/// together.
pub const ENGINE_BLOB_MEMTABLE_BYTES: usize = 16 << 20;

/// Minimum size of a version record that is stored as a blob, separately from its key. For smaller records, a
/// blob's extra read and extra key cost more than the write amplification that it avoids. May be lowered but
/// not raised, because a deletion looks for a blob only at or above this size.
pub const ENGINE_BLOB_BYTES_MIN: usize = 512;

/// Size of the compression dictionary of one blob SST file. It is stored in the file, and cached like a block.
pub const ENGINE_DICTIONARY_BYTES: usize = 64 << 10;

/// Bytes of blobs from which a dictionary is sampled. They are buffered while the SST file is written.
pub const ENGINE_DICTIONARY_SAMPLED_BYTES: usize = 4 << 20;

/// Fraction of a memtable used for its bloom filter. For 32 MiB this is about 2.7 million bits, or 26 bits
/// for each of 100,000 versions of 300 bytes.
pub const ENGINE_MEMTABLE_FILTER_RATIO: f64 = 0.01;

/// Maximum number of unflushed memtables before writes stall.
pub const ENGINE_MEMTABLES_MAX: i32 = 3;

/// Number of level 0 SST files that triggers a compaction. In the key column family, level 0 files overlap
/// the entire next level, so each compaction rewrites that level. Blob files overlap only if they hold
/// deletions, and are otherwise moved.
pub const ENGINE_L0_TABLES_BEFORE_COMPACTION: i32 = 8;

/// Number of level 0 blob files at which RocksDB throttles writes. They accumulate during the long compactions
/// that remove history. This is twice RocksDB's default, which applies to the keys, and so allows as many bytes.
pub const ENGINE_BLOB_L0_TABLES_BEFORE_SLOWDOWN: i32 = 40;

/// Number of level 0 blob files at which RocksDB stops writes. Even if they are incompressible, they fit in
/// [`ENGINE_COMPACTION_BYTES_MAX`].
pub const ENGINE_BLOB_L0_TABLES_BEFORE_STOP: i32 = 64;

/// Maximum size of a blob file plus the files that it overlaps in the next level. Beyond it, the file is split
/// instead of moved. One flush deletes blobs of very different ages, so applying its file whole would rewrite
/// every blob in between. This is twice the memtable, so that a flush of incompressible blobs is still moved.
pub const ENGINE_BLOB_OVERLAP_BYTES_MAX: u64 = 32 << 20;

/// Maximum size of the level below level 0, which a level 0 compaction rewrites. With Kubernetes objects, level 0
/// holds only a few megabytes after compression. RocksDB's default of 256 MiB would rewrite many times that.
pub const ENGINE_BASE_LEVEL_BYTES: u64 = 16 << 20;

/// Target size of the SST files in that level; it doubles in deeper levels. A deletion rewrites a whole file,
/// and a file's dictionary suits only so much data.
pub const ENGINE_BASE_TABLE_BYTES: u64 = 4 << 20;

/// Fraction of tombstones at which a table is marked for compaction. In steady state the fraction is about
/// one half, where compacting gains nothing.
pub const ENGINE_TOMBSTONE_RATIO: f64 = 0.75;

/// Bytes of removed versions that trigger a flush to reclaim their space without waiting for writes. Matches
/// the amount written between two flushes.
pub const GC_BYTES_PER_FLUSH: u64 = 24 << 20;

/// Approximate maximum temporary disk space that a RocksDB compaction needs. A level 0 compaction rewrites
/// the output of several flushes plus the next level. Compactions of deeper levels are limited to at most
/// half of this value.
pub const ENGINE_COMPACTION_BYTES_MAX: u64 = 1 << 30;

/// Minimum free disk space for a flush. Covers the key and blob memtables, because a flush that runs out of
/// space stops the member.
pub const ENGINE_FLUSH_FREE_BYTES_MIN: u64 = 64 << 20;

/// Disk space that the Raft log leaves free for the engine's flushes and the resulting compactions. By
/// default, client writes require twice this much free space, so they are rejected long before the log
/// reaches this reserve.
pub const ENGINE_RESERVE_BYTES: u64 = 128 << 20;

/// Size of the cache for blocks, indexes and filters.
pub const ENGINE_CACHE_BYTES: usize = 64 << 20;

/// Maximum attempts to create a scan cursor's two iterators without an intervening write, before falling back
/// to a snapshot.
pub const ENGINE_CURSOR_ATTEMPTS_MAX: u32 = 100;

/// Delay before RocksDB compacts bottom-level tables after a snapshot is released. Such a compaction would
/// only zero their sequence numbers, so the delay is set to ten years to disable it.
pub const ENGINE_BOTTOM_COMPACTION_DELAY: Duration = Duration::from_secs(10 * 365 * 86_400);

/// Maximum number of files that the engine keeps open; others are reopened on demand. Well below the usual
/// per-process limit of 1024.
pub const ENGINE_OPEN_FILES_MAX: i32 = 256;

/// Maximum size of an encoded command or response: the client's transaction limit (8 MiB) plus framing, and
/// below the Raft log's limit (16 MiB).
pub const RECORD_BYTES_MAX: usize = 10 << 20;

/// Maximum bytes of keys and values returned by the reads of a mutating transaction. The response must fit in
/// one record.
pub const TXN_READ_BYTES_MAX: usize = 8 << 20;

/// Maximum combined size of the responses and writes of a multi-command batch, which are held in memory. The
/// limit is several times the maximum size of the batch's commands.
pub const BATCH_BYTES_MAX: usize = 64 << 20;

/// Maximum total size of the keys that one transaction deletes. The request size limit does not bound this,
/// and about six copies of each key are held in memory until the transaction is applied.
pub const DELETED_KEY_BYTES_PER_TXN_MAX: usize = 64 << 20;

/// Comparing this many bytes of values counts as one key toward a mutating transaction's limit on scanned
/// keys.
pub const BYTES_PER_KEY_EXAMINED: u32 = 4096;

/// Maximum number of keys that one transaction may change. Each takes about a kilobyte of memory on every
/// member during apply and log replay, so an oversized command could cause a permanent crash loop.
pub const CHANGES_PER_TXN_MAX: usize = 500_000;

/// Maximum number of keys that a mutating transaction may scan. Scanning this many blocks other writes for
/// about a second.
pub const KEYS_EXAMINED_PER_TXN_MAX: i64 = 1_000_000;

/// The process's memory limit is divided by this value to get the total budget for in-flight responses larger
/// than [`RESPONSE_STEP_BYTES`].
pub const RESPONSE_MEMORY_DIVISOR: usize = 4;

/// Minimum memory budget for in-flight responses.
pub const RESPONSE_MEMORY_BYTES_MIN: usize = 64 << 20;

/// Granularity of response memory reservations. Smaller responses are not counted.
pub const RESPONSE_STEP_BYTES: usize = 256 << 10;

/// Size of the response chunks passed to a connection, which buffers each until the client reads it.
pub const RESPONSE_CHUNK_BYTES: usize = 1 << 20;

/// Maximum bytes of keys and values in one read response. Larger ranges must be paginated.
pub const RANGE_BYTES_MAX: usize = 512 << 20;

/// Maximum number of keys or leases that a command may read and still be applied inline on an async runtime
/// thread.
pub const INLINE_KEYS_MAX: usize = 16;

/// Maximum number of watches at which commands are still applied directly on an async runtime thread. That
/// thread also has to notify the watches.
pub const INLINE_WATCHERS_MAX: usize = 1000;

/// Size limit in bytes for the cache of recently written keys. Fits about 100,000 keys.
pub const KEY_CACHE_BYTES_MAX: usize = 16 << 20;

/// Number of old versions that a scan steps over before it seeks to the next key. A seek costs about this
/// many steps.
pub const SCAN_STEPS_BEFORE_SEEK: usize = 8;

/// Maximum revisions per garbage collection batch. Small enough not to starve other disk I/O.
pub const GC_REVISIONS_PER_BATCH: usize = 1000;

/// Number of deletions after which a garbage collection batch ends at the next revision boundary. One
/// revision may change half a million keys.
pub const GC_WRITES_PER_BATCH: usize = 10_000;

/// Maximum number of leases. Every member holds all of them in memory.
pub const LEASES_MAX: usize = 2_000_000;

/// Maximum number of leases expired by one command. Without keys, it blocks other writes for about a
/// millisecond.
pub const LEASES_PER_COMMAND_MAX: usize = 100;

/// Maximum number of keys of the leases that share a command; a larger lease gets its own. Deleting them
/// blocks other writes, and a lease of Kubernetes Events has this many.
pub const LEASE_KEYS_PER_COMMAND_MAX: usize = 1000;

/// Minimum delay between the commands that expire a backlog of leases, to leave time for other writes. At this
/// rate, expiring 100,000 leases takes about half a minute.
pub const LEASES_PAUSE: Duration = Duration::from_millis(20);

/// Maximum number of renewed leases rescheduled before the lease table's lock is released.
pub const LEASES_RESCHEDULED_MAX: usize = 1000;

/// An election leaves each lease at least this long, or its full TTL if that is shorter. It covers the part of
/// an outage that a member does not notice, and a client's reconnection backoff.
pub const LEASE_RESTART_MAX: Duration = Duration::from_secs(60);

/// An election spreads the deadlines of leases if there are at least this many, as in etcd.
pub const LEASES_SPREAD_MIN: usize = 1000;

/// Maximum number of deadlines per second after they were spread, as in etcd.
pub const LEASES_SPREAD_PER_SECOND: usize = 750;

/// How long a renewal waits for the log before it is also sent to the leader's memory. Much longer than a healthy
/// commit, and much shorter than a TTL.
pub const LEASE_LOG_WAIT: Duration = Duration::from_millis(250);

/// Maximum number of lease renewals batched into one command.
pub const LEASE_RENEWALS_PER_COMMAND_MAX: usize = 1000;

/// Maximum number of queued lease renewals. Further renewals are rejected.
pub const LEASE_RENEWALS_WAITING_MAX: usize = 100_000;

/// Interval between lease expiration checks. A lease expires at most this late, unless many expire at once.
pub const LEASE_TICK_MS: u64 = 250;

/// Interval between lease expiration checks in a single-member cluster while no deadline is near. No new
/// lease can expire sooner than this.
pub const LEASE_IDLE_TICK: Duration = Duration::from_secs(1);

/// The process's memory limit is divided by this value to get the total budget for watch queues.
pub const WATCH_QUEUES_MEMORY_DIVISOR: usize = 8;

/// Maximum revisions queued for one watch before it falls back to reading history.
pub const WATCH_QUEUE_REVISIONS_MAX: usize = 1024;

/// Capacity that an empty watch queue retains. Most watches are usually idle, but a busy one should not
/// reallocate on every change.
pub const WATCH_QUEUE_REVISIONS_KEPT: usize = 4;

/// Maximum bytes of changes queued for one watch before it falls back to reading history. The encoded events
/// take the same amount again, shared by all watches.
pub const WATCH_QUEUE_BYTES_MAX: usize = 4 << 20;

/// Maximum revisions per history read by a watch that is catching up.
pub const WATCH_HISTORY_REVISIONS: usize = 1000;

/// Maximum bytes per history read by a watch that is catching up. At least one revision is always read.
pub const WATCH_HISTORY_BYTES: usize = 1 << 20;

/// Maximum number of watches per member.
pub const WATCHES_MAX: usize = 1_000_000;

/// Maximum IDs of compacted watches that a stream remembers, at about 16 bytes each. Beyond it, the lowest ID is
/// forgotten, and its cancellation is not confirmed.
pub const COMPACTED_WATCH_IDS_MAX: usize = 10_000;

/// The part of a request's timeout that is allowed for queuing, computation and disk I/O, as in etcd.
pub const REQUEST_WORK_MS: u64 = 5000;

/// A request stops waiting for a leader this long before its timeout. It then fails without effect, whereas a
/// write that is sent at the last moment would have an unknown outcome.
pub const LEADER_WAIT_MARGIN_MS: u64 = 500;

/// Minimum lease TTL in election timeouts, as in etcd. A new leader needs time to receive a renewal.
pub const LEASE_TTL_ELECTIONS_MIN: f64 = 1.5;

/// Number of automatic compaction checks per history retention period. History is kept at most one check
/// interval longer than that period.
pub const HISTORY_SAMPLES: u32 = 12;

/// Maximum interval between automatic compaction checks, as in etcd.
pub const COMPACTION_INTERVAL_MAX: Duration = Duration::from_secs(3600);

/// Free disk space required to accept client writes, in addition to the space needed for RocksDB compactions.
/// It allows the Raft log to grow until the compactions finish.
pub const DISK_HEADROOM_BYTES: u64 = ENGINE_RESERVE_BYTES;

/// Interval between free disk space checks while space is plentiful.
pub const SPACE_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Interval between free disk space checks while space is low. It is short so that writes are rejected before
/// the Raft log reaches the space reserved for the storage engine.
pub const SPACE_CHECK_INTERVAL_NEAR: Duration = Duration::from_millis(50);

/// Disk space counts as low once the headroom left before writes are rejected falls below this multiple of
/// [`free_bytes_min`](crate::Options::free_bytes_min). That margin is larger than the amount written between
/// two checks.
pub const SPACE_NEAR_FACTOR: u64 = 3;

/// HTTP/2 flow control window for connections and streams.
pub const HTTP2_WINDOW_BYTES: u32 = 1 << 20;

/// How long a joining member waits for a peer's member list, which may need an election. The value is etcd's.
pub const JOIN_REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Timeout for connecting to a peer, and for requests that are repeated periodically.
pub const JOIN_TIMEOUT: Duration = Duration::from_secs(2);

/// Timeout for a damaged member's replacement request, which takes several membership changes.
pub const REPLACE_TIMEOUT: Duration = Duration::from_secs(20);

/// Maximum number of replaced members whose data is kept in a data directory. Each copy can be as large as the
/// store.
pub const SET_ASIDE_COPIES_MAX: usize = 3;

/// Minimum time between replacements of a damaged member. Each replacement transfers the full state and
/// permanently records the old member ID, and repeated damage indicates a faulty disk.
pub const REPLACE_PAUSE: Duration = Duration::from_secs(3600);

/// How long a damaged member retries its replacement request before it gives up.
pub const REPLACE_RETRY_TIMEOUT: Duration = Duration::from_secs(60);

/// Minimum length of the replicas' secret. The TLS handshake lets an attacker test guesses offline, so an
/// ordinary password is too weak.
pub const REPLICA_SECRET_BYTES_MIN: usize = 32;

/// Interval between rounds of probing the replicas that may have no data.
pub const REPLICA_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Timeout for probing a replica, long enough for a DNS lookup and a TLS handshake.
pub const REPLICA_PROBE_TIMEOUT: Duration = Duration::from_secs(5);

/// Timeout for admitting a replica, long enough for two membership changes on slow disks.
pub const REPLICA_ADMISSION_TIMEOUT: Duration = Duration::from_secs(30);

/// Interval between the warnings of a replica that waits for a majority.
pub const REPLICA_WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// Maximum concurrent connections to a waiting replica. Additional ones evict unauthenticated ones.
pub const REPLICA_CONNECTIONS_MAX: usize = 64;

/// Maximum size of a message to or from a waiting replica. A control plane's keys take a few kilobytes.
pub const REPLICA_MESSAGE_BYTES_MAX: u32 = 1 << 20;

/// How long an initial member waits to learn whether its cluster already exists. Allows several round trips
/// between distant members. Peers that are also starting refuse the connection or do not respond yet.
pub const CLUSTER_PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Number of times that a joining member tries each peer before it gives up.
pub const JOIN_ATTEMPTS: u32 = 5;

/// How long a member may respond without making replication progress before the leader checks whether that
/// member's log was reverted to an older state.
pub const REVERTED_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// Allowance for gRPC framing on top of the request size limit, as in etcd.
pub const GRPC_OVERHEAD_BYTES: usize = 512 << 10;

/// Maximum number of keys per message of a streamed range.
pub const RANGE_STREAM_KEYS: usize = 1000;

/// Target size of a streamed range message. A message may exceed it by one value and still stay below the
/// clients' message size limit.
pub const RANGE_STREAM_BYTES: usize = 1 << 20;

/// Maximum concurrent renewals per keep-alive stream.
pub const KEEP_ALIVES_PER_STREAM: usize = 256;

/// Maximum bytes that a connection buffers before writing: a few hundred small responses.
pub const WRITE_BUFFER_BYTES_MAX: usize = 64 << 10;

/// Number of bytes in a connection's write buffer after which a flush yields to the runtime once more, so
/// that ready tasks can add more data.
pub const WRITE_BUFFER_BYTES_MORE: usize = 1 << 10;

/// Initial capacity of a write buffer.
pub const WRITE_BUFFER_BYTES_FIRST: usize = 4 << 10;

/// Maximum consecutive events that a watch stream sends before it polls client requests and history reads.
pub const EVENTS_IN_A_ROW_MAX: u32 = 32;

/// The interval between progress notifications to an idle watch if 0 is configured, as in etcd.
pub const WATCH_PROGRESS_INTERVAL_DEFAULT: Duration = Duration::from_secs(600);

/// Minimum interval between progress notifications to an idle watch. Each round costs one message per watch.
pub const WATCH_PROGRESS_INTERVAL_MIN: Duration = Duration::from_millis(100);

/// Maximum time that a starting member postpones disk cleanup for log replay. Replay may not finish if the
/// log has uncommitted entries or there is no leader.
pub const REPLAY_MAX: Duration = Duration::from_secs(30);

/// Delay before retrying a failed cluster operation.
pub const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Number of attempts to record a new member's promotion request before the request to add the member fails.
/// With [`PROMOTION_REQUEST_RETRY`] between attempts, the retries last longer than a leader election.
pub const PROMOTION_REQUEST_ATTEMPTS: u32 = 10;

/// Backoff between the attempts to record a promotion request.
pub const PROMOTION_REQUEST_RETRY: retry::Policy = retry::REQUEST.up_to(Duration::from_secs(2));

/// Idle timeout for HTTP/1 connections. Matches etcd, because clients with connection pools rely on it.
pub const HTTP1_IDLE_TIMEOUT: Duration = Duration::from_secs(300);

/// Interval between attempts to save the peer URLs.
pub const PEER_URLS_RETRY_INTERVAL: Duration = Duration::from_secs(10);

/// How long a request waits for a starting member to catch up with its cluster. As long as a linearizable
/// read may take, which covers the first election.
pub const READY_TIMEOUT: Duration = Duration::from_secs(5);

/// Interval between a starting member's attempts to catch up and to publish its client URLs.
pub const ANNOUNCE_INTERVAL: Duration = Duration::from_millis(100);

/// How long a member list request waits for the responding member's own URLs to be published.
pub const ANNOUNCE_TIMEOUT: Duration = Duration::from_secs(2);

/// Uncompressed size of a chunk in a snapshot file, unless an entry is larger. Small enough for a message, and
/// large enough to hold the history of several similar objects, which are compressed together. With 256 KiB,
/// an image of pods is 40% larger.
pub const IMAGE_CHUNK_BYTES: usize = 1 << 20;

/// The zstd level of a snapshot file. Level 3 saves only 4% more on an image of pods.
pub const IMAGE_COMPRESSION_LEVEL: i32 = 1;

/// Maximum size of an image that an export holds in memory to avoid a second pass over the database.
pub const IMAGE_BUFFER_BYTES_MAX: u64 = 16 << 20;

/// Maximum accepted size of a chunk in a snapshot file. It fits the largest entry, which is at most the size
/// of a command plus a second copy of its key.
pub const IMAGE_CHUNK_BYTES_MAX: usize = 2 * RECORD_BYTES_MAX;

/// Maximum concurrent snapshot exports per member. Each keeps the database files that it reads from being
/// deleted until it finishes.
pub const IMAGES_MAX: usize = 2;

/// Maximum snapshot exports that wait for their turn. A waiting export holds no data. Further ones are refused.
pub const IMAGES_WAITING_MAX: usize = 1000;

/// Number of chunks of an exported snapshot buffered for the receiver.
pub const IMAGE_PIECES_IN_FLIGHT: usize = 4;

/// Write batch size during a restore.
pub const RESTORE_BATCH_BYTES: usize = 4 << 20;

/// Maximum size of a bbolt page, including overflow pages. A page holds a few values, each below
/// [`RECORD_BYTES_MAX`].
pub const BOLT_PAGE_BYTES_MAX: u64 = 64 << 20;

/// Maximum size of a bbolt branch page. It holds one key per child: as many as fit in an OS page, or a few
/// long ones.
pub const BOLT_BRANCH_BYTES_MAX: u64 = 1 << 20;

/// Maximum depth of a bbolt page tree. A valid tree of this depth would exceed any disk's capacity, even at
/// the minimum fan-out.
pub const BOLT_DEPTH_MAX: usize = 32;

/// Maximum number of buckets in an etcd database. etcd 3.6 has ten.
pub const BOLT_BUCKETS_MAX: usize = 64;

/// Memory for sorting keys while exporting an etcd snapshot. Keys are sorted in batches of this size, and
/// each batch requires another scan of all keys.
pub const ETCD_SORT_BYTES: usize = 64 << 20;

/// Maximum message size when streaming an etcd snapshot. Clients in all languages accept it.
pub const ETCD_PIECE_BYTES: usize = 256 << 10;

/// Maximum bytes of keys and values changed by one imported etcd revision, which is held in memory. etcd
/// limits requests to 1.5 MiB by default, but one request can delete many keys.
pub const ETCD_REVISION_BYTES_MAX: usize = 256 << 20;

/// Maximum number of time records (which map a wall-clock time to a revision) per history window. A longer
/// window spaces them further apart, which keeps the time index within a few megabytes.
pub const TIME_RECORDS_PER_WINDOW: u32 = 86_400;

/// Minimum interval between the records that map a time to a revision. Each record costs a Raft command, and
/// users specify times only to the second.
pub const TIME_RECORD_INTERVAL_MIN: Duration = Duration::from_secs(1);

/// Interval between the records that map a time to a revision, when history is kept forever.
pub const TIME_RECORD_INTERVAL_UNBOUNDED: Duration = Duration::from_secs(60);

/// How long a leader stops recording revision timestamps while its clock is behind the existing records.
/// After that, the existing records are assumed to be wrong.
pub const CLOCK_BEHIND_MAX: Duration = Duration::from_secs(3600);

/// Precision of revision ages. With a divisor of N, an age is underestimated by at most 1/N of its value, so
/// history may be retained that much longer.
pub const AGE_PRECISION_DIVISOR: u32 = 16;

/// Interval between saves of the revision ages, which take one or two kilobytes. After a restart, revisions
/// may appear younger by up to this interval.
pub const AGES_SAVE_INTERVAL: Duration = Duration::from_secs(60);

/// Span of time records that a member may apply between two age samples. Beyond it, the member was lagging
/// and recomputes the ages from the time index.
pub const AGES_LAG_MAX: Duration = Duration::from_secs(3);

/// Maximum concurrent diffs per member. Each pins engine files until it finishes.
pub const DIFFS_MAX: usize = 8;

/// Size of a batch of differences, unless a single difference is larger.
pub const DIFF_BYTES_PER_PIECE: usize = 256 << 10;

/// How long a snapshot export or a history diff waits for a stalled receiver.
pub const STREAM_SEND_TIMEOUT: Duration = Duration::from_secs(30);

/// Number of diff batches buffered for the receiver.
pub const DIFF_PIECES_IN_FLIGHT: usize = 2;

/// Maximum number of keys restored per undelete transaction.
pub const UNDELETE_KEYS_PER_TXN: usize = 1000;

/// Maximum bytes restored per undelete transaction, unless a single key is larger.
pub const UNDELETE_BYTES_PER_TXN: usize = 4 << 20;

/// Number of conflicting keys listed in an undelete error.
pub const UNDELETE_EXAMPLES: usize = 5;

/// TTL of the lease that a lock or election grants if the caller provides none. Matches etcd's session
/// default.
pub const SESSION_TTL_S: i64 = 60;

/// Attempts to start or close a session, or to release a lock. Each waits for a leader, so two are enough for
/// one failover.
pub const FAILOVER_ATTEMPTS: u32 = 4;

/// Attempts per request of a typed collection. Even if each fails at once, their delays add up to more than an
/// election timeout.
pub const TYPED_REQUEST_ATTEMPTS: u32 = 8;

/// Conflicts after which a typed update fails. Their delays add up to about five seconds.
pub const TYPED_CONFLICTS_MAX: u32 = 32;

/// Maximum keys per page when a typed collection is listed. Matches the page size of Kubernetes clients.
pub const TYPED_PAGE_KEYS: usize = 500;

/// How long shutdown waits for in-flight reads before reporting an error. A read may scan the whole database.
pub const ENGINE_CLOSE_TIMEOUT: Duration = Duration::from_secs(60);

/// How often shutdown checks whether in-flight reads have finished.
pub const ENGINE_CLOSE_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Interval between polls of the members' supported levels while a level upgrade is pending.
pub const LEVEL_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Timeout for asking a member which cluster feature level it supports.
pub const LEVEL_CHECK_TIMEOUT: Duration = Duration::from_secs(2);

/// Timeout for requesting a member's state hash. Hashing 16 GiB takes 20 minutes with small values and five
/// with large ones.
pub const HASH_CHECK_TIMEOUT: Duration = Duration::from_secs(1800);

/// Maximum delay between a member's start and its first corruption check as leader.
pub const HASH_CHECK_FIRST: Duration = Duration::from_secs(30);

/// Bytes of keys and inline values hashed between pauses. Each step takes only a few milliseconds, so hashing
/// uses a small fraction of a core.
pub const HASH_CHECK_BYTES_PER_STEP: usize = 256 << 10;

/// Bytes of blobs verified between pauses. Limits the rate to about 64 MiB per second.
pub const INSPECTION_BYTES_PER_STEP: usize = 1 << 20;

/// Delay between the hashing or reading steps of a hash check.
pub const HASH_CHECK_PAUSE: Duration = Duration::from_millis(14);

/// Buffer size for copying and hashing files.
pub const BACKUP_COPY_BYTES: usize = 1 << 20;

/// Maximum number of files in a backup. In a large database, each file has at least several megabytes.
pub const BACKUP_FILES_MAX: usize = 100_000;

/// How long a TLS handshake waits for the certificate files to be reloaded. A hung disk must not block
/// clients while the cached certificate and key are valid.
pub const CERTIFICATE_RELOAD_TIMEOUT: Duration = Duration::from_secs(1);

/// Interval between checks of the certificate files in the absence of handshakes.
pub const CERTIFICATE_RELOAD_INTERVAL: Duration = Duration::from_secs(10);

/// Maximum number of peer connections. Each peer needs a few; the rest is headroom for reconnects before dead
/// connections are detected.
pub const PEER_CONNECTIONS_MAX: usize = 1024;

/// Peer connections use at most the limit on open files divided by this value, because the member stops if it
/// cannot open a file.
pub const PEER_FILES_DIVISOR: usize = 8;

/// File descriptors that connections may not use: those of the engine and the log, plus a margin.
pub const FILES_RESERVED: u64 = ENGINE_OPEN_FILES_MAX as u64 + 256;

/// Minimum interval between log messages about the same problem.
pub const REPORT_INTERVAL: Duration = Duration::from_secs(10);

/// Maximum concurrent streams on a connection to a metrics listener. Its clients need no credentials, and each
/// stream can hold a full header list.
pub const METRICS_STREAMS_MAX: u32 = 8;

/// Maximum header size of a request. Tokens and trace context can be long.
pub const HTTP2_HEADER_BYTES_MAX: u32 = 64 << 10;

/// How long the gateway waits for the first message of a request, or for the rest of a partial message.
pub const GATEWAY_BODY_TIMEOUT: Duration = Duration::from_secs(10);

/// Maximum response size that the gateway converts to JSON, which temporarily takes several times as much
/// memory. Larger responses require gRPC.
pub const GATEWAY_RESPONSE_BYTES_MAX: usize = 64 << 20;

/// Maximum size of a watch or lease request, which contains at most two keys.
pub const LEASE_REQUEST_BYTES_MAX: usize = 256 << 10;

/// How far a request message may fall behind [`REQUEST_BODY_BYTES_PER_S_MIN`].
pub const REQUEST_BODY_TIMEOUT: Duration = Duration::from_secs(10);

/// Minimum rate at which a request message must arrive: 64 kbit/s.
pub const REQUEST_BODY_BYTES_PER_S_MIN: u32 = 8_000;

/// PBKDF2-HMAC-SHA-512 iterations at the default cost. Slightly above OWASP's recommended 210,000; takes
/// about 100 ms.
pub const PASSWORD_STEPS_AT_COST_10: u32 = 3_300 << 6;

/// Maximum number of queued logins and password changes per member. A full queue takes about ten seconds to
/// hash on two cores. Requests are rejected when the queue is full, or when it is half full if the user is
/// unknown.
pub const PASSWORDS_WAITING_MAX: usize = 128;

/// Maximum length of a password, user name or role name.
pub const NAME_BYTES_MAX: usize = 1024;

/// Maximum number of users. Each takes a few hundred bytes of memory.
pub const USERS_MAX: usize = 100_000;

/// Maximum number of roles.
pub const ROLES_MAX: usize = 100_000;

/// Maximum roles per user. Each permission check visits all of them.
pub const ROLES_PER_USER_MAX: usize = 1000;

/// Maximum permissions per role.
pub const PERMISSIONS_PER_ROLE_MAX: usize = 10_000;

/// Maximum total size of the keys in a role's permissions. A role must fit in one record.
pub const PERMISSION_BYTES_PER_ROLE_MAX: usize = 1 << 20;

/// Maximum number of valid tokens. Each takes a few hundred bytes of memory.
pub const TOKENS_MAX: usize = 100_000;

/// Maximum number of tokens renewed or expired by one command.
pub const TOKENS_PER_COMMAND_MAX: usize = 1000;

/// Maximum renewal commands per TTL for a token in use. After its last use, a token outlives its TTL by at
/// most one renewal interval.
pub const TOKEN_RENEWALS_PER_TTL: u32 = 3;

/// Maximum interval between checks for used and expired tokens.
pub const TOKEN_TICK: Duration = Duration::from_secs(1);

/// Minimum number of checks for used and expired auth tokens per token TTL. Matters only for short TTLs.
pub const TOKEN_TICKS_PER_TTL: u32 = 10;

/// Maximum attempts for a request that races with changes to users or roles.
pub const AUTH_ATTEMPTS: u32 = 4;

/// How long a request waits for this member to apply a pending change to users or roles.
pub const AUTH_CHANGE_TIMEOUT: Duration = Duration::from_secs(1);

/// Timeout for proposing a disk space alarm, after which the disk is checked again, and for telling peers that
/// a corruption alarm was disarmed.
pub const ALARM_TIMEOUT: Duration = Duration::from_secs(2);

/// How long a member tries to catch up before it lists alarms. Well below etcdctl's timeout of 5 s.
pub const ALARM_LIST_WAIT: Duration = Duration::from_secs(1);

/// Tokio's event interval: the number of scheduler ticks between polls for I/O and timers under load. A
/// longer interval batches more proposals into each log append. Tokio's default of 61 yields about 40 per
/// append, and 600 performs no better than this value.
pub const RUNTIME_EVENT_INTERVAL: u32 = 200;

/// Maximum log output queued for stderr, about ten thousand lines. Further lines are dropped.
pub const STDERR_QUEUE_BYTES_MAX: usize = 1 << 20;

/// How long process exit or a panic waits for the stderr queue to drain.
pub const STDERR_FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// How long shutdown waits for remaining threads after the main work has finished.
pub const RUNTIME_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(5);

/// Log sizes for an in-memory member. Kept small, because the whole log is in memory.
pub(crate) const IN_MEMORY_SIZES: crate::Sizes = crate::Sizes {
    log_segment_bytes: 1 << 20,
    log_keep_bytes: 16 << 20,
    log_keep_absent_ms: 60_000,
    snapshot_bytes: 4 << 20,
};

/// Maximum bytes of log that an in-memory member retains for lagging members. It equals the smallest quota.
pub(crate) const IN_MEMORY_LOG_BYTES_MAX: u64 = IN_MEMORY_QUOTA_BYTES_MIN;

/// The default quota of the memory engine is the process's memory limit divided by this value, so that
/// three members fit into one process.
pub(crate) const IN_MEMORY_QUOTA_DIVISOR: u64 = 4;

/// The smallest quota of the memory engine. It leaves room for keys next to the history that is always
/// retained.
pub(crate) const IN_MEMORY_QUOTA_BYTES_MIN: u64 = 4 * RETENTION_BYTES_MIN;

/// The highest default quota of the memory engine in a data directory. Each checkpoint rewrites all data, and
/// each start reads it, which takes about ten seconds at this size and 100 MB/s.
pub(crate) const CHECKPOINTED_QUOTA_BYTES_DEFAULT_MAX: u64 = 1 << 30;

/// The memory engine writes a checkpoint after commands that total its quota divided by this value. This bounds
/// the write amplification of large commands, and the memory that a log replay needs beyond the quota.
pub(crate) const CHECKPOINT_QUOTA_DIVISOR: u64 = 8;

/// Garbage collection triggers a checkpoint once the last one is this many times larger than the data.
pub(crate) const CHECKPOINT_SHRINK_FACTOR: u64 = 2;

/// Size of the reads and writes of a checkpoint file.
pub(crate) const CHECKPOINT_BUFFER_BYTES: usize = 256 << 10;

/// A checkpoint is synced each time it has grown by this much, because the Raft log's syncs may have to wait for
/// all unsynced data of the file system.
pub(crate) const CHECKPOINT_SYNC_BYTES: u64 = 8 << 20;

/// Memory counts as low once less than the quota divided by this value is free.
pub(crate) const IN_MEMORY_NEAR_DIVISOR: u64 = 4;

/// The history budget of [`Options::in_memory`](crate::Options::in_memory). It holds tens of thousands of
/// changes of a typical size.
pub(crate) const IN_MEMORY_HISTORY_BYTES: u64 = 64 << 20;

/// Memory that an entry of the in-memory engine needs in addition to its key and value: its slot in the map,
/// and the bookkeeping of two buffers.
pub(crate) const MEMORY_ENTRY_BYTES: usize = 160;

/// Assumed memory size on platforms where it is not queried.
#[cfg(not(target_os = "linux"))]
pub(crate) const MACHINE_MEMORY_BYTES: usize = 2 << 30;

/// Maximum number of key prefixes whose history is shortened individually because they exceeded their share
/// of the retention budget. Beyond this limit, the history of the enclosing prefix is shortened instead. Half
/// of the limit is reserved for prefixes flooded with writes, which would cost the enclosing prefix the most
/// history.
pub const RETENTION_GROUPS_MAX: usize = 4096;

/// A key group is considered flooded if it exceeds its share of the retention budget by more than
/// `budget / RETENTION_FLOOD_DIVISOR` bytes.
pub const RETENTION_FLOOD_DIVISOR: u64 = 1024;

/// Maximum length of the key prefix that identifies a history retention group. All such prefixes must fit in
/// one database record.
pub const RETENTION_PREFIX_BYTES_MAX: usize = 512;

/// Bytes of overhead (revisions and headers) that each change counts against the retention budget, in
/// addition to its key, its change log record and the replaced value.
pub const RETENTION_CHANGE_BYTES: u64 = 32;

/// Limits retained history to `spare / RETENTION_SPARE_DIVISOR` bytes, where `spare` is the disk space left
/// for puts. As the disk fills up, history therefore shrinks before puts are rejected.
pub const RETENTION_SPARE_DIVISOR: u64 = 4;

/// Percentage of the disk that retention leaves to other processes. A kubelet evicts pods below 15%.
pub const RETENTION_DISK_FREE_PERCENT: u64 = 15;

/// Retained history may always use the remaining disk space divided by this value, even if less than
/// [`RETENTION_DISK_FREE_PERCENT`] of the disk is free. On a large disk, that percentage is still a lot of
/// space.
pub const RETENTION_CROWDED_DIVISOR: u64 = 256;

/// Interval between checks of the history's size. Regardless of the write rate, a watch can lag by this long
/// before size-based compaction cancels it.
pub const HISTORY_SIZE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Minimum retention budget, even on a full disk. Freeing so little space would not help, and the history is
/// needed for troubleshooting.
pub const RETENTION_BYTES_MIN: u64 = 16 << 20;

/// Maximum change log records scanned per page of changes or time lookup: tens of milliseconds of work.
pub const CHANGES_WORK_PER_PAGE: usize = 100_000;

/// Maximum records per chunk when the change log is read backward.
pub const CHANGES_WORK_PER_CHUNK: usize = 4096;

/// The cost of one seek in the change log, as an equivalent number of scanned records.
pub const CHANGES_WORK_PER_SEEK: usize = 8;

/// A change log record counts as one extra unit of scan work per this many bytes, so a page scans fewer
/// records when keys are long.
pub const CHANGES_RECORD_BYTES: usize = 256;

/// Tolerated skew between the timestamp supplied by a change's author and the leader's time records when
/// resolving a time to a revision.
pub const AUTHOR_TIME_SLACK_MS: u64 = 2000;
