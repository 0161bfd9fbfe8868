//! The proxy as a process of its own: this binary, started again with [`ARGUMENT`].
//!
//! It begins as root, since the binary and its libraries may lie where nobody else can read, and gives that up before it
//! reads a byte. An agent finds it by its socket, whose other end the kernel names.

mod child;
mod handover;
mod supervisor;

use std::{fmt, io, path::PathBuf, sync::Arc};

pub(crate) use self::supervisor::supervise;
pub use self::{child::Child, supervisor::kill};

/// The first argument of the proxy's process. A `main` that finds it calls [`Child::enter`].
pub const ARGUMENT: &str = "ingress-proxy";

/// User and group of the proxy. Distributions and systemd give this number to nobody, and images do not use it.
pub const USER: u32 = 60_580;

/// Name of the socket on which the proxy waits for an agent.
const SOCKET: &str = "ingress.sock";

/// How the process is run.
#[derive(Clone)]
pub struct Options {
    /// Has its socket. It need not be open to [`USER`].
    pub directory: PathBuf,
    /// Puts the process with this id under its limits.
    pub confine: Arc<dyn Fn(u32) -> io::Result<()> + Send + Sync>,
}

impl fmt::Debug for Options {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Options").field("directory", &self.directory).finish_non_exhaustive()
    }
}
