//! Our own kind.

use kube::CustomResource;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The label of a node that has a disk, and of the pods that need that disk.
pub const DISK: &str = "example.com/disk";

/// Asks for a copy of a disk.
#[derive(CustomResource, Clone, Debug, Deserialize, Serialize, JsonSchema)]
#[kube(group = "example.com", version = "v1", kind = "Backup", namespaced, status = "BackupStatus")]
pub struct BackupSpec {
    /// The name of the disk.
    pub disk: String,
}

/// What the controller has done.
#[derive(Clone, Debug, Deserialize, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct BackupStatus {
    /// The server whose controller started the pod that makes the copy.
    pub started_by: String,
}
