//! The directory layout for CSI drivers. It matches upstream's, because drivers and their manifests depend on
//! it:
//!
//! ```text
//! plugins_registry/                                  plugin registration sockets
//! plugins/DRIVER/                                    the driver's state and socket
//! plugins/kubernetes.io/csi/DRIVER/HASH/globalmount  a volume, staged once for the node
//! plugins/kubernetes.io/csi/DRIVER/HASH/vol_data.json  its metadata, until it is unstaged
//! plugins/kubernetes.io/csi/volumeDevices/           staged block volumes, see [`Layout::staging`]
//! pods/UID/volumes/kubernetes.io~csi/NAME/mount      a volume, published for a pod
//! pods/UID/volumes/kubernetes.io~csi/NAME/vol_data.json  volume metadata, see [`Record`](super::record::Record)
//! pods/UID/volumeDevices/kubernetes.io~csi/NAME      a symlink to a published block volume
//! ```
//!
//! CSI driver manifests expect these directories below `/var/lib/kubelet`. A machine may run several agents,
//! and only one can have that path. The prefix is therefore translated, both in hostPath volumes and in
//! requests to drivers.

use std::path::{Path, PathBuf};

use client::attachments::digest;

use super::volume::{Mode, Volume};
use crate::host_paths::{self, KUBELET};

/// The subdirectory of a pod's directory that holds its published CSI volumes.
const PUBLISHED: &str = "volumes/kubernetes.io~csi";

/// Whether `path` is in a directory managed by CSI drivers.
pub fn is_csi_path(path: &Path) -> bool {
    let text = path.to_string_lossy();
    text.contains("/kubernetes.io~csi/") || text.contains("/kubernetes.io/csi/")
}

/// Computes CSI paths below the agent's root directory.
#[derive(Clone, Debug)]
pub struct Layout {
    root: PathBuf,
}

impl Layout {
    /// Creates the layout under the agent's root directory.
    pub fn new(root: &Path) -> Self {
        Self { root: root.to_owned() }
    }

    /// Returns the plugin registration directory.
    pub fn registry(&self) -> PathBuf {
        self.root.join("plugins_registry")
    }

    /// Returns the directory for plugin state.
    pub fn plugins(&self) -> PathBuf {
        self.root.join("plugins")
    }

    /// Translates a local path to its `/var/lib/kubelet` form for drivers.
    pub fn kubelet_path(&self, path: &Path) -> String {
        let kubelet_path = path.strip_prefix(&self.root).map(|below| Path::new(KUBELET).join(below));
        kubelet_path.as_deref().unwrap_or(path).to_string_lossy().into_owned()
    }

    /// Translates a `/var/lib/kubelet` path to the local path.
    pub fn local_path(&self, path: &Path) -> PathBuf {
        host_paths::replace_prefix(path, KUBELET, &self.root).unwrap_or_else(|| path.to_owned())
    }

    /// Returns the directory of a pod's published CSI volumes.
    pub fn published(&self, pod_uid: &str) -> PathBuf {
        self.root.join("pods").join(pod_uid).join(PUBLISHED)
    }

    /// Returns a volume's staging path.
    pub fn staging(&self, volume: &Volume) -> PathBuf {
        match volume.mode {
            Mode::Block => self.devices().join("staging").join(&volume.name),
            Mode::Filesystem => self.staging_record(volume).join("globalmount"),
        }
    }

    /// Returns the directory of a volume's staging record, which is three levels below [`Self::staged`] for a
    /// block volume, and two otherwise.
    pub(super) fn staging_record(&self, volume: &Volume) -> PathBuf {
        match volume.mode {
            Mode::Block => self.devices().join(&volume.name).join("data"),
            Mode::Filesystem => self.staged().join(&volume.driver).join(digest(&[&volume.handle])),
        }
    }

    /// Returns the directory that holds all staged volumes.
    pub(super) fn staged(&self) -> PathBuf {
        self.plugins().join("kubernetes.io/csi")
    }

    /// Returns the path at which backup tools look for a pod's block volume.
    pub(super) fn device_link(&self, pod_uid: &str, volume: &Volume) -> PathBuf {
        self.root.join("pods").join(pod_uid).join("volumeDevices/kubernetes.io~csi").join(&volume.name)
    }

    /// Returns a volume's target path for a pod.
    pub fn target(&self, pod_uid: &str, volume: &Volume) -> PathBuf {
        match volume.mode {
            Mode::Block => self.devices().join("publish").join(&volume.name).join(pod_uid),
            Mode::Filesystem => self.published(pod_uid).join(&volume.name).join("mount"),
        }
    }

    fn devices(&self) -> PathBuf {
        self.staged().join("volumeDevices")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kubelet_paths_map_to_the_root_directory() {
        let layout = Layout::new(Path::new("/data/agent"));
        let table = [
            ("/var/lib/kubelet/plugins/nfs/csi.sock", "/data/agent/plugins/nfs/csi.sock"),
            ("/var/lib/kubelet", "/data/agent"),
            ("/var/lib/kubelets", "/var/lib/kubelets"),
            ("/dev", "/dev"),
        ];
        for (written, here) in table {
            assert_eq!(layout.local_path(Path::new(written)), Path::new(here), "{written}");
        }
        let pod = layout.published("u").join("v/mount");
        assert_eq!(layout.kubelet_path(&pod), "/var/lib/kubelet/pods/u/volumes/kubernetes.io~csi/v/mount");
        let usual = Layout::new(Path::new(KUBELET));
        assert_eq!(usual.kubelet_path(&usual.registry()), "/var/lib/kubelet/plugins_registry");
    }
}
