//! Resolves paths in directories that containers may modify concurrently.

use std::{os::fd::OwnedFd, path::Path};

use durable_file::resolve::openat2;
use rustix::{
    fs::{Mode, OFlags, ResolveFlags},
    io::Result,
};

/// With `O_PATH`, opening a FIFO does not block and opening a device has no side effects.
const HANDLE: OFlags = OFlags::PATH.union(OFlags::CLOEXEC);

/// Opens a trusted directory as the root of other lookups.
pub(crate) fn directory(path: &Path) -> Result<OwnedFd> {
    rustix::fs::open(path, HANDLE | OFlags::DIRECTORY, Mode::empty())
}

/// Resolves `path`, and fails with `EXDEV` if it leaves `root`.
pub(crate) fn beneath(root: &OwnedFd, path: &Path, flags: OFlags) -> Result<OwnedFd> {
    openat2(root, path, HANDLE | flags, Mode::empty(), ResolveFlags::BENEATH | ResolveFlags::NO_MAGICLINKS)
}

/// Resolves `path` as if `root` were `/`, without crossing mounts.
pub(crate) fn in_root(root: &OwnedFd, path: &str) -> Result<OwnedFd> {
    let inside = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS | ResolveFlags::NO_XDEV;
    openat2(root, path, HANDLE, Mode::empty(), inside)
}
