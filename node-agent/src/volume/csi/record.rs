//! Metadata stored next to a pod's CSI volume, sufficient to tear it down after an agent restart.
//!
//! A record is written before the first driver call and removed after the driver confirms teardown, so these
//! files are the only source of truth for the node's volumes. A record has the same JSON keys as the
//! kubelet's, plus `volumeMode`. A staged volume has one more record, which outlives those of its pods.

use std::{fs, io, path::Path};

use serde::{Deserialize, Serialize};

use super::{
    layout::Layout,
    volume::{Lifecycle, Mode, Volume},
};
use crate::volume::{entries, ignore_missing};

const FILE: &str = "vol_data.json";

/// The metadata of a volume that a pod uses or that awaits teardown.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Record {
    /// The name of the PersistentVolume or inline volume.
    #[serde(rename = "specVolID")]
    pub name: String,
    /// The driver's volume handle.
    #[serde(rename = "volumeHandle")]
    pub handle: String,
    /// The driver name.
    #[serde(rename = "driverName")]
    pub driver: String,
    /// `Persistent` or `Ephemeral`.
    #[serde(rename = "volumeLifecycleMode")]
    pub lifecycle: String,
    /// `Block` or `Filesystem`.
    #[serde(default)]
    pub volume_mode: String,
    /// The VolumeAttachment, if the volume had to be attached.
    #[serde(rename = "attachmentID", default, skip_serializing_if = "String::is_empty")]
    pub attachment: String,
    /// Whether the driver may have been called to publish this volume. If not, there is nothing to unpublish.
    #[serde(default = "is_asked_by_kubelet")]
    pub is_asked: bool,
}

/// A kubelet's record lacks the field, and exists only if the driver was called.
fn is_asked_by_kubelet() -> bool {
    true
}

impl Record {
    /// Creates the record for a volume that is about to be mounted.
    pub fn new(volume: &Volume, attachment: String) -> Self {
        let volume_mode = if volume.mode == Mode::Block { "Block" } else { "Filesystem" };
        Self {
            name: volume.name.clone(),
            handle: volume.handle.clone(),
            driver: volume.driver.clone(),
            lifecycle: volume.lifecycle.as_str().to_owned(),
            volume_mode: volume_mode.to_owned(),
            attachment,
            is_asked: false,
        }
    }

    /// Returns a [`Volume`] with the fields needed for teardown.
    pub fn volume(&self) -> Volume {
        let is_ephemeral = self.lifecycle == Lifecycle::Ephemeral.as_str();
        Volume {
            driver: self.driver.clone(),
            handle: self.handle.clone(),
            name: self.name.clone(),
            lifecycle: if is_ephemeral { Lifecycle::Ephemeral } else { Lifecycle::Persistent },
            mode: if self.volume_mode == "Block" { Mode::Block } else { Mode::Filesystem },
            ..Volume::default()
        }
    }

    /// Whether both records refer to the same volume, possibly for different pods.
    pub fn is_same_volume(&self, other: &Self) -> bool {
        (&self.driver, &self.handle) == (&other.driver, &other.handle)
    }

    /// Saves the record for a pod atomically.
    pub fn save(&self, layout: &Layout, pod_uid: &str) -> io::Result<()> {
        self.save_in(&layout.published(pod_uid).join(&self.name))
    }

    /// Saves the record in `dir` atomically.
    pub(super) fn save_in(&self, dir: &Path) -> io::Result<()> {
        fs::create_dir_all(dir)?;
        durable_file::Options::new().mode(0o644).write(&dir.join(FILE), serde_json::to_vec(self)?)
    }

    /// Removes the record, and its directory if that is then empty.
    pub fn remove(&self, layout: &Layout, pod_uid: &str) -> io::Result<()> {
        let dir = layout.published(pod_uid).join(&self.name);
        remove_file(&dir)?;
        // A driver's own files go with the pod's other volumes. The volume is released either way.
        drop(fs::remove_dir(dir));
        Ok(())
    }
}

/// Whether `dir` has a record.
pub(super) fn exists(dir: &Path) -> bool {
    dir.join(FILE).exists()
}

/// Removes the record in `dir`, if any.
pub(super) fn remove_file(dir: &Path) -> io::Result<()> {
    durable_file::remove_leftovers(&dir.join(FILE));
    ignore_missing(fs::remove_file(dir.join(FILE)))
}

/// Reads all staging records. Skips files that another program wrote, such as an earlier kubelet.
pub(super) fn staged(layout: &Layout) -> io::Result<Vec<Record>> {
    let mut found = Vec::new();
    for parent in entries(&layout.staged())? {
        let is_block = parent.ends_with("volumeDevices");
        for dir in entries(&parent)? {
            let dir = if is_block { dir.join("data") } else { dir };
            let Some(bytes) = read(&dir)? else { continue };
            let record: Option<Record> = api::json::from_slice(&bytes).ok();
            found.extend(record.filter(|record| layout.staging_record(&record.volume()) == dir));
        }
    }
    Ok(found)
}

/// Reads a pod's volume records.
pub fn of_pod(layout: &Layout, pod_uid: &str) -> io::Result<Vec<Record>> {
    let mut found = Vec::new();
    for dir in entries(&layout.published(pod_uid))? {
        if let Some(bytes) = read(&dir)? {
            found.push(api::json::from_slice::<Record>(&bytes)?);
        }
    }
    Ok(found)
}

/// Reads the record in `dir`. A crash can leave a directory without one, and `dir` may be a driver's file.
fn read(dir: &Path) -> io::Result<Option<Vec<u8>>> {
    match fs::read(dir.join(FILE)) {
        Err(e) if matches!(e.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory) => Ok(None),
        bytes => bytes.map(Some),
    }
}

/// Reads the volume records of all pods, each with its pod UID.
pub fn all(layout: &Layout, pods: &Path) -> io::Result<Vec<(String, Record)>> {
    let mut found = Vec::new();
    for pod in entries(pods)? {
        let uid = pod.file_name().unwrap_or_default().to_string_lossy().into_owned();
        found.extend(of_pod(layout, &uid)?.into_iter().map(|record| (uid.clone(), record)));
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_volume_that_a_kubelet_published_is_unpublished() {
        let text =
            r#"{"specVolID":"v","volumeHandle":"h","driverName":"d","volumeLifecycleMode":"Persistent"}"#;
        assert!(api::json::from_str::<Record>(text).unwrap().is_asked);
    }

    #[test]
    fn records_survive_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let layout = Layout::new(dir.path());
        let record = |name: &str| Record {
            name: name.into(),
            handle: "h".into(),
            driver: "d".into(),
            lifecycle: "Persistent".into(),
            volume_mode: "Block".into(),
            attachment: "csi-1".into(),
            is_asked: true,
        };
        record("a").save(&layout, "pod-1").unwrap();
        record("b").save(&layout, "pod-2").unwrap();
        // Simulate a crash before the record was written.
        fs::create_dir_all(layout.published("pod-2").join("c")).unwrap();
        let mut found = all(&layout, &dir.path().join("pods")).unwrap();
        found.sort_by(|a, b| a.0.cmp(&b.0));
        assert_eq!(found, [("pod-1".into(), record("a")), ("pod-2".into(), record("b"))]);
        assert_eq!(found[0].1.volume().mode, Mode::Block);
        // A temporary file left by a crash during a record update must not prevent removing the volume's
        // directory.
        fs::write(layout.published("pod-1").join("a/.vol_data.json.0.kontiki.tmp"), "{").unwrap();
        record("a").remove(&layout, "pod-1").unwrap();
        record("a").remove(&layout, "pod-1").unwrap();
        assert!(of_pod(&layout, "pod-1").unwrap().is_empty());
    }
}
