//! Cluster-wide upgrades with automatic rollback.
//!
//! ```text
//!   kontiki upgrade FILE     puts the binary into DIRECTORY on its server, and writes the object          administrator, object
//!   an elected plugin        decides from the object and the cluster which machine is next                controller, plan
//!   every server             gives each machine its instruction and the binary, and records its report    endpoint
//!   kontiki run              polls for its instruction, tries the binary, and returns to the old one      connection
//! ```
//!
//! The Upgrade object selects which signed binary runs, so only RBAC roles with wildcard permissions may
//! write it. Machines never access the object directly: a server sends each machine its instruction, and
//! records the machine's report under the name in the machine's certificate.
//!
//! Until an upgrade is finalized, each machine's supervisor process runs the old version, while servers may
//! run either version. The Upgrade object and the upgrade endpoint may therefore gain optional fields, but
//! must not change otherwise.

#[cfg(feature = "backups")]
mod administrator;
pub(crate) mod cluster;
mod connection;
mod controller;
pub mod emulation;
mod endpoint;
mod object;
mod plan;

use std::path::{Path, PathBuf};

#[cfg(feature = "backups")]
pub use self::administrator::{Administrator, Error, Proposal};
pub use self::{
    cluster::{Cluster, Node, Server},
    connection::Connection,
    controller::Controller,
    endpoint::{Endpoint, PATH},
    object::{Goal, Instruction, Machine, Phase, Progress, Report, Spec, State, Target, Upgrade},
};

/// Directory that holds the new binary and this machine's upgrade state. The binary's file name is its
/// SHA-256. Writable only by root.
pub const DIRECTORY: &str = "/var/lib/kontiki-upgrade";

/// Whether a rollback is no longer possible, so that data specific to this version may be stored: a new kind,
/// field or API version, or a new on-disk format on a node.
///
/// Call this before every write of data that the previous version cannot read, because the result changes at
/// runtime. It needs no API access and costs one `stat` of the pending-upgrade marker file, which also gates
/// the store's feature level. Lower-level crates receive this function as a callback.
pub fn is_finalized() -> bool {
    pending_file().try_exists().is_ok_and(|exists| !exists)
}

/// Returns the path of the marker file for a pending upgrade. The file is created before a machine first runs
/// the new binary, and exists until the upgrade is finalized or rolled back.
pub fn pending_file() -> PathBuf {
    Path::new(DIRECTORY).join("pending")
}

/// Returns the path of the binary with this checksum, or `None` if `sha256` is malformed, which prevents path
/// traversal.
pub fn binary_file(sha256: &str) -> Option<PathBuf> {
    let is_sum = sha256.len() == 64 && sha256.bytes().all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f'));
    is_sum.then(|| Path::new(DIRECTORY).join(sha256))
}
