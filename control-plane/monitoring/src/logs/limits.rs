//! Limits for log searches.

use std::time::Duration;

use api::log_search::PAGE_BYTES_MAX;

/// Maximum concurrent log searches per server. Each holds up to two pages of log lines in memory.
pub const SEARCHES_MAX: usize = 64;
/// Maximum total size of a search's parameters.
pub const PARAMETERS_BYTES_MAX: usize = 4 << 10;
/// Maximum nodes that one search queries concurrently.
pub const CONCURRENT_NODES_MAX: usize = 32;
/// Maximum node responses read concurrently across all searches.
pub const CONCURRENT_RESPONSES_MAX: usize = 16;
/// Maximum size of a node's response: one page plus framing.
pub const RESPONSE_BYTES_MAX: usize = PAGE_BYTES_MAX + (4 << 10);
/// Timeout for reading a node's response body, which holds a concurrency permit.
pub const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum size of a log line's ID. A search stores one ID per node, to track its position in that node's
/// logs.
pub const ID_BYTES_MAX: usize = 64;
/// Maximum characters of a node's error message that are forwarded.
pub const REASON_CHARS_MAX: usize = 300;
/// Timeout per node. It exceeds the node's own search timeout.
pub const NODE_TIMEOUT: Duration = Duration::from_secs(25);
/// Timeout for a node whose previous request failed. Lines from other nodes are delayed meanwhile.
pub const FAILED_NODE_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout for querying all nodes once. Nodes not reached in time are reported.
pub const ROUND_TIMEOUT: Duration = Duration::from_secs(120);
/// The minimum number of log lines requested from each node when one page of results is divided among many
/// nodes.
pub const LINES_PER_NODE_MIN: usize = 100;
/// Interval at which follow mode polls the nodes that have matching pods.
pub const FOLLOW_POLL: Duration = Duration::from_secs(1);
/// Number of nodes without matching pods that follow mode polls per round, in rotation.
pub const IDLE_NODES_PER_ROUND: usize = 32;
/// Rounds after which follow mode retries a failed node.
pub const RETRY_ROUNDS: u64 = 10;
