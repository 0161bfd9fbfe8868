//! The server's tasks, and the signals of its graceful shutdown.

use tokio_util::{sync::CancellationToken, task::TaskTracker};

/// The error message for requests to a stopped server.
pub const STOPPED: &str = "the server has stopped";

/// Shared by everything that must end with the server.
#[derive(Default)]
pub struct Lifecycle {
    /// Everything that runs beside the requests: connections, tunnels, watches of gRPC streams.
    pub tasks: TaskTracker,
    /// Shutdown began: watches end, connections take no new requests.
    pub closing: CancellationToken,
    /// The time to drain is over.
    pub closed: CancellationToken,
}
