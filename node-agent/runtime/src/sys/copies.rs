//! Copies of mounts with other properties than the mount has that they are made from: read-only, or with the owners of a user namespace.
//!
//! A copy is at no path until it is put somewhere. What is opened through it stays usable when the copy itself is gone.

use std::io;
use std::os::fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};

use nix::libc;
use rustix::mount::{MountPropagationFlags, MoveMountFlags, OpenTreeFlags};

use crate::error::{Error, Result};

/// What is to be changed of a mount: `struct mount_attr` of the kernel.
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
const OTHER_OWNERS: u64 = 0x10_0000;

/// A copy of a mount, or of the part of it below a path.
#[derive(Debug)]
pub struct Copy(OwnedFd);

impl Copy {
    /// Copies what is at a path, without what is mounted further down.
    pub fn of(path: &Path) -> Result<Self> {
        Self::with(path, OpenTreeFlags::empty())
    }

    /// Copies what is at a path, with everything that is mounted further down.
    pub fn of_all(path: &Path) -> Result<Self> {
        Self::with(path, OpenTreeFlags::AT_RECURSIVE)
    }

    fn with(path: &Path, flags: OpenTreeFlags) -> Result<Self> {
        let flags = flags | OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC;
        let tree = rustix::mount::open_tree(rustix::fs::CWD, path, flags);
        tree.map(Self).map_err(|error| Error::file("copying the mount of", path)(error.into()))
    }

    /// Nobody can write through it, whoever opens what is in it, and by whatever name.
    pub fn read_only(self) -> Result<Self> {
        let attributes = Attributes { set: READ_ONLY, ..Attributes::default() };
        change(self.0.as_fd(), &attributes, 0).map_err(Error::system("making a mount read-only"))?;
        Ok(self)
    }

    /// The same for everything that is mounted further down, too.
    pub fn all_read_only(self) -> Result<Self> {
        let attributes = Attributes { set: READ_ONLY, ..Attributes::default() };
        change(self.0.as_fd(), &attributes, libc::AT_RECURSIVE)
            .map_err(Error::system("making mounts read-only"))?;
        Ok(self)
    }

    /// Mounts spread between it and what it was copied from in this way; see [`propagate`].
    pub fn spreading(self, how: MountPropagationFlags) -> Result<Self> {
        propagate(self.0.as_fd(), how).map_err(Error::system("setting the propagation of a mount"))?;
        Ok(self)
    }

    /// Files belong to the user who has the same number in this user namespace as the owner has on disk. Not every file system can do this.
    pub fn owned_in(self, users: BorrowedFd<'_>) -> io::Result<Self> {
        let users = u64::try_from(users.as_raw_fd()).unwrap_or(u64::MAX);
        change(self.0.as_fd(), &Attributes { set: OTHER_OWNERS, users, ..Attributes::default() }, 0)?;
        Ok(self)
    }

    /// A path by which this process and its children can open it, as long as it is there.
    pub fn path(&self) -> PathBuf {
        super::files::fd_path(&self.0)
    }

    /// Puts it somewhere.
    pub fn put(&self, target: &Path) -> Result<()> {
        let flags = MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH;
        rustix::mount::move_mount(&self.0, "", rustix::fs::CWD, target, flags)
            .map_err(|error| Error::file("mounting at", target)(error.into()))
    }
}

/// Says for a mount and all below it whether mounts that others make there show, here and on the other side.
pub fn propagate(mount: BorrowedFd<'_>, how: MountPropagationFlags) -> io::Result<()> {
    let propagation = u64::from(how.bits());
    change(mount, &Attributes { propagation, ..Attributes::default() }, libc::AT_RECURSIVE)
}

#[expect(unsafe_code, reason = "no library has this call")]
fn change(mount: BorrowedFd<'_>, attributes: &Attributes, flags: i32) -> io::Result<()> {
    // SAFETY: the descriptor is open, and the kernel reads the empty path and the attributes, which are as long as is said.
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
        // As somebody in a container would get hold of it.
        let seen = std::fs::File::open(format!("/proc/{}/exe", running.id())).unwrap();
        running.kill().unwrap();
        running.wait().unwrap();
        let by_link = format!("/proc/self/fd/{}", seen.as_raw_fd());
        let error = std::fs::File::options().write(true).open(by_link).unwrap_err();
        assert_eq!(error.raw_os_error(), Some(libc::EROFS), "{error}");
        assert!(std::fs::File::options().write(true).open(&program).is_ok(), "its owner still can");
    }
}
