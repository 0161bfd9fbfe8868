//! The bounds of a search of logs.

use std::time::Duration;

use api::log_search::PAGE_BYTES_MAX;

/// Searches at once on one server. Each holds up to two pages.
pub const SEARCHES_MAX: usize = 64;
/// Bytes of all parameters of a search.
pub const PARAMETERS_BYTES_MAX: usize = 4 << 10;
/// Nodes that one search asks at once.
pub const NODES_AT_ONCE_MAX: usize = 32;
/// Answers of nodes that all searches together read at once.
pub const ANSWERS_AT_ONCE_MAX: usize = 16;
/// Bytes of a node's answer: a page and its frame.
pub const ANSWER_BYTES_MAX: usize = PAGE_BYTES_MAX + (4 << 10);
/// Time for a node to send an answer that it has begun, during which it holds one of the turns.
pub const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
/// Bytes of the id of a line, which is remembered for each node.
pub const ID_BYTES_MAX: usize = 64;
/// Characters of a node's complaint that are passed on.
pub const REASON_CHARS_MAX: usize = 300;
/// Time for one node: more than it allows itself for a search.
pub const NODE_TIMEOUT: Duration = Duration::from_secs(25);
/// Time for a node that failed the last time. The lines of the others wait for it.
pub const FAILED_NODE_TIMEOUT: Duration = Duration::from_secs(3);
/// Time for asking all nodes once. Those that were not reached by then are named.
pub const ROUND_TIMEOUT: Duration = Duration::from_secs(120);
/// Lines that a node is asked for at least, when many nodes share a page.
pub const LINES_PER_NODE_MIN: usize = 100;
/// How often a followed search asks the nodes that have its pods.
pub const FOLLOW_POLL: Duration = Duration::from_secs(1);
/// Nodes without its pods that a followed search asks each time, in turn.
pub const IDLE_NODES_PER_ROUND: usize = 32;
/// Rounds after which a followed search asks a node again that has failed.
pub const RETRY_ROUNDS: u64 = 10;
