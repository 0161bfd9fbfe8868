//! Task tracking and graceful shutdown signals for the server.

use tokio_util::{sync::CancellationToken, task::TaskTracker};

/// The error message for requests to a stopped server.
pub const STOPPED: &str = "the server has stopped";

/// Shutdown state shared by all tasks that must stop with the server.
#[derive(Default)]
pub struct Lifecycle {
    /// Background tasks: connections, tunnels and gRPC watches.
    pub tasks: TaskTracker,
    /// Canceled when shutdown starts. Watches end, and connections accept no new requests.
    pub closing: CancellationToken,
    /// Canceled when the drain period ends.
    pub closed: CancellationToken,
}
