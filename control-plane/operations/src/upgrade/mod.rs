//! Upgrades of a whole cluster, which roll back by themselves.
//!
//! ```text
//!   kontiki upgrade FILE     puts the binary into DIRECTORY on its server, and writes the object          administrator, object
//!   an elected plugin        decides from the object and the cluster which machine is next                controller, plan
//!   every server             gives each machine its instruction and the binary, and records its report    endpoint
//!   kontiki run              polls for its instruction, tries the binary, and returns to the old one      connection
//! ```
//!
//! The object chooses among the signed binaries, so only roles with wildcards may write it. A machine neither reads nor writes it:
//! a server tells it what concerns it, and records its report under the name in its certificate.
//!
//! Until an upgrade is finalized the supervisors are of the old version and the servers of the new one, or of both. So the object
//! and the endpoint may gain optional fields, and nothing else about them may change.

mod administrator;
pub(crate) mod cluster;
mod connection;
mod controller;
pub mod emulation;
mod endpoint;
mod object;
mod plan;

use std::path::{Path, PathBuf};

pub use self::{
    administrator::{Administrator, Error, Proposal},
    cluster::{Cluster, Node, Server},
    connection::Connection,
    controller::Controller,
    endpoint::{Endpoint, PATH},
    object::{Goal, Instruction, Machine, Phase, Progress, Report, Spec, State, Target, Upgrade},
};

/// Holds the new binary under its SHA-256, and what this machine remembers of an upgrade. Only root writes here.
pub const DIRECTORY: &str = "/var/lib/kontiki-upgrade";

/// Whether no machine can go back to the previous version any more, so that what only this version understands may be stored: a
/// new kind, field or API version, or a new format on a node's disk.
///
/// Ask before each such write, because the answer changes while the process runs. It needs no API and costs one `stat`. Crates
/// below this one are handed the function. The store's level follows the same file.
pub fn is_finalized() -> bool {
    pending_file().try_exists().is_ok_and(|exists| !exists)
}

/// The file that exists from before a machine first runs a new binary until the upgrade is finalized or rolled back.
pub fn pending_file() -> PathBuf {
    Path::new(DIRECTORY).join("pending")
}

/// Where the binary with this sum is kept; `None` if the text is no SHA-256, and so might name any file.
pub fn binary_file(sha256: &str) -> Option<PathBuf> {
    let is_sum = sha256.len() == 64 && sha256.bytes().all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f'));
    is_sum.then(|| Path::new(DIRECTORY).join(sha256))
}
