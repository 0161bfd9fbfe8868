//! Timeouts and limits of the benchmarks.

use std::time::Duration;

/// Overall timeout of a benchmark. The longest run, `store --full` including the comparison with etcd, takes
/// several hours.
pub const PROGRAM_MAX: Duration = Duration::from_secs(8 * 60 * 60);
/// Timeout for starting or stopping a cluster: ten times what a loaded machine needs.
pub const CLUSTER_MAX: Duration = Duration::from_secs(120);
/// Timeout for one step of the `net` benchmark. The longest step takes two minutes.
pub const NET_STEP_MAX: Duration = Duration::from_secs(10 * 60);
/// Timeout for one round of the `node` benchmark. The kubelet takes four minutes.
pub const NODE_ROUND_MAX: Duration = Duration::from_secs(20 * 60);
/// Time limit for a series of Service updates. With 10,000 Services, kube-proxy takes seconds per update.
pub const CHANGES_MAX: Duration = Duration::from_secs(30);
/// Timeout for a request to a running cluster.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Timeout for a write during failover, after which it counts as unacknowledged.
pub const WRITE_MAX: Duration = Duration::from_secs(10);
/// Interval between readiness checks, and therefore the resolution of startup times.
pub const READY_POLL: Duration = Duration::from_millis(2);
/// Interval between writes during failover, and therefore the resolution of the write gap.
pub const WRITE_EVERY: Duration = Duration::from_millis(5);
/// Maximum number of writes in flight: five seconds' worth at `WRITE_EVERY`.
pub const WRITES_IN_FLIGHT_MAX: usize = 1000;
/// Maximum number of connections to a store, as in etcd's benchmark tool. Clients share them.
pub const STORE_CONNECTIONS_MAX: usize = 100;
/// Maximum size of a watch event: the largest accepted object (3 MiB) plus framing.
pub const CHANGE_BYTES_MAX: usize = 4 * 1024 * 1024;
/// HTTP/2 stream and connection receive window, large enough that flow control does not slow down a large
/// list.
pub const WINDOW_BYTES: u32 = 16 * 1024 * 1024;
/// Maximum response size: a range of 100,000 keys of 1 KiB, plus headroom.
pub const RESPONSE_BYTES_MAX: usize = 256 * 1024 * 1024;
/// How long a process idles before its memory usage is read.
pub const SETTLE: Duration = Duration::from_secs(2);
/// Maximum relative drift of a hardware baseline during a run. Beyond it, the run should be discarded.
pub const FLOOR_DRIFT_MAX: f64 = 0.2;
/// Timeout for an operation on a large cluster, such as a rollout. Upstream takes minutes when its cores are
/// busy.
pub const CONVERGE_MAX: Duration = Duration::from_secs(600);
/// Initial and maximum interval when polling for convergence. The interval grows by 20% each time.
pub const CONVERGE_POLL: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(1));
/// Timeout for a step of the scale benchmark once the load is created. With 5,000 nodes, the slowest takes
/// under three minutes.
pub const STEP_MAX: Duration = Duration::from_secs(360);
/// Number of concurrent rollouts: enough to keep a control plane busy.
pub const ROLLOUTS_AT_ONCE: usize = 32;
/// Number of concurrent pod creations in the `console` benchmark: enough to fill the store's batches.
pub const WRITERS: usize = 64;
