//! Privileged operations for volumes and cgroups: mounts, ownership and limits. Plain file operations are not
//! abstracted, because tests run them in a temporary directory.

use std::{
    io,
    os::fd::BorrowedFd,
    path::{Path, PathBuf},
};

use super::cgroup;

/// The mount options of a tmpfs.
#[derive(Clone, Copy, Debug, Default)]
pub struct Tmpfs {
    /// Maximum size in bytes. 0 selects the kernel's default, half of the memory.
    pub size_bytes: u64,
    /// Permissions of the root directory.
    pub mode: u32,
    /// Group of the root directory. Defaults to root.
    pub group: Option<u32>,
}

/// The privileged kernel operations that pods need.
pub trait Kernel: Send + Sync + 'static {
    /// Mounts a tmpfs.
    fn mount_tmpfs(&self, path: &Path, tmpfs: Tmpfs) -> io::Result<()>;
    /// Mounts a world-writable hugetlbfs with the given page size.
    fn mount_hugetlbfs(&self, path: &Path, page_bytes: u64) -> io::Result<()>;
    /// Mounts an NFS export given as `server:/path`.
    fn mount_nfs(&self, share: &str, options: &[String], path: &Path) -> io::Result<()>;
    /// Mounts a block device, or bind-mounts a directory. A blank device is formatted first if `may_format` is set.
    fn mount_disk(
        &self,
        device: &Path,
        fs_type: Option<&str>,
        options: &[String],
        may_format: bool,
        path: &Path,
    ) -> io::Result<()>;
    /// Bind-mounts an open file or directory at `path`. The mount is not recursive, because unmounting its
    /// submounts later would also unmount them at the source.
    fn bind(&self, open: BorrowedFd<'_>, path: &Path) -> io::Result<()>;
    /// Unmounts `path` with its submounts, whose copies elsewhere stay mounted. Falls back to a lazy unmount if
    /// it is busy, and to a forced one if it hangs.
    fn unmount(&self, path: &Path) -> io::Result<()>;
    /// Whether `path` is a mount point.
    fn is_mount_point(&self, path: &Path) -> io::Result<bool>;
    /// Recursively applies `fsGroup` ownership, with upstream's modes.
    fn own_by_group(&self, path: &Path, group: u32, read_only: bool) -> io::Result<()>;
    /// Sets a directory's quota. Returns false if a quota cannot be applied.
    fn limit(&self, directory: &Path, bytes: u64) -> io::Result<bool>;
    /// Mount points at or below a path, deepest first.
    fn mounts_below(&self, path: &Path) -> io::Result<Vec<PathBuf>>;
    /// Sets the limits of a cgroup, if it exists.
    fn limit_cgroup(&self, group: &str, limits: cgroup::Limits) -> io::Result<()>;
    /// Removes a cgroup and its descendants, and kills the processes that remain in them. Returns whether it
    /// killed any, in which case the call must be repeated once they have exited.
    fn remove_cgroup(&self, group: &str) -> bool;
}

/// A [`Kernel`] that records operations instead of performing them.
#[derive(Debug, Default)]
pub struct Fake {
    mounts: parking_lot::Mutex<std::collections::BTreeSet<PathBuf>>,
    /// Directory quotas, in bytes.
    pub limits: parking_lot::Mutex<std::collections::BTreeMap<PathBuf, u64>>,
    /// The last group that was applied to each directory.
    pub groups: parking_lot::Mutex<std::collections::BTreeMap<PathBuf, u32>>,
    /// The limits of cgroups.
    pub cgroups: parking_lot::Mutex<std::collections::BTreeMap<String, cgroup::Limits>>,
    /// Makes `limit_cgroup` fail.
    #[cfg(test)]
    pub refuses_limits: std::sync::atomic::AtomicBool,
    /// Makes `bind` send one message and then hang until the receiver is dropped.
    #[cfg(test)]
    pub hung_bind: std::sync::OnceLock<std::sync::mpsc::SyncSender<()>>,
}

impl Kernel for Fake {
    fn mount_tmpfs(&self, path: &Path, _tmpfs: Tmpfs) -> io::Result<()> {
        self.mounts.lock().insert(path.to_owned());
        Ok(())
    }

    fn mount_hugetlbfs(&self, path: &Path, _page_bytes: u64) -> io::Result<()> {
        self.mounts.lock().insert(path.to_owned());
        Ok(())
    }

    fn mount_nfs(&self, _share: &str, _options: &[String], path: &Path) -> io::Result<()> {
        self.mounts.lock().insert(path.to_owned());
        Ok(())
    }

    fn mount_disk(&self, _: &Path, _: Option<&str>, _: &[String], _: bool, path: &Path) -> io::Result<()> {
        self.mounts.lock().insert(path.to_owned());
        Ok(())
    }

    fn bind(&self, _open: BorrowedFd<'_>, path: &Path) -> io::Result<()> {
        #[cfg(test)]
        while self.hung_bind.get().is_some_and(|sender| sender.send(()).is_ok()) {}
        self.mounts.lock().insert(path.to_owned());
        Ok(())
    }

    fn unmount(&self, path: &Path) -> io::Result<()> {
        self.mounts.lock().retain(|point| !point.starts_with(path));
        Ok(())
    }

    fn is_mount_point(&self, path: &Path) -> io::Result<bool> {
        Ok(self.mounts.lock().contains(path))
    }

    fn own_by_group(&self, path: &Path, group: u32, _read_only: bool) -> io::Result<()> {
        self.groups.lock().insert(path.to_owned(), group);
        Ok(())
    }

    fn limit(&self, directory: &Path, bytes: u64) -> io::Result<bool> {
        self.limits.lock().insert(directory.to_owned(), bytes);
        Ok(true)
    }

    fn mounts_below(&self, path: &Path) -> io::Result<Vec<PathBuf>> {
        Ok(self.mounts.lock().iter().rev().filter(|point| point.starts_with(path)).cloned().collect())
    }

    fn limit_cgroup(&self, group: &str, limits: cgroup::Limits) -> io::Result<()> {
        #[cfg(test)]
        if self.refuses_limits.load(std::sync::atomic::Ordering::Relaxed) {
            return Err(io::ErrorKind::ResourceBusy.into());
        }
        self.cgroups.lock().insert(group.to_owned(), limits);
        Ok(())
    }

    fn remove_cgroup(&self, group: &str) -> bool {
        self.cgroups.lock().remove(group);
        false
    }
}
