//! Detached clones of mounts, with changed attributes such as read-only or an ID mapping.
//!
//! A clone has no mount point until it is attached. Files opened through it remain usable after it is
//! dropped.

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};

use nix::libc;
use rustix::mount::{MountPropagationFlags, MoveMountFlags, OpenTreeFlags};

use crate::error::{Error, Result};

/// The kernel's `struct mount_attr`, which describes changes to a mount.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default)]
struct Attributes {
    set: u64,
    clear: u64,
    propagation: u64,
    users: u64,
}

/// `MOUNT_ATTR_RDONLY`
const READ_ONLY: u64 = 0x1;
/// `MOUNT_ATTR_IDMAP`
const IDMAP: u64 = 0x10_0000;

/// A detached clone of a mount or of a subtree within it.
#[derive(Debug)]
pub struct Copy(OwnedFd);

impl Copy {
    /// Clones the mount at `path`, without submounts.
    pub fn of(path: &Path) -> Result<Self> {
        Self::with(path, OpenTreeFlags::empty())
    }

    /// Clones the mount at `path`, including submounts.
    pub fn of_all(path: &Path) -> Result<Self> {
        Self::with(path, OpenTreeFlags::AT_RECURSIVE)
    }

    fn with(path: &Path, flags: OpenTreeFlags) -> Result<Self> {
        let flags = flags | OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
        let tree = rustix::mount::open_tree(rustix::fs::CWD, path, flags);
        tree.map(Self).map_err(|error| Error::file("cloning the mount at", path)(error.into()))
    }

    /// Makes the clone read-only, even for files that are later reopened through another path.
    pub fn read_only(self) -> Result<Self> {
        let attributes = Attributes { set: READ_ONLY, ..Attributes::default() };
        change(self.0.as_fd(), &attributes, 0).map_err(Error::system("making a mount read-only"))?;
        Ok(self)
    }

    /// Makes the clone and all its submounts read-only.
    pub fn all_read_only(self) -> Result<Self> {
        let attributes = Attributes { set: READ_ONLY, ..Attributes::default() };
        change(self.0.as_fd(), &attributes, libc::AT_RECURSIVE)
            .map_err(Error::system("making mounts read-only"))?;
        Ok(self)
    }

    /// Sets the propagation between the clone and its source.
    pub fn with_propagation(self, how: MountPropagationFlags) -> Result<Self> {
        propagate(self.0.as_fd(), how).map_err(Error::system("setting the propagation of a mount"))?;
        Ok(self)
    }

    /// Applies a user namespace's ID mapping, so that on-disk IDs appear unchanged inside that namespace. Not
    /// all file systems support idmapped mounts.
    pub fn idmapped(self, users: BorrowedFd<'_>) -> io::Result<Self> {
        let users = u64::try_from(users.as_raw_fd()).unwrap_or(u64::MAX);
        change(self.0.as_fd(), &Attributes { set: IDMAP, users, ..Attributes::default() }, 0)?;
        Ok(self)
    }

    /// Returns a path through which this process and its children can open the clone while it exists.
    pub fn path(&self) -> PathBuf {
        super::files::fd_path(&self.0)
    }

    /// Attaches the clone at `target`.
    pub fn put(&self, target: &Path) -> Result<()> {
        let flags = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH;
        rustix::mount::move_mount(&self.0, "", rustix::fs::CWD, target, flags)
            .map_err(|error| Error::file("mounting at", target)(error.into()))
    }
}

/// Recursively sets a mount's propagation type.
fn propagate(mount: BorrowedFd<'_>, how: MountPropagationFlags) -> io::Result<()> {
    let propagation = u64::from(how.bits());
    change(mount, &Attributes { propagation, ..Attributes::default() }, libc::AT_RECURSIVE)
}

#[expect(unsafe_code, reason = "no safe wrapper exists for this call")]
fn change(mount: BorrowedFd<'_>, attributes: &Attributes, flags: i32) -> io::Result<()> {
    // SAFETY: the descriptor is open, the path is a valid C string, and the size matches `attributes`.
    let outcome = unsafe {
        libc::syscall(
            libc::SYS_mount_setattr,
            mount.as_raw_fd(),
            c"".as_ptr(),
            libc::AT_EMPTY_PATH | flags,
            std::ptr::from_ref(attributes),
            size_of::<Attributes>(),
        )
    };
    nix::errno::Errno::result(outcome).map(|_| ()).map_err(io::Error::from)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_program_in_a_read_only_copy_cannot_be_overwritten() {
        if !rustix::process::geteuid().is_root() {
            test_support::skip("root");
            return;
        }
        let directory = tempfile::tempdir().unwrap();
        let program = directory.path().join("program");
        std::fs::copy("/bin/sleep", &program).unwrap();
        let copy = Copy::of(&program).unwrap().read_only().unwrap();
        let mut running = std::process::Command::new(copy.path()).arg("60").spawn().unwrap();
        drop(copy);
        // Open the binary the way a process in a container could.
        let seen = std::fs::File::open(format!("/proc/{}/exe", running.id())).unwrap();
        running.kill().unwrap();
        running.wait().unwrap();
        let by_link = format!("/proc/self/fd/{}", seen.as_raw_fd());
        let error = std::fs::File::options().write(true).open(by_link).unwrap_err();
        assert_eq!(error.raw_os_error(), Some(libc::EROFS), "{error}");
        assert!(std::fs::File::options().write(true).open(&program).is_ok(), "its owner still can");
    }
}
