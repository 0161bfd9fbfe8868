//! Mounts a node's directories at the well-known paths.

use std::{
    fs, io,
    os::{
        fd::AsFd,
        unix::{
            fs::{DirBuilderExt, MetadataExt, PermissionsExt},
            net::UnixStream,
        },
    },
    path::{Path, PathBuf},
};

use rustix::mount::{MountPropagationFlags as Propagation, mount_bind, mount_change};

use super::{KUBELET, LOGS, on_host};
use crate::{
    options::Options,
    sys::{Kernel, Linux},
};

/// The subdirectories that appear in [`KUBELET`]. Local volumes must not, because the uninstallers of other
/// distributions delete everything in that directory.
const PUBLISHED: [&str; 6] =
    ["pods", "plugins", "plugins_registry", "device-plugins", "pod-resources", "seccomp"];

/// Returns each log directory and its mount point on the host.
fn log_mounts(options: &Options, host_root: &Path) -> [(PathBuf, PathBuf); 2] {
    let logs = on_host(host_root, LOGS);
    [(options.log_root(), logs.join("pods")), (options.log_links_dir(), logs.join("containers"))]
}

/// Mounts the agent's public directories in `/var/lib/kubelet`, unless that path is in use, and sets
/// [`Options::published_root`].
pub fn publish_root(options: &mut Options, host_root: &Path) -> io::Result<()> {
    let (root, place) = (&options.root_dir, on_host(host_root, KUBELET));
    if place.is_symlink() {
        return if is_same(root, &place) { Ok(()) } else { Err(in_use(&place)) };
    }
    let mounted = mount_published(root, &place);
    // Even after a failure, running pods may have their volumes there.
    if is_same(&root.join("pods"), &place.join("pods")) {
        options.published_root = Some(place.canonicalize()?);
    }
    mounted
}

/// The node that mounts `pods` owns `place`. Another subdirectory that already has contents, such as seccomp
/// profiles or the socket of a plugin on the host, is used where it is.
fn mount_published(root: &Path, place: &Path) -> io::Result<()> {
    PUBLISHED.iter().try_for_each(|name| fs::create_dir_all(root.join(name)))?;
    // After a restart, a new mount would hide a directory that running pods use.
    if is_same(&root.join("pods"), &place.join("pods")) {
        return Ok(());
    }
    if has_volume_mounts(root)? {
        return Err(io::Error::other(format!("volumes are still mounted in {}", root.display())));
    }
    // A running kubelet may have no pods yet.
    if UnixStream::connect(place.join("device-plugins/kubelet.sock")).is_ok() {
        return Err(in_use(place));
    }
    let mut reserved = Vec::new();
    for name in PUBLISHED {
        match reserve(&place.join(name)) {
            Err(error) if name != "pods" && error.kind() == io::ErrorKind::AlreadyExists => {}
            lock => reserved.push((root.join(name), place.join(name), lock?)),
        }
    }
    // The permissions of the data directory do not protect the new paths.
    fs::set_permissions(place, fs::Permissions::from_mode(0o750))?;
    // Mount `pods` last, so that the next start completes an interrupted attempt.
    for (ours, point, _lock) in reserved.iter().rev() {
        mount_bind(ours, point)?;
        // Start a new peer group, so that volume mounts propagate to and from CSI drivers, but are not
        // duplicated in the data directory.
        mount_change(point, Propagation::PRIVATE)?;
        mount_change(point, Propagation::SHARED)?;
    }
    Ok(())
}

/// Whether volumes are mounted below this path. They could not be unmounted through another one.
fn has_volume_mounts(root: &Path) -> io::Result<bool> {
    let root = root.canonicalize()?;
    let is_volume =
        |parent: &Path| ["pods", "plugins"].iter().any(|name| parent.starts_with(root.join(name)));
    Ok(Linux.mounts_below(&root)?.iter().filter_map(|point| point.parent()).any(is_volume))
}

/// Exposes pod logs under `/var/log`, unless the target directories are in use.
pub fn publish_logs(options: &Options, host_root: &Path) -> io::Result<()> {
    let mut mounts = log_mounts(options, host_root).to_vec();
    mounts.retain(|(ours, place)| !is_same(ours, place));
    let _locks = mounts.iter().map(|(_, place)| reserve(place)).collect::<io::Result<Vec<_>>>()?;
    mounts.iter().try_for_each(|(ours, place)| Linux.bind(fs::File::open(ours)?.as_fd(), place))
}

/// Locks an empty mount point, so that agents starting concurrently do not mount their directories over
/// each other.
fn reserve(place: &Path) -> io::Result<fs::File> {
    let lock = || {
        let dir = fs::File::open(place)?;
        match dir.try_lock() {
            Err(fs::TryLockError::WouldBlock) => Err(in_use(place)),
            // Some network filesystems cannot lock a directory.
            Ok(()) | Err(fs::TryLockError::Error(_)) => Ok(dir),
        }
    };
    fs::create_dir_all(place.parent().unwrap_or(place))?;
    // Mode 0700 prevents other users from taking the lock. It has no effect once the directory is mounted
    // over.
    fs::DirBuilder::new().recursive(true).mode(0o700).create(place)?;
    let mut dir = lock()?;
    // The mount's source directory was deleted without being unmounted.
    if dir.metadata()?.nlink() == 0 {
        if Linux.is_mount_point(place)? && fs::metadata(place)?.nlink() == 0 {
            Linux.unmount(place)?;
        }
        dir = lock()?;
    }
    if Linux.is_mount_point(place)? || fs::read_dir(place)?.next().is_some() {
        return Err(in_use(place));
    }
    Ok(dir)
}

/// Removes the paths that this node published. Leaves those of other nodes.
pub fn withdraw(options: &Options) -> io::Result<()> {
    let Some(host_root) = &options.host_root else { return Ok(()) };
    for (ours, place) in log_mounts(options, host_root) {
        if is_same(&ours, &place) && Linux.is_mount_point(&place)? {
            Linux.unmount(&place)?;
            // Ignore a failure: another node on this machine may already have mounted its logs here.
            let _ = fs::remove_dir(&place);
        }
    }
    let place = on_host(host_root, KUBELET);
    if is_same(&options.root_dir, &place) {
        return Ok(());
    }
    for (ours, point) in PUBLISHED.map(|name| (options.root_dir.join(name), place.join(name))) {
        if is_same(&ours, &point) && Linux.is_mount_point(&point)? {
            // Otherwise, unmounting a volume's submounts would also unmount them at their source.
            mount_change(&point, Propagation::PRIVATE | Propagation::REC)?;
            Linux.unmount(&point)?;
            let _ = fs::remove_dir(&point).and_then(|()| fs::remove_dir(&place));
        }
    }
    Ok(())
}

fn in_use(place: &Path) -> io::Error {
    io::Error::new(io::ErrorKind::AlreadyExists, format!("{} is in use by another node", place.display()))
}

fn is_same(one: &Path, other: &Path) -> bool {
    let identity = |path: &Path| fs::metadata(path).ok().map(|found| (found.dev(), found.ino()));
    identity(one).is_some_and(|one| Some(one) == identity(other))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn node(host: &Path, name: &str) -> Options {
        let options =
            Options { root_dir: host.join(name), host_root: Some(host.into()), ..Options::default() };
        fs::create_dir_all(options.log_root().join(name)).unwrap();
        fs::create_dir_all(options.log_links_dir()).unwrap();
        options
    }

    #[test]
    fn a_mount_point_that_another_agent_is_about_to_use_is_refused() {
        let host = tempfile::tempdir().unwrap();
        let _other = reserve(&host.path().join("var/log/pods")).unwrap();
        let refused = publish_logs(&node(host.path(), "second"), host.path()).unwrap_err();
        assert_eq!(refused.kind(), io::ErrorKind::AlreadyExists);
    }

    #[test]
    fn volumes_are_mounted_only_below_the_kubelets_path() {
        let dir = tempfile::tempdir().unwrap();
        let host = &dir.path().canonicalize().unwrap();
        let mount = |path: &Path| {
            fs::create_dir_all(path)
                .and_then(|()| Linux.mount_tmpfs(path, crate::sys::kernel::Tmpfs::default()))
        };
        if mount(host).is_err() {
            return test_support::skip("root");
        }
        mount_change(host, Propagation::SHARED).unwrap();
        let (mut options, place) = (node(host, "agent"), host.join("var/lib/kubelet"));
        let (disk, earlier) = (options.pods_dir(), options.pods_dir().join("earlier"));
        mount(&disk).and_then(|()| mount(&earlier)).unwrap();
        publish_root(&mut options, host).unwrap_err();
        fs::create_dir_all(host.join("var/lib"))
            .and_then(|()| std::os::unix::fs::symlink("../../agent", &place))
            .unwrap();
        publish_root(&mut options, host).unwrap();
        assert_eq!(options.pods_dir(), disk, "running pods keep their paths");

        fs::remove_file(&place).unwrap();
        Linux.unmount(&earlier).unwrap();
        publish_root(&mut options, host).unwrap();
        mount(&options.pods_dir().join("token")).unwrap();
        let mut points = Linux.mounts_below(host).unwrap();
        points.retain(|point| point.ends_with("token"));
        assert_eq!(points, [place.join("pods/token")]);
        assert!(disk.join("token").exists());
        assert_eq!(fs::metadata(&place).unwrap().mode() & 0o777, 0o750);

        let volume = options.root_dir.join("volumes/data");
        fs::create_dir_all(&volume).unwrap();
        std::process::Command::new("rm").arg("-rf").arg(&place).output().unwrap();
        assert!(volume.exists(), "uninstalling k3s must not delete local volumes");

        withdraw(&options).unwrap();
        assert_eq!(Linux.mounts_below(host).unwrap(), [disk, host.clone()]);
        Linux.unmount(host).unwrap();
    }

    #[test]
    fn existing_subdirectories_are_used_in_place_unless_a_kubelet_is_running() {
        if !rustix::process::geteuid().is_root() {
            return test_support::skip("root");
        }
        let dir = tempfile::tempdir().unwrap();
        let host = &dir.path().canonicalize().unwrap();
        let (mut options, place) = (node(host, "agent"), host.join("var/lib/kubelet"));
        let (profile, socket) = (place.join("seccomp/a.json"), place.join("device-plugins/kubelet.sock"));
        for file in [&profile, &socket] {
            fs::create_dir_all(file.parent().unwrap()).unwrap();
        }
        fs::write(&profile, "{}").unwrap();
        let kubelet = std::os::unix::net::UnixListener::bind(&socket).unwrap();
        publish_root(&mut options, host).unwrap_err();
        drop(kubelet);

        publish_root(&mut options, host).unwrap();
        assert_eq!(options.seccomp_dir("a.json"), place.join("seccomp"));
        assert_eq!(options.seccomp_dir("b.json"), host.join("agent/seccomp"));
        fs::remove_file(socket).unwrap();
        publish_root(&mut options, host).unwrap();
        let is_mounted = |name| is_same(&options.root_dir.join(name), &place.join(name));
        assert_eq!(PUBLISHED.map(is_mounted), [true, true, true, false, true, false]);
        withdraw(&options).unwrap();
        assert!(profile.exists() && Linux.mounts_below(host).unwrap().is_empty());
    }

    #[test]
    fn the_first_node_of_a_machine_has_the_paths_until_it_is_gone() {
        let dir = tempfile::tempdir().unwrap();
        let host = dir.path();
        let [mut first, mut second] = ["first", "second"].map(|name| node(host, name));
        let place = host.join("var/lib/kubelet");
        match publish_logs(&first, host) {
            Err(why) if why.kind() == io::ErrorKind::PermissionDenied => {
                return test_support::skip("root");
            }
            published => published.unwrap(),
        }
        for _restart in 0..2 {
            publish_root(&mut first, host).unwrap();
        }
        publish_root(&mut second, host).unwrap_err();
        assert_eq!(second.kubelet_dir(), second.root_dir);
        publish_logs(&first, host).unwrap();
        publish_logs(&second, host).unwrap_err();
        withdraw(&second).unwrap();
        assert!(
            host.join("var/log/pods/first").exists()
                && is_same(&first.root_dir.join("pods"), &place.join("pods"))
        );

        fs::remove_dir_all(&first.root_dir).unwrap();
        publish_root(&mut second, host).and_then(|()| publish_logs(&second, host)).unwrap();
        assert!(
            host.join("var/log/pods/second").exists()
                && is_same(&second.root_dir.join("pods"), &place.join("pods"))
        );
        withdraw(&second).unwrap();
        assert!(!place.exists() && fs::read_dir(host.join("var/log")).unwrap().next().is_none());
        assert!(second.log_root().join("second").exists());
    }
}
