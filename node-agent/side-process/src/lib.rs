//! Supervises side processes: unprivileged servers, such as cluster DNS and the ingress proxy, that keep
//! serving while the node agent restarts.
//!
//! **Internal to Kontiki:** this crate may change in any release.
//!
//! The agent's [`Supervisor`] starts a side process by running its own binary, whose `main` calls
//! [`Child::enter`]. The process waits for agents on a Unix socket, over which they configure it. A new process
//! takes over from its predecessor without closing a port, in four one-byte messages on its standard input:
//!
//! ```text
//!   agent                                     new process
//!     |-- copies of the predecessor's sockets -->|   binds the rest, and drops root privileges
//!     |<------------- listening -----------------|   on a Unix socket with a temporary name
//!     |<--------------- ready -------------------|   once the agent has configured it
//!     |--------------- commit ------------------>|   if the agent disconnects first, the process exits
//!   renames the Unix socket, and sends SIGTERM to the predecessor
//! ```
//!
//! These messages never cross versions. An agent needs only the Unix socket of a predecessor, whose peer
//! credentials identify it, so the predecessor may be of another version, unresponsive or compromised. A
//! process exits when its Unix socket is deleted, because no agent could find and stop it.

mod child;
mod limits;
mod running;
mod sockets;
mod supervisor;
#[cfg(test)]
mod tests;

use std::ffi::CStr;

pub use child::Child;
pub use sockets::{Sockets, send as send_sockets};
pub use supervisor::{Process, Supervisor, kill};

/// The constant properties of one kind of side process.
#[derive(Debug)]
pub struct Kind {
    /// What log messages call the process.
    pub description: &'static str,
    /// The process name that `ps` shows.
    pub name: &'static CStr,
    /// The first argument of the process. If it is present, `main` must call [`Child::enter`].
    pub argument: &'static str,
    /// The file name of the Unix socket. It must not change between versions.
    pub socket: &'static str,
    /// The UID and GID.
    pub user: u32,
    /// Whether the process keeps the capability to bind ports below 1024.
    pub binds_ports: bool,
    /// Whether an agent adopts a process that has its binary and settings, so that open connections survive.
    /// Otherwise, each agent replaces the process.
    pub is_adoptable: bool,
}

impl Kind {
    /// The file name of a new process's Unix socket until the commit.
    fn temporary_socket(&self) -> String {
        format!(".{}.kontiki.tmp", self.socket)
    }
}
