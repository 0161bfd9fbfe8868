//! The BackupLocation resource.

use std::collections::BTreeMap;

use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use serde::{Deserialize, Serialize};

use super::Conditions;

/// The place that `--backup-location` names, with its limits and its health.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct BackupLocation {
    /// Standard object metadata.
    pub metadata: ObjectMeta,
    /// The administrator's limits.
    pub spec: LocationSpec,
    /// The results of the latest checks.
    pub status: LocationStatus,
}

client::kind!(BackupLocation, "kontiki.io", "v1alpha1", "backuplocations", ClusterResourceScope);

impl BackupLocation {
    /// The name of the only object.
    pub const NAME: &'static str = "default";
    /// A location whose last check is older than this protects no volume.
    pub const CHECK_AGE_MAX_S: i64 = 900;
    /// Condition: the location responds, and has the expected identity.
    pub const REACHABLE: &'static str = "Reachable";
    /// Condition: the location survives the loss of any one machine.
    pub const REMOTE: &'static str = "Remote";
    /// Condition: the location accepts new files. Restores do not depend on it.
    pub const WRITABLE: &'static str = "Writable";
    /// Condition: there is room for volume backups, in addition to the reserve for cluster backups.
    pub const HAS_SPACE: &'static str = "HasSpace";
    /// Condition: the newest backup of every volume has all of its data.
    pub const INTACT: &'static str = "Intact";
}

/// The spec of a [`BackupLocation`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct LocationSpec {
    /// The shortest retention that a claim or a StorageClass can set, such as `24h`.
    pub min_retention: String,
    /// The number of backups that can run at once in one namespace.
    pub slots_per_namespace: u32,
    /// The number of CPU cores that one backup can use.
    pub cores_per_slot: u32,
    /// How much of the location one namespace can use, including the backups of its deleted volumes.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub bytes_per_namespace: Option<Quantity>,
    /// The free space that only cluster backups can use.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reserve: Option<Quantity>,
}

impl Default for LocationSpec {
    fn default() -> Self {
        Self {
            min_retention: "24h".to_owned(),
            slots_per_namespace: 2,
            cores_per_slot: 2,
            bytes_per_namespace: None,
            reserve: None,
        }
    }
}

/// The status of a [`BackupLocation`].
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct LocationStatus {
    /// The directory or `s3://` URL. Empty if none is configured.
    pub url: String,
    /// The random ID stored in the location, which distinguishes it from an empty mount point.
    pub id: String,
    /// When the location was last checked.
    pub check_time: Option<Time>,
    /// The free space, which only a directory reports.
    pub available_bytes: Option<u64>,
    /// The size of the volume backups of each namespace.
    pub used_bytes: BTreeMap<String, u64>,
    /// The claims of the volumes that have backups but are not in the cluster, by volume name.
    pub absent_volumes: BTreeMap<String, String>,
    /// See the constants of [`BackupLocation`].
    pub conditions: Conditions,
}
