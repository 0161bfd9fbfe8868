//! Every bound of the client, with its unit, its value and the reason for it.

use std::time::Duration;

/// Unary CRI calls that should be immediate. Upstream's `runtimeRequestTimeout`.
pub const CRI_TIMEOUT: Duration = Duration::from_secs(120);
/// An image pull; large images over slow links take long.
pub const PULL_TIMEOUT: Duration = Duration::from_secs(30 * 60);
/// Time a stop may take beyond its grace before the call is given up and repeated.
pub const STOP_MARGIN: Duration = Duration::from_secs(60);
/// Bytes of one CRI answer: a listing of every container of a full node with room to spare.
pub const CRI_MESSAGE_BYTES_MAX: usize = 64 << 20;
