//! Bind-mounts local volumes at the kubelet's path,
//! `volumes/kubernetes.io~local-volume/<PersistentVolume name>`, and NFS volumes in `kubernetes.io~nfs`.
//!
//! Backup tools such as Velero expect volumes at the kubelet's path. Containers use the claim's own entry in
//! the pod directory, so they do not depend on this mount. [`super::tear_down`] unmounts it, and
//! [`crate::sys::tree::remove`] never crosses a mount point, so removing a pod's directory cannot erase
//! volume data (invariant D1).

use std::{
    fs, io,
    os::{
        fd::AsFd,
        unix::fs::{MetadataExt, symlink},
    },
    path::{Path, PathBuf},
};

use tracing::warn;

use super::{entries, ignore_missing};
use crate::sys::{Kernel, lookup};

/// The extension that replaces that of [`record_path`] for an NFS volume.
const NFS_RECORD: &str = "pv~nfs";

/// Records the PersistentVolume name next to the claim's path `at`, so that the mount can be restored after a
/// reboot without the API server.
pub(super) fn record(at: &Path, name: &Path) -> io::Result<()> {
    write_record(&record_path(at), name)
}

/// Like [`record`], for an NFS PersistentVolume.
pub(super) fn record_nfs(at: &Path, name: &Path) -> io::Result<()> {
    write_record(&at.with_extension(NFS_RECORD), name)
}

fn write_record(path: &Path, name: &Path) -> io::Result<()> {
    path.parent().map_or(Ok(()), fs::create_dir_all)?;
    ignore_missing(fs::remove_file(path))?;
    symlink(name, path)
}

/// Bind-mounts the claim's path `at` if its PersistentVolume name was recorded. Idempotent. Failures are
/// logged and do not stop the pod.
pub(super) fn mount(kernel: &dyn Kernel, at: &Path) {
    let Some(point) = mount_point(at) else { return };
    if let Err(error) = bind(kernel, at, &point) {
        warn!(path = %point.display(), %error, "cannot mount a volume for backup tools");
        // Remove the empty mount point. Otherwise a backup tool would back up the empty directory and report
        // success.
        let _ = fs::remove_dir(&point);
    }
}

/// Whether the claim's path `at` was bind-mounted and no longer is, as after a reboot.
pub(super) fn has_vanished(kernel: &dyn Kernel, at: &Path) -> bool {
    mount_point(at).is_some_and(|point| point.exists() && matches!(kernel.is_mount_point(&point), Ok(false)))
}

/// Whether the claim's path `at` belongs to a local volume.
pub(super) fn is_local(at: &Path) -> bool {
    record_path(at).is_symlink()
}

/// Returns the group of the local volume at the claim's path `at`, if another pod has mounted the volume.
pub(super) fn group_in_use(kernel: &dyn Kernel, at: &Path) -> Option<u32> {
    let (point, pod_dir) = (mount_point(at).filter(|_| is_local(at))?, at.ancestors().nth(3)?);
    let relative = point.strip_prefix(pod_dir).ok()?;
    let others = entries(pod_dir.parent()?).ok()?.into_iter().filter(|other| other != pod_dir);
    let mut points = others.map(|other| other.join(relative));
    let mounted = points.find(|point| kernel.is_mount_point(point).unwrap_or(false))?;
    Some(fs::metadata(mounted).ok()?.gid())
}

fn mount_point(at: &Path) -> Option<PathBuf> {
    let (plugin, name) = match fs::read_link(record_path(at)) {
        Ok(name) => ("kubernetes.io~local-volume", name),
        Err(_) => ("kubernetes.io~nfs", fs::read_link(at.with_extension(NFS_RECORD)).ok()?),
    };
    Some(at.ancestors().nth(2)?.join(plugin).join(name.file_name()?))
}

fn bind(kernel: &dyn Kernel, at: &Path, point: &Path) -> io::Result<()> {
    if kernel.is_mount_point(point)? {
        return Ok(());
    }
    // This needs no read permission, which an NFS server may deny to root.
    let source = lookup::directory(at)?;
    fs::create_dir_all(point)?;
    kernel.bind(source.as_fd(), point)
}

/// Returns the path at which a claim's PersistentVolume name is recorded. It cannot collide with a volume's
/// path: pod volume names cannot contain a dot, and PersistentVolume names cannot contain a tilde.
fn record_path(at: &Path) -> PathBuf {
    at.with_extension("pv~name")
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::sys::{Linux, tree};

    #[tokio::test]
    async fn a_local_volume_is_mounted_under_its_name_and_outlives_the_pod_directory() {
        if !rustix::process::geteuid().is_root() {
            return test_support::skip("root");
        }
        let dir = tempfile::tempdir().unwrap();
        let [pod, data] = ["pod", "disk"].map(|name| dir.path().join(name));
        let at = pod.join("volumes/kubernetes.io~persistent-volume-claim/data");
        fs::create_dir_all(at.parent().unwrap()).unwrap();
        fs::create_dir_all(&data).unwrap();
        fs::write(data.join("row"), "1").unwrap();
        symlink(&data, &at).unwrap();
        record(&at, Path::new("pv")).unwrap();
        let point = pod.join("volumes/kubernetes.io~local-volume/pv");
        mount(&Linux, &at);
        // A reboot removes the mount.
        Linux.unmount(&point).unwrap();
        mount(&Linux, &at);
        mount(&Linux, &at);
        assert_eq!(Linux.mounts_below(&pod).unwrap().len(), 1);
        assert!(point.join("row").exists());

        assert!(tree::remove(&pod).is_err());
        crate::volume::tear_down(Arc::new(Linux), pod.clone()).await.unwrap();
        tree::remove(&pod).unwrap();
        assert!(data.join("row").exists());
    }

    #[tokio::test]
    async fn teardown_leaves_the_mounts_below_the_source_of_a_bind_mount() {
        use rustix::mount::{MountPropagationFlags, mount_change};
        if !rustix::process::geteuid().is_root() {
            return test_support::skip("root");
        }
        let dir = tempfile::tempdir().unwrap();
        let [pod, data, inner, point] =
            ["pod", "disk", "disk/inner", "pod/subpaths/main/0"].map(|name| dir.path().join(name));
        let tmpfs = |path: &Path| {
            fs::create_dir(path).unwrap();
            Linux.mount_tmpfs(path, crate::sys::kernel::Tmpfs::default()).unwrap();
        };
        tmpfs(&data);
        mount_change(&data, MountPropagationFlags::SHARED).unwrap();
        bind(&Linux, &data, &point).unwrap();
        tmpfs(&inner);
        assert_eq!(Linux.mounts_below(&pod).unwrap().len(), 2);
        crate::volume::tear_down(Arc::new(Linux), pod).await.unwrap();
        let has_survived = Linux.is_mount_point(&inner).unwrap();
        Linux.unmount(&data).unwrap();
        assert!(has_survived);
    }
}
