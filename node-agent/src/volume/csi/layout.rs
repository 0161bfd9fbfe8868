//! Where things of drivers are. The layout is upstream's, because drivers and their manifests know it:
//!
//! ```text
//! plugins_registry/                                  sockets of who wants to be known
//! plugins/DRIVER/                                    what a driver keeps, with its socket
//! plugins/kubernetes.io/csi/DRIVER/HASH/globalmount  a volume, staged once for the node
//! plugins/kubernetes.io/csi/volumeDevices/           the same of block devices, see [`Layout::staging`]
//! pods/UID/volumes/kubernetes.io~csi/NAME/mount      a volume, published for a pod
//! pods/UID/volumes/kubernetes.io~csi/NAME/vol_data.json  whose it is, see [`Record`](super::record::Record)
//! ```
//!
//! Manifests name these directories below `/var/lib/kubelet`. Ours are below the agent's own directory, of which a machine may have several.
//! So that path means our directory, both in hostPath volumes and in what drivers are told.

use std::path::{Path, PathBuf};

use client::attachments::digest;

use super::volume::{Mode, Volume};
use crate::host_paths::{self, KUBELET};

/// The directory, below a pod's volumes, of those that drivers publish.
const PUBLISHED: &str = "volumes/kubernetes.io~csi";

/// Whether something is where drivers put it, and not where our own volumes are.
pub fn is_of_driver(path: &Path) -> bool {
    let text = path.to_string_lossy();
    text.contains("/kubernetes.io~csi/") || text.contains("/kubernetes.io/csi/")
}

/// The agent's directory.
#[derive(Clone, Debug)]
pub struct Layout {
    root: PathBuf,
}

impl Layout {
    /// `root` is the agent's root directory.
    pub fn new(root: &Path) -> Self {
        Self { root: root.to_owned() }
    }

    /// Where plugins put the sockets by which they register.
    pub fn registry(&self) -> PathBuf {
        self.root.join("plugins_registry")
    }

    /// Where plugins keep what they need.
    pub fn plugins(&self) -> PathBuf {
        self.root.join("plugins")
    }

    /// A path of ours, as drivers see it.
    pub fn told(&self, path: &Path) -> String {
        let told = path.strip_prefix(&self.root).map(|below| Path::new(KUBELET).join(below));
        told.as_deref().unwrap_or(path).to_string_lossy().into_owned()
    }

    /// What a path that was written for any kubelet means here.
    pub fn meant(&self, path: &Path) -> PathBuf {
        host_paths::rebased(path, KUBELET, &self.root).unwrap_or_else(|| path.to_owned())
    }

    /// Where all volumes of a pod are that drivers publish.
    pub fn published(&self, pod_uid: &str) -> PathBuf {
        self.root.join("pods").join(pod_uid).join(PUBLISHED)
    }

    /// Where a volume is staged for the node.
    pub fn staging(&self, volume: &Volume) -> PathBuf {
        match volume.mode {
            Mode::Block => self.devices().join("staging").join(&volume.name),
            Mode::Filesystem => {
                let place = self.plugins().join("kubernetes.io/csi").join(&volume.driver);
                place.join(digest(&[&volume.handle])).join("globalmount")
            }
        }
    }

    /// Where a pod's volume is published.
    pub fn target(&self, pod_uid: &str, volume: &Volume) -> PathBuf {
        match volume.mode {
            Mode::Block => self.devices().join("publish").join(&volume.name).join(pod_uid),
            Mode::Filesystem => self.published(pod_uid).join(&volume.name).join("mount"),
        }
    }

    fn devices(&self) -> PathBuf {
        self.plugins().join("kubernetes.io/csi/volumeDevices")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_kubelets_directory_is_ours_under_another_name() {
        let layout = Layout::new(Path::new("/data/agent"));
        let table = [
            ("/var/lib/kubelet/plugins/nfs/csi.sock", "/data/agent/plugins/nfs/csi.sock"),
            ("/var/lib/kubelet", "/data/agent"),
            ("/var/lib/kubelets", "/var/lib/kubelets"),
            ("/dev", "/dev"),
        ];
        for (written, here) in table {
            assert_eq!(layout.meant(Path::new(written)), Path::new(here), "{written}");
        }
        let pod = layout.published("u").join("v/mount");
        assert_eq!(layout.told(&pod), "/var/lib/kubelet/pods/u/volumes/kubernetes.io~csi/v/mount");
        let usual = Layout::new(Path::new(KUBELET));
        assert_eq!(usual.told(&usual.registry()), "/var/lib/kubelet/plugins_registry");
    }
}
