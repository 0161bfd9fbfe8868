//! Timeouts and limits.

use std::time::Duration;

/// Timeout for a new process to listen, and for a killed one to exit.
pub const PROCESS_TIMEOUT: Duration = Duration::from_secs(60);

/// Time between SIGTERM and SIGKILL: twice as long as a side process drains its requests.
pub const TERMINATION_GRACE: Duration = Duration::from_secs(20);

/// How often a process checks whether its Unix socket was deleted.
pub const SOCKET_CHECK: Duration = Duration::from_secs(5);

/// The kernel's limit on file descriptors per message. Further sockets are not handed over, so their ports
/// close briefly.
pub const SOCKETS_MAX: usize = 253;
