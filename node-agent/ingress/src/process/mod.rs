//! Runs the proxy as a separate process by re-executing this binary with [`ARGUMENT`].
//!
//! The process starts as root, because the binary and its libraries may be readable only by root. It drops
//! privileges before reading any input. An agent identifies the proxy process through the peer credentials of
//! the proxy's Unix socket.

mod child;
mod handover;
mod supervisor;

use std::{fmt, io, path::PathBuf, sync::Arc};

pub(crate) use self::supervisor::supervise;
pub use self::{child::Child, supervisor::kill};

/// The first argument of the proxy process. If it is present, `main` must call [`Child::enter`].
pub const ARGUMENT: &str = "ingress-proxy";

/// The proxy's UID and GID. Distributions and systemd do not allocate this ID, and images do not use it.
pub const USER: u32 = 60_580;

/// Name of the socket on which the proxy waits for an agent.
const SOCKET: &str = "ingress.sock";

/// Options for the proxy process.
#[derive(Clone)]
pub struct Options {
    /// The directory for the proxy's socket. It need not be accessible to [`USER`].
    pub directory: PathBuf,
    /// Applies resource limits to the process with the given PID.
    pub confine: Arc<dyn Fn(u32) -> io::Result<()> + Send + Sync>,
}

impl fmt::Debug for Options {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Options").field("directory", &self.directory).finish_non_exhaustive()
    }
}
