//! Mounts and unmounts root file systems and volumes.

use std::fs;
use std::os::fd::{AsFd, OwnedFd};
use std::path::{Path, PathBuf};

use durable_file::mounts::mount_points_under;
use rustix::fs::{FileType, Mode, OFlags, ResolveFlags};
use rustix::mount::{MountFlags, MountPropagationFlags, UnmountFlags};
use serde::{Deserialize, Serialize};

use super::detached_mounts::Copy;
use super::files::fd_path;
use super::namespaces::Users;
use crate::error::{Error, Result};

/// An overlay to be mounted as a container's root file system.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Overlay {
    /// Base directory for the names in `lower`. Short relative names let 127 layers fit in the mount options,
    /// which are limited to one memory page.
    pub layers_dir: PathBuf,
    /// Layer directories, the topmost first.
    pub lower: Vec<String>,
    /// The writable upper directory.
    pub upper: PathBuf,
    /// Scratch directory of overlayfs, beside `upper`.
    pub work: PathBuf,
    /// The mount point.
    pub target: PathBuf,
    /// The SELinux label for all files in the mount.
    #[serde(default)]
    pub label: Option<String>,
}

impl Overlay {
    /// Mounts the overlay, idmapped to `users` if set. Changes the process's working directory, so only the
    /// single-threaded shim may call it.
    pub fn mount_in_place(&self, users: Option<&Users>) -> Result<()> {
        for directory in [&self.upper, &self.work, &self.target] {
            fs::create_dir_all(directory).map_err(Error::file("creating", directory))?;
        }
        // The container's root directory takes its mode from `upper`, and must be accessible to all users.
        let mode = std::os::unix::fs::PermissionsExt::from_mode(0o755);
        fs::set_permissions(&self.upper, mode).map_err(Error::file("opening", &self.upper))?;
        let Some(users) = users else { return self.mount_from(&self.layers_dir) };
        let root = Some(users.ids.first);
        std::os::unix::fs::chown(&self.upper, root, root)
            .map_err(Error::file("changing the owner of", &self.upper))?;
        // Pods with different ID mappings share images, so each pod uses its own idmapped mount of the
        // layers. overlayfs keeps a reference to the idmapped mount, which can therefore be detached once the
        // overlay is mounted.
        let layers = self.upper.with_file_name("layers");
        fs::create_dir_all(&layers).map_err(Error::file("creating", &layers))?;
        apply_id_mapping(Copy::of(&self.layers_dir)?, users, &self.layers_dir)?.put(&layers)?;
        let mounted = self.mount_from(&layers);
        unmount(&layers)?;
        mounted
    }

    fn mount_from(&self, layers: &Path) -> Result<()> {
        let result = self.mount_relative(layers);
        rustix::process::chdir("/").map_err(Error::system("leaving the layer directory"))?;
        result
    }

    fn mount_relative(&self, layers: &Path) -> Result<()> {
        rustix::process::chdir(layers).map_err(Error::system("entering the layer directory"))?;
        // Quote the label, because an SELinux level contains commas.
        let context = self.label.as_ref().map(|label| format!(",context=\"{label}\"")).unwrap_or_default();
        let options = format!(
            "lowerdir={},upperdir={},workdir={}{context}",
            self.lower.join(":"),
            escape(&self.upper),
            escape(&self.work)
        );
        rustix::mount::mount(
            "overlay",
            &self.target,
            "overlay",
            MountFlags::empty(),
            Some(&*cstring(options)?),
        )
        .map_err(|error| Error::file("mounting the overlay at", &self.target)(error.into()))
    }
}

/// An image that is mounted as a volume.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct ImageVolume {
    /// The overlay of the whole image.
    pub overlay: Overlay,
    /// The subpath to expose, or empty for the whole image.
    pub part: String,
    /// The mount point on the host.
    pub place: PathBuf,
}

impl ImageVolume {
    /// Mounts the volume. Changes the process's working directory, like [`Overlay::mount_in_place`].
    pub fn mount_in_place(&self, users: Option<&Users>) -> Result<()> {
        self.overlay.mount_in_place(users)?;
        let part = open_inside(&self.overlay.target, &self.part)?;
        let status = rustix::fs::fstat(&part).map_err(Error::system("inspecting an image volume"))?;
        if FileType::from_raw_mode(status.st_mode).is_dir() {
            fs::create_dir_all(&self.place).map_err(Error::file("creating", &self.place))?;
        } else {
            fs::File::create(&self.place).map_err(Error::file("creating", &self.place))?;
        }
        bind(&fd_path(&part), &self.place)
    }
}

/// An idmapped volume for a pod with a user namespace. Files have the same numeric owner inside the pod as on
/// the host.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct IdmappedVolume {
    /// The volume's path on the host.
    pub source: PathBuf,
    /// The mount point for the idmapped mount: an empty file or directory.
    pub place: PathBuf,
}

impl IdmappedVolume {
    /// Mounts the volume with the pod's ID mapping.
    pub fn mount(&self, users: &Users) -> Result<()> {
        apply_id_mapping(Copy::of_all(&self.source)?, users, &self.source)?.put(&self.place)
    }
}

/// Applies a pod's ID mapping to a mount that was cloned from `path`.
fn apply_id_mapping(copy: Copy, users: &Users, path: &Path) -> Result<Copy> {
    let namespace = fs::File::open(&users.namespace)
        .map_err(Error::file("opening the user namespace", &users.namespace))?;
    let error = match copy.idmapped(namespace.as_fd()) {
        Ok(copy) => return Ok(copy),
        Err(error) => error,
    };
    let why = format!(
        "{} cannot be mounted in a pod with a user namespace: its file system or this kernel does not \
         support idmapped mounts ({error})",
        path.display()
    );
    Err(Error::State(why))
}

/// Opens a path within an untrusted tree. Symlinks cannot escape `root`.
fn open_inside(root: &Path, part: &str) -> Result<OwnedFd> {
    let flags = OFlags::PATH | OFlags::CLOEXEC;
    let tree = rustix::fs::open(root, flags | OFlags::DIRECTORY, Mode::empty())
        .map_err(|error| Error::file("opening", root)(error.into()))?;
    let part = if part.is_empty() { "." } else { part };
    durable_file::resolve::openat2(
        &tree,
        part,
        flags,
        Mode::empty(),
        ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS,
    )
    .map_err(|error| Error::file("opening the image subpath", Path::new(part))(error.into()))
}

fn escape(path: &Path) -> String {
    path.to_string_lossy().replace('\\', "\\\\").replace(',', "\\,").replace(':', "\\:")
}

fn cstring(text: String) -> Result<std::ffi::CString> {
    std::ffi::CString::new(text).map_err(|_| Error::Invalid("a path contains a zero byte".into()))
}

/// Mounts a small tmpfs.
pub fn tmpfs(target: &Path, options: &str) -> Result<()> {
    let flags = MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOEXEC;
    rustix::mount::mount("tmpfs", target, "tmpfs", flags, Some(&*cstring(options.to_string())?))
        .map_err(|error| Error::file("mounting tmpfs at", target)(error.into()))
}

/// Mounts procfs for the current PID namespace.
pub fn procfs(target: &Path) -> Result<()> {
    fs::create_dir_all(target).map_err(Error::file("creating", target))?;
    let flags = MountFlags::NOSUID | MountFlags::NODEV | MountFlags::NOEXEC;
    rustix::mount::mount("proc", target, "proc", flags, None)
        .map_err(|error| Error::file("mounting /proc at", target)(error.into()))?;
    rustix::mount::mount_change(target, MountPropagationFlags::PRIVATE)
        .map_err(|error| Error::file("setting private propagation on", target)(error.into()))
}

/// Bind-mounts a file or directory onto `target`.
pub fn bind(source: &Path, target: &Path) -> Result<()> {
    rustix::mount::mount_bind(source, target)
        .map_err(|error| Error::file("bind mounting to", target)(error.into()))?;
    // On a host with shared mounts, this mount must not propagate to other mount namespaces.
    rustix::mount::mount_change(target, MountPropagationFlags::PRIVATE)
        .map_err(|error| Error::file("setting private propagation on", target)(error.into()))
}

/// Lazily unmounts `target`, so a busy mount is released by its last user. Succeeds if nothing is mounted.
pub fn unmount(target: &Path) -> Result<()> {
    match rustix::mount::unmount(target, UnmountFlags::DETACH | UnmountFlags::NOFOLLOW) {
        Ok(()) | Err(rustix::io::Errno::INVAL | rustix::io::Errno::NOENT) => Ok(()),
        Err(error) => Err(Error::file("unmounting", target)(error.into())),
    }
}

/// Unmounts everything at or below a directory, newest first.
pub fn unmount_below(directory: &Path) -> Result<()> {
    let mut points = mount_points_under(directory).map_err(Error::file("reading", "/proc/self/mountinfo"))?;
    while let Some(point) = points.pop() {
        unmount(&point)?;
    }
    Ok(())
}

/// Whether any file system is mounted with project quotas. This is not cached, because a disk can be mounted at
/// any time.
pub fn has_project_quotas() -> Result<bool> {
    let table = fs::read("/proc/self/mounts").map_err(Error::file("reading", "/proc/self/mounts"))?;
    Ok(table.split(|byte| matches!(byte, b' ' | b',')).any(|option| option == b"prjquota"))
}

/// Makes the mount that contains a canonical path shared, so that mounts propagate between namespaces. systemd
/// does this for all mounts, but other init systems may not.
pub fn share(path: &Path) -> Result<()> {
    // The mount table also lists hidden mounts, so ask the kernel: it rejects paths that are not mount points.
    let mut attempts =
        path.ancestors().map(|point| rustix::mount::mount_change(point, MountPropagationFlags::SHARED));
    let outcome = attempts.find(|outcome| *outcome != Err(rustix::io::Errno::INVAL)).unwrap_or(Ok(()));
    outcome.map_err(|error| Error::file("sharing the mounts of", path)(error.into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_nearest_visible_mount_is_shared() {
        if !rustix::process::geteuid().is_root() {
            test_support::skip("root");
            return;
        }
        let root = tempfile::tempdir().unwrap();
        let outer = root.path().canonicalize().unwrap().join("a b");
        let hidden = outer.join("hidden");
        fs::create_dir_all(&hidden).unwrap();
        bind(&hidden, &hidden).unwrap();
        bind(&outer, &outer).unwrap();
        let (shared, points) = (share(&hidden), mount_points_under(&outer).unwrap());
        let table = fs::read_to_string("/proc/self/mountinfo").unwrap();
        unmount(&outer).and(unmount(&hidden)).unwrap();
        shared.unwrap();
        assert!(points.contains(&hidden) && points.contains(&outer), "{points:?}");
        assert!(table.lines().any(|line| line.contains("/a\\040b ") && line.contains(" shared:")), "{table}");
    }

    #[test]
    fn links_of_an_image_stay_in_it() {
        let image = tempfile::tempdir().unwrap();
        fs::create_dir(image.path().join("etc")).unwrap();
        fs::write(image.path().join("etc/passwd"), "theirs").unwrap();
        for (link, target) in [("absolute", "/etc"), ("above", "../../../../etc")] {
            std::os::unix::fs::symlink(target, image.path().join(link)).unwrap();
            let found = open_inside(image.path(), &format!("{link}/passwd")).unwrap();
            assert_eq!(fs::read_to_string(fd_path(&found)).unwrap(), "theirs", "{link}");
        }
        assert!(open_inside(image.path(), "").is_ok());
        assert!(open_inside(image.path(), "none").is_err());
    }
}
