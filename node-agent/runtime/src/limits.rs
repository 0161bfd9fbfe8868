//! Every bound of the runtime, with its unit and the reason for its value.

use std::time::Duration;

/// Levels of directories that are removed in one round. Each takes two open files.
pub const REMOVAL_DEPTH_MAX: usize = 12;

/// Bytes of one control message between runtime and shim. An OCI process with a huge environment fits.
pub const SHIM_MESSAGE_BYTES_MAX: usize = 4 << 20;

/// Bytes of one data frame on an exec or attach stream: what one pipe read returns at most.
pub const STREAM_FRAME_BYTES_MAX: usize = 64 << 10;

/// Bytes of one log entry's text before it is split into partial entries; the size containerd uses, so log
/// readers are tuned to it.
pub const LOG_LINE_BYTES_MAX: usize = 16 << 10;

/// Bytes each of stdout and stderr that `ExecSync` returns; the rest is discarded. As containerd: 16 MiB.
pub const EXEC_SYNC_OUTPUT_BYTES_MAX: usize = 16 << 20;

/// Frames queued for one attached client. A slower client is disconnected rather than slowing the container.
pub const ATTACH_QUEUE_FRAMES_MAX: usize = 256;

/// Events queued for one subscriber of container events. A slower one is told to list again by a closed stream.
pub const EVENT_QUEUE_MAX: usize = 1024;

/// Changes of containers that a shim queues for the runtime, which connects again if it falls further behind. Every shim pays for all slots.
pub const SHIM_CHANGES_MAX: usize = 64;
/// While the machine shuts down, a shim exits this long after its last container, so that it can finish the logs.
pub const SHIM_HALT_DELAY: Duration = Duration::from_millis(500);

/// How long a new shim may take until its control socket answers.
pub const SHIM_START_TIMEOUT: Duration = Duration::from_secs(20);

/// Bytes of the reason why the program of a container did not start: what the kernel passes through a pipe in one piece.
pub const START_ANSWER_BYTES_MAX: usize = 4 << 10;

/// How long a process of a container may take until its program runs. It is less than a control request may take, so that the reason arrives.
pub const EXEC_START_TIMEOUT: Duration = Duration::from_secs(30);

/// How long one control request to a shim may take. Creating a container on a loaded machine takes seconds.
pub const SHIM_REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

/// How long a shim keeps reading output after the container's first process ended. Grandchildren that left the
/// process group may hold the pipe for ever.
pub const OUTPUT_DRAIN_TIMEOUT: Duration = Duration::from_millis(1500);

/// How long to wait for processes to be gone after SIGKILL. Longer means a process stuck in the kernel.
pub const KILL_TIMEOUT: Duration = Duration::from_secs(30);

/// How long an exec, attach or port-forward URL stays valid until it is used.
pub const STREAM_TOKEN_TTL: Duration = Duration::from_secs(60);

/// Streaming URLs that may wait for their first use at once.
pub const STREAM_TOKENS_MAX: usize = 1000;

/// Bytes of one HTTP or WebSocket message on a streaming connection.
pub const WEBSOCKET_MESSAGE_BYTES_MAX: usize = 16 << 20;

/// How long a client may take to open the streams of an exec or attach over SPDY.
pub const STREAM_CREATION_TIMEOUT: Duration = Duration::from_secs(30);

/// Concurrent streams on one SPDY connection: port-forward uses two for each connection a browser opens.
pub const SPDY_STREAMS_MAX: usize = 2048;

/// Bytes of one SPDY frame's payload we accept. The protocol allows 16 MiB; every client sends far smaller ones.
pub const SPDY_FRAME_BYTES_MAX: usize = 1 << 20;

/// Bytes of one SPDY header block after decompression.
pub const SPDY_HEADERS_BYTES_MAX: usize = 64 << 10;

/// Bytes of an image manifest, index or configuration document.
pub const IMAGE_DOCUMENT_BYTES_MAX: u64 = 4 << 20;

/// Layers of one image: what overlayfs mounts and what every registry accepts.
pub const IMAGE_LAYERS_MAX: usize = 127;

/// `VOLUME`s of one image. Real ones have a handful.
pub const IMAGE_VOLUMES_MAX: usize = 64;

/// Bytes of a path, as in the kernel.
pub const PATH_BYTES_MAX: usize = 4096;

/// Symbolic links on the way to one file, as in the kernel.
pub const SYMLINKS_MAX: usize = 40;

/// Bytes of a `/etc/passwd` or `/etc/group` that is searched for a user.
pub const PASSWD_BYTES_MAX: u64 = 4 << 20;

/// Path components that are resolved to find an image's `/etc/passwd` or `/etc/group`. This ends a loop of links.
pub const PASSWD_PATH_STEPS_MAX: usize = 256;

/// Largest id of a user or a group, as in Kubernetes and runc.
pub const USER_ID_MAX: u32 = i32::MAX.cast_unsigned();

/// Bytes of a seccomp profile's file. One that names every call there is has some ten thousand.
pub const SECCOMP_PROFILE_BYTES_MAX: u64 = 1 << 20;

/// Mirrors of one registry that are tried for a pull.
pub const PULL_ENDPOINTS_MAX: usize = 8;

/// How long a registry may take to accept a connection, TLS included.
pub const REGISTRY_CONNECT_TIMEOUT: Duration = Duration::from_secs(15);

/// How long a registry may take for a manifest, a configuration or a token, as in containerd. Then the next endpoint is asked.
pub const REGISTRY_DOCUMENT_TIMEOUT: Duration = Duration::from_secs(30);

/// How long the download of a layer may stand still. A caching mirror may fetch all of it before it sends the first byte.
pub const REGISTRY_SILENCE_TIMEOUT: Duration = Duration::from_secs(120);

/// Bytes of a registry's answer with a token or an error.
pub const REGISTRY_MESSAGE_BYTES_MAX: u64 = 64 << 10;

/// Redirects that one request to a registry follows, as in containerd.
pub const REGISTRY_REDIRECTS_MAX: usize = 10;

/// Indexes within indexes.
pub const INDEX_DEPTH_MAX: usize = 4;

/// Layers that are unpacked at once on a node: each takes a thread, and all share one disk.
pub const UNPACKS_AT_ONCE_MAX: usize = 4;

/// Registries that are remembered for one private layer. A forgotten one costs a download.
pub const LAYER_ORIGINS_MAX: usize = 16;

/// Layers of one image that are downloaded at once, as containerd does.
pub const LAYERS_AT_ONCE_MAX: usize = 3;

/// How much larger a layer may become by unpacking. Programs and texts shrink to a third or a tenth; a hundredth is an attack, or a file of
/// zeros that nobody should ship.
pub const LAYER_EXPANSION_MAX: u64 = 100;

/// Bytes to which a layer may unpack however small it was: a file of zeros of this size harms nobody.
pub const LAYER_BYTES_ALWAYS: u64 = 256 << 20;

/// Entries of one layer. Large images have some hundreds of thousands of files; each takes an inode.
pub const LAYER_ENTRIES_MAX: u64 = 4_000_000;

/// Directories within directories of a layer.
pub const LAYER_DEPTH_MAX: usize = 256;

/// Directories within directories of a volume that gets an SELinux label. Each takes a descriptor meanwhile.
pub const RELABEL_DEPTH_MAX: usize = 256;

/// Bytes of a CDI spec file. That of a machine with eight partitioned GPUs has some hundred thousand.
pub const CDI_SPEC_BYTES_MAX: u64 = 8 << 20;

/// CDI spec files that are read in one directory. Drivers write one for each claim of a pod.
pub const CDI_SPECS_MAX: usize = 4096;

/// How long a hook of a CDI device may take unless it says so itself. The shim waits meanwhile, so it is less than a control request may take.
pub const CDI_HOOK_TIMEOUT: Duration = Duration::from_secs(30);

/// A writable layer with at most so many files is measured whenever somebody asks; that takes about a millisecond.
pub const WALK_ALWAYS_INODES_MAX: u64 = 500;

/// How long the size of a larger one is reused. Each server and each Prometheus asks once a minute or more often.
pub const WALK_AGE_MAX: Duration = Duration::from_secs(60);

/// It is measured earlier when the free bytes or inodes of its disk have changed by this share, so that eviction finds who fills the disk.
pub const WALK_DISK_PERCENT: u64 = 1;

/// Attempts to create a cgroup. Each failure needs another pod to stop at that very moment.
pub const CGROUP_CREATE_ATTEMPTS_MAX: usize = 5;

/// Bytes of the shim's log that are searched for the cause of a failed mount: a few lines with long paths.
pub const MOUNT_ERROR_LOG_BYTES_MAX: u64 = 64 << 10;

/// Unlisted directories of one layer that inherit their attributes from lower layers. Beyond that, the deepest belong to root.
pub const LAYER_IMPLICIT_DIRECTORIES_MAX: usize = 1024;
