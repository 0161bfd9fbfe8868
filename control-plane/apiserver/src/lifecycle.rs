//! Task tracking and graceful shutdown signals for the server.

use tasks::TaskSet;
use tokio_util::sync::CancellationToken;

/// The error message for requests to a stopped server.
pub const STOPPED: &str = "the server has stopped";

/// Shutdown state shared by all tasks that must stop with the server.
pub struct Lifecycle {
    /// Background tasks: connections, tunnels and gRPC watches. Their stop signal is `closed`.
    pub tasks: TaskSet,
    /// Canceled when shutdown starts. Watches end, and connections accept no new requests.
    pub closing: CancellationToken,
    /// Canceled when the drain period ends.
    pub closed: CancellationToken,
}

impl Default for Lifecycle {
    fn default() -> Self {
        let closed = CancellationToken::new();
        Self { tasks: TaskSet::stopped_by(closed.clone()), closing: CancellationToken::new(), closed }
    }
}
