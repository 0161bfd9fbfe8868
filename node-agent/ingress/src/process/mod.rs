//! Runs the proxy as a [side process](side_process).

mod child;
mod feed;

use std::{fmt, io, path::PathBuf, sync::Arc};

pub use self::child::Child;
pub(crate) use self::feed::supervise;

/// The proxy's UID and GID. Distributions and systemd do not allocate this ID, and images do not use it.
pub const USER: u32 = 60_580;

/// The proxy process. If its argument is present, `main` must call [`Child::enter`].
pub const KIND: side_process::Kind = side_process::Kind {
    description: "the ingress proxy",
    name: c"kontiki-ingress",
    argument: "ingress-proxy",
    socket: "ingress.sock",
    user: USER,
    binds_ports: true,
    is_adoptable: true,
};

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
