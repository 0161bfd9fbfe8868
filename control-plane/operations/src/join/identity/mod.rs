//! Tracks which machine and cluster a data directory belongs to (invariant D2).
//!
//! A copied directory has valid certificates, and so does an empty cluster created with the keys of a lost
//! one. TLS cannot distinguish either from the original.
//!
//! | file in the data directory | content | checked |
//! |---|---|---|
//! | `machine.json` | the machine's fingerprint, and how often the node has moved | at each start |
//! | `cluster-id` | on a node, the UID of the namespace `kube-system`, which a restore keeps, and the restores that the node has followed | by the [`Guard`], on each list and watch |
//!
//! A directory on different hardware is rejected until the operator runs [`adopt`]. If the fingerprint is
//! inconclusive, the directory is assumed to have moved only if there is no sign of the original machine. A
//! node that moves increments a generation on its Node, which locks out the previous machine.

mod fingerprint;
mod guard;
mod machine;

use std::{net::IpAddr, path::PathBuf};

pub(super) use guard::restore_generation;
pub use guard::{Guard, verify};
pub(crate) use machine::{Ownership, check, take_over};
pub use machine::{adopt, check_server, diagnose, is_from_another_machine};

use crate::files::{FileError, remove};

/// Node annotation that counts how many times the Node has moved to another machine.
const GENERATION: &str = "kontiki.io/machine-generation";

/// A mismatch between a data directory and the current machine or cluster.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Mismatch {
    /// This data directory was written on another machine.
    #[error(
        "{0} comes from another machine. If this machine replaces it, permanently power off the \
         original and run `kontiki adopt`. If this is a clone, run `kontiki uninstall --force`, which \
         deletes this machine's data and does not affect the original"
    )]
    OtherMachine(PathBuf),
    /// The machine that wrote the directory seems to be running at this address.
    #[error(
        "Kontiki still responds at {0}, where this data comes from: power off that machine. If it is a \
         different one, add --force"
    )]
    OriginalAnswers(IpAddr),
    /// The Node with this name has moved to another machine.
    #[error(
        "another machine has become the node {0}, using a copy of this data directory. To use this \
         machine instead, power off the other and run `kontiki adopt`"
    )]
    Superseded(String),
    /// The cluster's ID differs from the one in this file.
    #[error(
        "the servers belong to a different cluster than the one that this node joined, so the node \
         ignores them and leaves its pods running. Run `kontiki restore` on a server. To discard these \
         pods and follow the new cluster, delete {0}"
    )]
    OtherCluster(PathBuf),
    /// The file at this path records that the node has already accepted a more recent restore of the cluster.
    #[error(
        "the servers have the cluster state from before its last restore, so the node ignores them and \
         leaves its pods running. Run `kontiki reset-server` on them. To abandon the restored cluster \
         and follow these servers, delete {0}"
    )]
    ReplacedCluster(PathBuf),
}

/// Deletes a node's identity records before it joins. If this machine owns or has adopted the data directory,
/// the recorded machine generation is kept, because the Node object may still exist.
pub(crate) fn reset(data_dir: &std::path::Path) -> Result<(), FileError> {
    if !matches!(machine::ownership(data_dir), Some(Ownership::Owner | Ownership::Adopted)) {
        remove(&data_dir.join(machine::FILE))?;
    }
    remove(&data_dir.join(guard::FILE))
}
