//! The VolumeBackup resource.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, Time};
use serde::{Deserialize, Serialize};

use super::Conditions;

/// One backup of a volume. It mirrors an entry of the catalog in the backup location, so deleting the object
/// deletes no data.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct VolumeBackup {
    /// Standard object metadata.
    pub metadata: ObjectMeta,
    /// What was backed up.
    pub spec: BackupSpec,
    /// The results of the checks.
    pub status: BackupStatus,
}

client::kind!(VolumeBackup, "kontiki.io", "v1alpha1", "volumebackups", ClusterResourceScope);

impl VolumeBackup {
    /// Condition: the latest check found all of the backup's data in the location.
    pub const RESTORABLE: &'static str = "Restorable";

    /// Returns the name of the object for a volume's restic snapshot.
    pub(crate) fn name_for(volume: &str, snapshot: &str) -> String {
        format!("{volume}-{snapshot:.12}")
    }
}

/// The spec of a [`VolumeBackup`].
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct BackupSpec {
    /// The name of the PersistentVolume.
    pub volume: String,
    /// The claim, as `namespace/name`.
    pub claim: String,
    /// The restic snapshot ID.
    pub snapshot: String,
    /// The epoch of the copy that was backed up.
    pub epoch: u64,
    /// The backup contains all writes before this time.
    pub time: Option<Time>,
    /// The size of the data.
    pub bytes: u64,
}

/// The status of a [`VolumeBackup`].
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct BackupStatus {
    /// Whether a restore to an earlier backup rejected this data, so that recovery does not choose it.
    pub rejected: bool,
    /// See the constants of [`VolumeBackup`].
    pub conditions: Conditions,
}
