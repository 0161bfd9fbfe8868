//! Timeouts and size limits of the client.

use std::time::Duration;

/// Timeout for short unary CRI calls. Matches upstream's `runtimeRequestTimeout`.
pub const CRI_TIMEOUT: Duration = Duration::from_secs(120);
/// Timeout for an image pull: 10 GB at 1 Mbit/s. A retry downloads the unfinished layers again, so it would
/// time out too. Runtimes abort a pull that makes no progress.
pub const PULL_TIMEOUT: Duration = Duration::from_secs(24 * 3600);
/// Time allowed beyond the grace period before a stop call times out and is retried.
pub const STOP_MARGIN: Duration = Duration::from_secs(60);
/// Maximum size of a CRI response. The built-in runtime bounds each entry of a list, so that this fits all the
/// finished pods that a cluster retains.
pub const CRI_MESSAGE_BYTES_MAX: usize = 256 << 20;
/// How long to wait for the runtime to accept or reject an event subscription. No pod starts meanwhile. A
/// later rejection is reported through the stream.
pub const EVENTS_HEADERS_WAIT: Duration = Duration::from_secs(1);
