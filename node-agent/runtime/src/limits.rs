//! The runtime's limits and timeouts, each with its unit and rationale.

use std::time::Duration;

/// Maximum directory depth removed in one pass. Each level uses two file descriptors.
pub const REMOVAL_DEPTH_MAX: usize = 12;

/// Maximum size of a control message between runtime and shim, in bytes. Fits an OCI process with a very
/// large environment.
pub const SHIM_MESSAGE_BYTES_MAX: usize = 4 << 20;

/// Maximum size of a data frame on an exec or attach stream, in bytes. Matches the largest pipe read.
pub const STREAM_FRAME_BYTES_MAX: usize = 64 << 10;

/// Maximum input that can be written to a process that does not read, in bytes: the capacity of a pipe plus one
/// frame.
pub const UNREAD_INPUT_BYTES_MAX: u64 = 128 << 10;

/// Maximum output in one WebSocket message, in bytes. Matches the kubelet. Some clients disconnect if a
/// message, including its channel number, exceeds 64 KiB.
pub const WEBSOCKET_OUTPUT_BYTES_MAX: usize = 32 << 10;

/// Maximum length of a log line before it is split into partial entries, in bytes. Matches containerd, for
/// which log readers are tuned.
pub const LOG_LINE_BYTES_MAX: usize = 16 << 10;

/// Maximum bytes of stdout and of stderr that `ExecSync` returns. The rest is discarded. Matches containerd.
pub const EXEC_SYNC_OUTPUT_BYTES_MAX: usize = 16 << 20;

/// Maximum frames queued for an attached client. As in containerd, a full queue blocks the container.
pub const ATTACH_QUEUE_FRAMES_MAX: usize = 4;

/// How long an attached client may block the container's output before it is disconnected with an error.
pub const ATTACH_STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// Socket buffer size for an attached client after the container exits, in bytes. Fits the queue and two
/// pipes of the maximum size.
pub const ATTACH_TAIL_BYTES: usize = 4 << 20;

/// Bytes of output between unsolicited WebSocket pongs. kubectl fails after a minute without a pong, and the
/// replies to its pings queue behind megabytes of output. Suffices for a client that reads 6 kB/s.
pub const HEARTBEAT_INTERVAL_BYTES: usize = 256 << 10;

/// Time between unsolicited WebSocket pongs while kubectl's pings are queued behind unread input.
pub const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(10);

/// Maximum bytes of a stream that are read or written at once. A batch wakes every process on its way to the
/// client, which costs more than copying it. Batches contain only data that is already available.
pub const STREAM_BATCH_BYTES_MAX: usize = 128 << 10;

/// A shim's buffer size per direction of a forwarded connection, in bytes. Fits one loopback TCP segment, and
/// no more, because clients open many connections.
pub const PORT_FORWARD_BUFFER_BYTES: usize = 64 << 10;

/// How long a forwarded connection still takes input after the pod has closed its side without sending
/// anything, as `nc -l` does. Matches containerd.
pub const PORT_FORWARD_INPUT_GRACE: Duration = Duration::from_secs(1);

/// Size of a WebSocket read, in bytes: one TLS record. The library zeroes this much whenever it is polled.
pub const WEBSOCKET_READ_BYTES: usize = 16 << 10;

/// Maximum container events queued for a subscriber. A slow subscriber's stream is closed, which forces it to
/// relist.
pub const EVENT_QUEUE_MAX: usize = 1024;

/// Maximum number of container state changes that a shim queues for the runtime. If the queue overflows, the
/// runtime reconnects. The limit is small because every shim preallocates the whole queue.
pub const SHIM_CHANGES_MAX: usize = 64;
/// During host shutdown, how long a shim keeps running after its last container exits, so that it can flush
/// the logs.
pub const SHIM_HALT_DELAY: Duration = Duration::from_millis(500);

/// Backoff for the cleanup after a failed sandbox setup. Jitter would shorten the time that the retries span.
pub const CLEANUP_RETRY: retry::Policy = retry::Policy::exact(Duration::from_secs(1), Duration::MAX);
/// Retries of that cleanup. Together they take 17 minutes.
pub const CLEANUP_RETRIES_MAX: u32 = 10;

/// How long a restarted runtime waits for a shim before using the state files. No pod is served meanwhile.
pub const SHIM_RECOVERY_WAIT: Duration = Duration::from_secs(10);

/// Memory limit of a shim and its helpers, in bytes. A shim needs about 5 MiB, plus its buffers for each
/// stream. The limit fits thousands of streams, because the pod is lost if its shim is killed.
///
/// The page cache of logs and of copied image volumes also counts. The kernel reclaims it, except on tmpfs.
pub const SHIM_MEMORY_BYTES_MAX: i64 = 1 << 30;

/// Maximum number of processes and threads in a shim's cgroup. Containers and execs count only while they
/// start, and a start beyond the limit fails without harming the shim.
pub const SHIM_PROCESSES_MAX: u32 = 4096;

/// Timeout for a new shim's control socket to respond.
pub const SHIM_START_TIMEOUT: Duration = Duration::from_secs(20);

/// Maximum size of the error message from a failed container start, in bytes. Matches the largest atomic pipe
/// write.
pub const START_OUTCOME_BYTES_MAX: usize = 4 << 10;

/// Timeout for an exec process to execute its command. Shorter than the shim request timeout, so that the
/// error reaches the caller.
pub const EXEC_START_TIMEOUT: Duration = Duration::from_secs(30);

/// Timeout for a control request to a shim. A shim blocks while it creates a container, which takes seconds
/// on a loaded machine.
pub const SHIM_REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

/// How long a shim keeps reading output after the container's init process exits. Descendants that left the
/// process group may keep the pipe open indefinitely.
pub const OUTPUT_DRAIN_TIMEOUT: Duration = Duration::from_millis(1500);

/// Maximum finished exec commands per pod whose background children can keep writing output. Each holds two
/// buffers, and a probe can leave a child behind every time it runs.
pub const BACKGROUND_OUTPUTS_MAX: usize = 32;

/// Timeout for processes to exit after SIGKILL. A process that takes longer is stuck in the kernel.
pub const KILL_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum processes that are killed at once without `cgroup.kill`. Each takes a file descriptor.
pub const KILL_BATCH_PROCESSES_MAX: usize = 256;

/// How long an unused exec, attach or port-forward URL remains valid.
pub const STREAM_TOKEN_TTL: Duration = Duration::from_secs(60);

/// Maximum number of unused streaming URLs.
pub const STREAM_TOKENS_MAX: usize = 1000;

/// Maximum streaming connections that have not started a session. A further connection evicts an old one.
pub const STREAM_CONNECTIONS_MAX: usize = STREAM_TOKENS_MAX;

/// Maximum size of a WebSocket message from a client, in bytes. Matches the kubelet, because the Python
/// client sends each write, such as a whole archive, as one message.
pub const WEBSOCKET_MESSAGE_BYTES_MAX: usize = 32 << 20;

/// How long a client may take to open the streams of an exec, attach or forwarded connection over SPDY.
pub const STREAM_CREATION_TIMEOUT: Duration = Duration::from_secs(30);

/// Maximum concurrent streams on a SPDY connection. Port forwarding uses two per forwarded connection.
pub const SPDY_STREAMS_MAX: usize = 2048;

/// Maximum payload of an incoming SPDY frame, in bytes. The protocol allows 16 MiB, but clients send much
/// smaller frames.
pub const SPDY_FRAME_BYTES_MAX: usize = 1 << 20;

/// Maximum data queued for all streams of a SPDY connection, in bytes. It must fit the largest frame.
pub const SPDY_QUEUED_BYTES_MAX: usize = 2 * SPDY_FRAME_BYTES_MAX;

/// Maximum size of a decompressed SPDY header block, in bytes.
pub const SPDY_HEADERS_BYTES_MAX: usize = 8 << 10;

/// Maximum headers of a SPDY stream, which keeps them. Clients send three at most.
pub const SPDY_HEADERS_MAX: u32 = 16;

/// Maximum size of an image manifest, index or configuration, in bytes.
pub const IMAGE_DOCUMENT_BYTES_MAX: u64 = 4 << 20;

/// Maximum size of an image's `USER`, in bytes. Fits the longest user and group names. Every list of images
/// includes it.
pub const IMAGE_USER_BYTES_MAX: usize = 512;

/// Maximum total size of the image settings that stay in memory, such as `ENV` and `CMD`, in bytes. Twice the
/// kernel's limit for one argument.
pub const IMAGE_SETTINGS_BYTES_MAX: usize = 256 << 10;

/// Maximum size of the labels, and of the annotations, in each entry of a list, in bytes. One pod must not make
/// the list too large for the agent. A status has all of them.
pub const LISTED_METADATA_BYTES_MAX: usize = 4 << 10;

/// Maximum layers per image. Both overlayfs and all registries support this many.
pub const IMAGE_LAYERS_MAX: usize = 127;

/// Maximum `VOLUME` entries per image. Real images have only a few.
pub const IMAGE_VOLUMES_MAX: usize = 64;

/// Maximum path length in bytes, as in the kernel.
pub const PATH_BYTES_MAX: usize = 4096;

/// Maximum symlinks followed when resolving a path, as in the kernel.
pub const SYMLINKS_MAX: usize = 40;

/// Maximum bytes of `/etc/passwd` or `/etc/group` that are searched for a user, as in containerd.
pub const PASSWD_BYTES_MAX: u64 = 10 << 20;

/// Maximum path components resolved to find an image's `/etc/passwd` or `/etc/group`. Breaks symlink loops.
pub const PASSWD_PATH_STEPS_MAX: usize = 256;

/// Maximum user or group ID, as in Kubernetes and runc.
pub const USER_ID_MAX: u32 = i32::MAX.cast_unsigned();

/// Maximum size of a seccomp profile, in bytes. A profile that lists every system call takes tens of
/// kilobytes.
pub const SECCOMP_PROFILE_BYTES_MAX: u64 = 1 << 20;

/// Timeout for connecting to a registry, including the TLS handshake.
pub const REGISTRY_CONNECT_TIMEOUT: Duration = Duration::from_secs(15);

/// Timeout for fetching a manifest, configuration or token, as in containerd. The next endpoint is then
/// tried.
pub const REGISTRY_DOCUMENT_TIMEOUT: Duration = Duration::from_secs(30);

/// Idle timeout for a layer download, as in containerd. A caching mirror may fetch the whole layer before
/// sending the first byte.
pub const REGISTRY_SILENCE_TIMEOUT: Duration = Duration::from_secs(300);

/// Maximum attempts of a registry request that fails briefly, as in containerd.
pub const REGISTRY_ATTEMPTS_MAX: u32 = 5;

/// Backoff between those attempts. It is short, because the next endpoint may work.
pub const REGISTRY_BACKOFF: retry::Policy =
    retry::Policy::jittered(Duration::from_millis(50), Duration::from_millis(400));

/// How many times in a row a download is resumed without progress, as in containerd.
pub const REGISTRY_SETBACKS_MAX: u32 = 3;

/// Bytes that a connection must deliver to count as progress. Bounds the number of requests for a layer.
pub const REGISTRY_RESUME_BYTES_MIN: u64 = 64 << 10;

/// Maximum size of a registry's token or error response, in bytes.
pub const REGISTRY_MESSAGE_BYTES_MAX: u64 = 64 << 10;

/// Maximum redirects per registry request, as in containerd.
pub const REGISTRY_REDIRECTS_MAX: usize = 10;

/// Maximum nesting depth of image indexes.
pub const INDEX_DEPTH_MAX: usize = 4;

/// Minimum time between the samples of a CPU rate in CRI statistics. Matches containerd's sampling interval.
pub const CPU_WINDOW_MIN: Duration = Duration::from_secs(1);

/// Poll interval for the image directories. An archive is imported once it is unchanged for one interval.
pub const IMAGE_DIRECTORY_POLL: Duration = Duration::from_secs(1);

/// How long a suspended `kontiki image` command can delay other imports.
pub const IMAGE_CLIENT_STALL_TIMEOUT: Duration = Duration::from_secs(30);

/// How long `kontiki image` waits for a runtime that is starting, busy or hung.
pub const IMAGE_REQUEST_TIMEOUT: Duration = Duration::from_secs(120);

/// The slowest unpacking that `kontiki image import` waits for: a compressed archive on a busy SD card.
pub const IMPORT_BYTES_PER_SECOND_MIN: u64 = 500_000;

/// Poll interval for the image store's lock, because `flock` has no timeout.
pub const IMAGE_LOCK_POLL: Duration = Duration::from_millis(50);

/// Maximum tags whose last import or removal is recorded. The record then takes about a megabyte.
pub const IMPORTED_TAGS_MAX: usize = 10_000;

/// Maximum layers unpacked concurrently on a node. Each uses a thread, and all share one disk.
pub const UNPACKS_AT_ONCE_MAX: usize = 4;

/// Maximum number of sources (registry and blob digest) recorded for a layer that was pulled with
/// credentials. If a source is dropped from the record, the next pull from it downloads the layer again.
pub const LAYER_ORIGINS_MAX: usize = 16;

/// Maximum concurrent layer downloads per image, as in containerd.
pub const LAYERS_AT_ONCE_MAX: usize = 3;

/// Maximum ratio of a layer's unpacked size to its compressed size. Binaries and text compress 3 to 10 times,
/// so a higher ratio indicates an attack. Long runs of zeros do not count.
pub const LAYER_EXPANSION_MAX: u64 = 100;

/// Unpacked size, in bytes, up to which the expansion ratio is not enforced.
pub const LAYER_BYTES_ALWAYS: u64 = 256 << 20;

/// CPU time that unpacking any layer may use. A large layer also gets the time that it needs at
/// [`IMPORT_BYTES_PER_SECOND_MIN`]. Waiting does not count, so that a slow disk fails no pull.
pub const LAYER_CPU_TIME_ALWAYS: Duration = Duration::from_secs(300);

/// Maximum entries per layer. Large images have hundreds of thousands of files, and each uses an inode.
pub const LAYER_ENTRIES_MAX: u64 = 4_000_000;

/// Maximum size of an entry's long names, extended attributes and sparse map. Go's reader allows 1 MiB each.
pub const LAYER_HEADER_BYTES_MAX: usize = 4 << 20;

/// Maximum total length of the paths that are held in memory to restore a layer's directory times. Further
/// directories keep the time of unpacking.
pub const LAYER_DIRECTORY_PATH_BYTES_MAX: usize = 32 << 20;

/// Maximum chain of symlinks whose missing targets are created for an entry. Linux follows 40.
pub const LAYER_DANGLING_LINKS_MAX: usize = 40;

/// Maximum window of a zstd stream, which is held in memory, as in containerd. Large images use
/// `zstd --long`, and the library's default is only 128 MiB.
pub const LAYER_ZSTD_WINDOW_BYTES_MAX: u32 = 512 << 20;

/// Maximum directory depth in a layer.
pub const LAYER_DEPTH_MAX: usize = 256;

/// Maximum directory depth for SELinux relabeling of a volume. Each level holds a file descriptor.
pub const RELABEL_DEPTH_MAX: usize = 256;

/// Maximum size of a CDI spec file, in bytes. The spec for eight partitioned GPUs takes a few hundred
/// kilobytes.
pub const CDI_SPEC_BYTES_MAX: u64 = 8 << 20;

/// Default timeout for a CDI hook. The shim blocks on the hook, so this is shorter than the shim request
/// timeout.
pub const CDI_HOOK_TIMEOUT: Duration = Duration::from_secs(30);

/// The disk usage of a writable layer with at most this many inodes is measured on every request, which takes
/// about a millisecond.
pub const WALK_ALWAYS_INODES_MAX: u64 = 500;

/// How long the disk usage of a large writable layer is cached. Without the cache, the layer would be
/// measured at least once a minute for each server and each Prometheus instance that scrapes the node.
pub const WALK_AGE_MAX: Duration = Duration::from_secs(60);

/// Cached disk usage is refreshed early if the disk's free bytes or inodes change by this percentage, so that
/// eviction can identify the pod that is filling the disk.
pub const WALK_DISK_PERCENT: u64 = 1;

/// Maximum attempts to create a cgroup. An attempt fails only if it races with another pod stopping.
pub const CGROUP_CREATE_ATTEMPTS_MAX: usize = 5;

/// Maximum bytes of the shim's log that are searched for the cause of a failed mount. Fits a few lines with
/// long paths.
pub const MOUNT_ERROR_LOG_BYTES_MAX: u64 = 64 << 10;

/// Maximum number of implicit directories (parents without their own archive entry) per layer that inherit
/// attributes from lower layers. If a layer has more, the deepest ones inherit nothing and are owned by root.
pub const LAYER_IMPLICIT_DIRECTORIES_MAX: usize = 1024;
