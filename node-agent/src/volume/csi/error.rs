//! CSI driver and volume errors, with upstream's messages.

use std::{io, path::PathBuf};

use super::{attachment, driver, node};
use crate::volume::token;

/// An error registering a CSI driver, or mounting, expanding or unmounting a volume.
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum Error {
    #[error("CSI driver {0:?}: none of the versions specified {1:?} are supported")]
    Versions(String, Vec<String>),
    #[error("error adding CSI driver node info: driverNodeID must not be empty")]
    NoNodeId,
    #[error("failed to parse node's {ids:?} annotation value ({0:?}) err={1}", ids = node::IDS)]
    NodeIds(String, serde_json::Error),
    #[error(
        "detected topology value collision: driver reported {0:?}:{1:?} but existing label is {0:?}:{2:?}"
    )]
    Topology(String, String, String),
    #[error("driver name {0} not found in the list of registered CSI drivers")]
    NotRegistered(String),
    #[error("timed out waiting for CSIDriver informer cache to sync")]
    NotSynced,
    #[error("volume mode {0:?} not supported by driver {1} (no CSIDriver object)")]
    NoDriverObject(&'static str, String),
    #[error("volume mode {:?} not supported by driver {} (only supports [{}])", .0, .1, .2.join(","))]
    Lifecycle(&'static str, String, Vec<String>),
    #[error("the volume is still mounted at {0}")]
    MountedElsewhere(String),
    #[error("not a CSI volume")]
    NotCsi,
    #[error("the pod is stopping")]
    Cancelled,
    #[error("volume uses the ReadWriteOncePod access mode and is already in use by another pod")]
    InUse,
    #[error("fetching {0} {1}/{2} failed")]
    FetchSecret(&'static str, String, String, #[source] client::Error),
    #[error("{0} {1}/{2}: not UTF-8")]
    BinarySecret(&'static str, String, String),
    #[error("failed to read volume info data")]
    ReadRecord(#[source] io::Error),
    #[error("failed to save volume info data")]
    SaveRecord(#[source] io::Error),
    #[error("cannot list the volumes of pod {0}")]
    ListRecords(String, #[source] io::Error),
    #[error("failed to create dir {0:?}")]
    CreateDir(PathBuf, #[source] io::Error),
    #[error("failed to remove mount dir")]
    RemoveDir(#[source] io::Error),
    #[error("UnmountVolume.TearDown failed for volume {0:?} ")]
    TearDown(String, #[source] Box<Error>),
    #[error("failed while expanding volume")]
    Expand(#[source] Box<Error>),
    #[error(transparent)]
    Attachment(#[from] attachment::Error),
    #[error(transparent)]
    Driver(#[from] driver::Error),
    #[error(transparent)]
    Token(#[from] token::Error),
    #[error(transparent)]
    Api(#[from] client::Error),
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(transparent)]
    Task(#[from] tokio::task::JoinError),
}
