//! The `Backup` custom resource.

use kube::CustomResource;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// The label set on a node that has a disk and on the pods that need that disk.
pub const DISK: &str = "example.com/disk";

/// Requests a backup of a disk.
#[derive(CustomResource, Clone, Debug, Deserialize, Serialize, JsonSchema)]
#[kube(group = "example.com", version = "v1", kind = "Backup", namespaced, status = "BackupStatus")]
pub struct BackupSpec {
    /// The name of the disk.
    pub disk: String,
}

/// The status that the controller reports.
#[derive(Clone, Debug, Deserialize, Serialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct BackupStatus {
    /// The server whose controller started the backup pod.
    pub started_by: String,
}
