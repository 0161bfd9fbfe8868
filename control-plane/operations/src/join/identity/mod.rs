//! Which machine and which cluster a data directory belongs to (invariant D2).
//!
//! A copy of a directory has valid certificates, and so does an empty cluster that was created with the keys of a lost one. TLS
//! tells neither from the original.
//!
//! | file in the data directory | content | checked |
//! |---|---|---|
//! | `machine.json` | the machine's fingerprint, and how often the node has moved | at each start |
//! | `cluster-id` | on a node, the UID of the namespace `kube-system`, which a restore keeps, and the restores that the node has followed | by the [`Guard`], on each list and watch |
//!
//! A directory on different hardware is refused until the operator runs [`adopt`]. If the fingerprint is inconclusive, the directory
//! is taken to have moved only if there is no sign of the original. A node that moves increments a generation on its Node, which locks
//! the former machine out.

mod fingerprint;
mod guard;
mod machine;

use std::{net::IpAddr, path::PathBuf};

pub use guard::{Guard, verify};
pub(crate) use machine::{Ownership, check, take_over};
pub use machine::{adopt, check_server, diagnose, is_from_another_machine};

use crate::files::{FileError, remove};

/// The annotation of a Node that counts its moves to another machine.
const GENERATION: &str = "kontiki.io/machine-generation";

/// Why a machine does not act as the server or node of its data directory.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Mismatch {
    /// This data directory was written on another machine.
    #[error(
        "{0} comes from another machine. If this machine replaces that one, switch that one off for good and run `kontiki adopt`. If \
         this is a clone, run `kontiki uninstall --force`, which does not affect the original"
    )]
    OtherMachine(PathBuf),
    /// The machine that wrote the directory seems to be running at this address.
    #[error(
        "Kontiki still answers at {0}, where this data comes from: switch that machine off. If it is a different one, add --force"
    )]
    OriginalAnswers(IpAddr),
    /// The Node with this name has moved to another machine.
    #[error(
        "another machine has become the node {0}, from a copy of this data directory. To use this machine instead, switch that one \
         off and run `kontiki adopt`"
    )]
    Superseded(String),
    /// The cluster's ID differs from the one in this file.
    #[error(
        "the servers hold a different cluster than the one that this node joined, so the node ignores them and leaves its pods running. \
         Run `kontiki restore` on a server. To give up these pods and follow the new cluster, delete {0}"
    )]
    OtherCluster(PathBuf),
    /// This file shows that the node has followed a later restore of the cluster.
    #[error(
        "the servers hold the cluster from before its last restore, so the node ignores them and leaves its pods running. Run \
         `kontiki reset-server` on them. To abandon the restored cluster and follow these servers, delete {0}"
    )]
    ReplacedCluster(PathBuf),
}

/// Deletes the records of a node that is about to join. Its Node may still exist, so the machine that owns it keeps its generation.
pub(crate) fn reset(data_dir: &std::path::Path) -> Result<(), FileError> {
    if !matches!(machine::ownership(data_dir), Some(Ownership::Owner | Ownership::Adopted)) {
        remove(&data_dir.join(machine::FILE))?;
    }
    remove(&data_dir.join(guard::FILE))
}
