//! Mounts, ownership and limits through Linux system calls.

use std::{
    io,
    os::fd::{AsRawFd, BorrowedFd},
    path::{Path, PathBuf},
    time::Duration,
};

use rustix::{
    fs::{AtFlags, CWD, StatxAttributes, StatxFlags, statx},
    io::Errno,
    mount::{MountFlags, MountPropagationFlags, UnmountFlags, mount_change},
};

use crate::{
    limits,
    sys::{Kernel, cgroup, kernel::Tmpfs},
};

/// The [`Kernel`] implementation that makes real system calls.
#[derive(Debug, Default)]
pub struct Linux;

impl Kernel for Linux {
    fn mount_tmpfs(&self, path: &Path, tmpfs: Tmpfs) -> io::Result<()> {
        let mount = |more: &str| -> io::Result<()> {
            let options = std::ffi::CString::new(tmpfs.options() + more).map_err(io::Error::other)?;
            let flags = MountFlags::NOSUID | MountFlags::NODEV;
            Ok(rustix::mount::mount("tmpfs", path, "tmpfs", flags, Some(&*options))?)
        };
        // Swapping would write Secrets to disk. The option needs Linux 6.4 and the initial user namespace.
        match mount(",noswap") {
            Err(error) if error.kind() == io::ErrorKind::InvalidInput => mount(""),
            outcome => outcome,
        }
    }

    fn mount_hugetlbfs(&self, path: &Path, page_bytes: u64) -> io::Result<()> {
        let options =
            std::ffi::CString::new(format!("pagesize={page_bytes},mode=777")).map_err(io::Error::other)?;
        let flags = MountFlags::NOSUID | MountFlags::NODEV;
        Ok(rustix::mount::mount("nodev", path, "hugetlbfs", flags, Some(&*options))?)
    }

    fn mount_nfs(&self, share: &str, options: &[String], path: &Path) -> io::Result<()> {
        super::nfs::mount(share, options, path)
    }

    fn mount_disk(
        &self,
        device: &Path,
        fs_type: Option<&str>,
        options: &[String],
        may_format: bool,
        path: &Path,
    ) -> io::Result<()> {
        super::disk::mount(device, fs_type, options, may_format, path)
    }

    fn bind(&self, open: BorrowedFd<'_>, path: &Path) -> io::Result<()> {
        let source = format!("/proc/self/fd/{}", open.as_raw_fd());
        Ok(rustix::mount::mount_bind(source, path)?)
    }

    fn unmount(&self, path: &Path) -> io::Result<()> {
        let own = path.to_owned();
        let gentle = move || match rustix::mount::unmount(&own, UnmountFlags::NOFOLLOW) {
            Err(Errno::BUSY) => {
                // A bind mount receives the mounts below its source, and would pass their removal back to it.
                mount_change(&own, MountPropagationFlags::PRIVATE | MountPropagationFlags::REC)?;
                rustix::mount::unmount(&own, UnmountFlags::NOFOLLOW | UnmountFlags::DETACH)
            }
            done => done,
        };
        if let Some(done) = within(limits::UNMOUNT_TIMEOUT, gentle)? {
            return Ok(done?);
        }
        match rustix::mount::unmount(
            path,
            UnmountFlags::NOFOLLOW | UnmountFlags::DETACH | UnmountFlags::FORCE,
        ) {
            // The first call has detached the mount, and only waits for its writes.
            Err(Errno::INVAL | Errno::NOENT) => Ok(()),
            done => Ok(done?),
        }
    }

    fn is_mount_point(&self, path: &Path) -> io::Result<bool> {
        // Ask `statx` whether the path is a mount point. Comparing its device number with its parent's would
        // miss bind mounts from the same filesystem. Cached attributes suffice, and a file server may hang.
        match statx(CWD, path, AtFlags::SYMLINK_NOFOLLOW | AtFlags::STATX_DONT_SYNC, StatxFlags::empty()) {
            Ok(found) if found.stx_attributes_mask.contains(StatxAttributes::MOUNT_ROOT) => {
                Ok(found.stx_attributes.contains(StatxAttributes::MOUNT_ROOT))
            }
            // Fall back to the mount table before Linux 5.8.
            Ok(_) | Err(Errno::NOSYS) => Ok(self.mounts_below(path)?.iter().any(|point| point == path)),
            Err(Errno::NOENT) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    fn own_by_group(&self, path: &Path, group: u32, read_only: bool) -> io::Result<()> {
        super::tree::own_by_group(path, group, read_only)
    }

    fn limit(&self, directory: &Path, bytes: u64) -> io::Result<bool> {
        super::quota::limit(directory, bytes)
    }

    fn mounts_below(&self, path: &Path) -> io::Result<Vec<PathBuf>> {
        // The mount table contains canonical paths.
        let path = &path.canonicalize().unwrap_or_else(|_| path.to_owned());
        let mut found = durable_file::mounts::mount_points_under(path)?;
        found.sort_by_key(|point| std::cmp::Reverse(point.components().count()));
        Ok(found)
    }

    fn limit_cgroup(&self, group: &str, limits: cgroup::Limits) -> io::Result<()> {
        cgroup::limit(Path::new(cgroup::MOUNT), group, &limits)
    }

    fn remove_cgroup(&self, group: &str) -> bool {
        cgroup::remove(Path::new(cgroup::MOUNT), group)
    }
}

/// Runs a system call that may hang on an unreachable file server. After the timeout, returns `None` and leaves
/// the call running.
fn within<T: Send + 'static>(
    timeout: Duration,
    call: impl FnOnce() -> T + Send + 'static,
) -> io::Result<Option<T>> {
    let (sender, receiver) = std::sync::mpsc::sync_channel(1);
    std::thread::Builder::new().name("unmount".into()).spawn(move || sender.send(call()).is_ok())?;
    Ok(receiver.recv_timeout(timeout).ok())
}

impl Tmpfs {
    /// Formats the options for `mount`.
    fn options(self) -> String {
        let mut options = format!("mode={:o}", self.mode);
        if self.size_bytes > 0 {
            options.push_str(&format!(",size={}", self.size_bytes));
        }
        if let Some(group) = self.group {
            options.push_str(&format!(",gid={group}"));
        }
        options
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_tmpfs_is_ready_when_it_is_mounted() {
        let tmpfs = Tmpfs { size_bytes: 4096, mode: 0o2777, group: Some(7) };
        assert_eq!(tmpfs.options(), "mode=2777,size=4096,gid=7");
    }

    #[test]
    fn a_tmpfs_is_not_swapped() {
        let dir = tempfile::tempdir().unwrap();
        let at = dir.path().canonicalize().unwrap();
        if rustix::mount::mount("tmpfs", &at, "tmpfs", MountFlags::empty(), Some(c"noswap")).is_err() {
            return test_support::skip("root and Linux 6.4");
        }
        Linux.unmount(&at).unwrap();
        Linux.mount_tmpfs(&at, Tmpfs::default()).unwrap();
        let table = std::fs::read_to_string("/proc/self/mountinfo").unwrap();
        Linux.unmount(&at).unwrap();
        assert!(table.lines().any(|line| line.contains(at.to_str().unwrap()) && line.contains("noswap")));
    }

    #[test]
    fn a_hung_call_is_abandoned() {
        let (_release, hang) = std::sync::mpsc::sync_channel::<()>(0);
        assert_eq!(within(Duration::from_millis(1), move || hang.recv().is_ok()).unwrap(), None);
    }
}
