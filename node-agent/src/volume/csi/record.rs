//! What is written down beside a pod's volume: enough to take it away again, whoever runs then.
//!
//! It is there before the driver is asked for anything, and until the driver has said that nothing is left. So the files say what the
//! node has of a volume, and there is no other memory of it. The keys are those of a kubelet, with `volumeMode` in addition.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use serde::{Deserialize, Serialize};

use super::{
    layout::Layout,
    volume::{Lifecycle, Mode, Volume},
};
use crate::volume::{entries, ignore_missing};

const FILE: &str = "vol_data.json";

/// A volume that a pod has, or had a moment ago.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Record {
    /// The PersistentVolume, or the pod's own volume.
    #[serde(rename = "specVolID")]
    pub name: String,
    /// What the driver calls it.
    #[serde(rename = "volumeHandle")]
    pub handle: String,
    /// Whose it is.
    #[serde(rename = "driverName")]
    pub driver: String,
    /// How long it lives.
    #[serde(rename = "volumeLifecycleMode")]
    pub lifecycle: String,
    /// `Block` or `Filesystem`.
    #[serde(default)]
    pub volume_mode: String,
    /// The VolumeAttachment, if the volume had to be attached.
    #[serde(rename = "attachmentID", default, skip_serializing_if = "String::is_empty")]
    pub attachment: String,
    /// The driver was asked for it. Until then there is nothing to take away.
    #[serde(default)]
    pub is_asked: bool,
}

impl Record {
    /// The record of a volume that begins to be used.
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

    /// As much of the volume as is needed to take it away.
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

    /// Whether both are the same volume, for one pod or two.
    pub fn is_same_volume(&self, other: &Self) -> bool {
        (&self.driver, &self.handle) == (&other.driver, &other.handle)
    }

    /// Writes it down for a pod. A crash leaves all of it or nothing.
    pub fn save(&self, layout: &Layout, pod_uid: &str) -> io::Result<()> {
        let dir = layout.published(pod_uid).join(&self.name);
        fs::create_dir_all(&dir)?;
        durable_file::Options::new().mode(0o644).write(&dir.join(FILE), serde_json::to_vec(self)?)
    }

    /// Forgets it, with the directory that it was in.
    pub fn remove(&self, layout: &Layout, pod_uid: &str) -> io::Result<()> {
        let dir = layout.published(pod_uid).join(&self.name);
        durable_file::remove_leftovers(&dir.join(FILE));
        ignore_missing(fs::remove_file(dir.join(FILE)))?;
        ignore_missing(fs::remove_dir(dir))
    }
}

/// The volumes of one pod.
pub fn of_pod(layout: &Layout, pod_uid: &str) -> io::Result<Vec<Record>> {
    let dirs = entries(&layout.published(pod_uid))?.into_iter();
    let read = |dir: PathBuf| match fs::read(dir.join(FILE)) {
        Ok(bytes) => Ok(Some(serde_json::from_slice(&bytes)?)),
        // A crash came before it was written or after it was removed.
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    };
    dirs.filter_map(|dir| read(dir).transpose()).collect()
}

/// The volumes of all pods, each with the UID of its pod.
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
    fn what_is_written_is_found_by_the_next_agent() {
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
        // A crash before the record was there.
        fs::create_dir_all(layout.published("pod-2").join("c")).unwrap();
        let mut found = all(&layout, &dir.path().join("pods")).unwrap();
        found.sort_by(|a, b| a.0.cmp(&b.0));
        assert_eq!(found, [("pod-1".into(), record("a")), ("pod-2".into(), record("b"))]);
        assert_eq!(found[0].1.volume().mode, Mode::Block);
        // A crash during an update must not keep the directory from being removed.
        fs::write(layout.published("pod-1").join("a/.vol_data.json.0.kontiki.tmp"), "{").unwrap();
        record("a").remove(&layout, "pod-1").unwrap();
        record("a").remove(&layout, "pod-1").unwrap();
        assert!(of_pod(&layout, "pod-1").unwrap().is_empty());
    }
}
