//! Every bound of the simulation, with its reason. Times are simulated, unless they say otherwise.

use std::ops::Range;

pub use kontiki::simulation::engine::limits::{BOOT_MS, CALL_MS, LONG_LOG, SAMPLE_MS};
use store::Sizes;

/// Seeds that begin with the same booted cluster. Booting costs as much as a few seeds.
pub const BATCH_SEEDS: u64 = 32;
/// Enough for "most nodes are silent" to mean something.
pub const NODES: usize = 5;
/// Rest after that. Neighbors report a node only after it has been ready for 20 s.
pub const SETTLE_MS: u64 = 35_000;
/// Longest for the workloads to start, to converge and to be removed, each. Covers the longest backoff of a controller twice.
pub const PATIENCE_MS: u64 = 180_000;
/// Time between the start of the workloads and the first fault.
pub const WARM_UP_MS: Range<u64> = 500..3_000;
/// Time in which the overlapping faults of a run begin.
pub const FAULTS_MS: u64 = 12_000;
/// Mean pause between two steps of a workload. A run costs about as much for its writes as for its length.
pub const WORKLOAD_PAUSE_MS: u64 = 7_000;
/// Sizes with which a server that was away for some seconds catches up from a snapshot.
pub const SHORT_LOG: Sizes = Sizes {
    log_segment_bytes: 32 << 10,
    log_keep_bytes: 64 << 10,
    log_keep_absent_ms: 2_000,
    snapshot_bytes: 256 << 10,
};

/// Longest until a killed leader of the controllers is replaced.
pub const TAKEOVER_MS: u64 = 2_000;
/// What is added when the store has to elect, too: twice its election timeout, and a call that was under way.
pub const STORE_ELECTION_MS: u64 = 3_000;
/// Longest until the nodes of a server that is cut from its peers start a pod.
pub const FAILOVER_MS: u64 = 12_000;
/// How long that cut lasts: the workloads give the server 20 s to end its watches.
pub const CUT_MS: u64 = 22_000;
/// Longest until a dead node has left the endpoints.
pub const DEAD_NODE_MS: u64 = 10_000;
/// How long a node loses packets: time for its neighbors to report it twice over.
pub const LOSS_MS: u64 = 20_000;
/// How long most nodes are silent: their Leases expire, and there is time to taint several.
pub const SILENT_NODES_MS: u64 = 65_000;

/// Terms before memory is measured, so that what is allocated once has been.
pub const WARM_TERMS: u64 = 3;
/// Terms over which it is measured.
pub const MEASURED_TERMS: u64 = 5;
/// Bytes by which all servers together may grow for each term, beyond [`BYTES_PER_RENEWAL_MAX`]. One set of informers takes 1 MB.
pub const BYTES_PER_TERM_MAX: i64 = 256 << 10;
/// Bytes that a server keeps once it has led, however often: each controller has its own identity, and so a connection to the API.
pub const FIRST_TERM_BYTES_MAX: i64 = 5 << 20;
/// Bytes by which a server may grow for each write. Log, state and the history of the watch cache are all in memory here, and a run is too
/// short for any of them to be trimmed. Together they take about 12 KiB, so only a gross leak shows.
pub const BYTES_PER_REVISION_MAX: i64 = 20 << 10;
/// The same for the renewal of a Lease, which is small.
pub const BYTES_PER_RENEWAL_MAX: i64 = 10 << 10;
/// Bytes by which a host may grow in a run besides: tables that are built at first use, and buffers that do not shrink.
pub const GROWTH_BYTES_MAX: i64 = 4 << 20;
/// Tasks that the servers together, or a node, may have more after a run than before: connections to other servers, mostly.
pub const EXTRA_TASKS_MAX: usize = 24;
/// Tasks that a standby keeps once it has led, however often: those of the controllers' connections, on both ends.
pub const LEADER_TASKS_MAX: usize = 180;
/// Longest until what was left over has ended.
pub const LEFTOVERS_MS: u64 = 45_000;
