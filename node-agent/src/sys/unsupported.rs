//! Volume directories need Linux's confined path lookups, so these operations fail on other systems. Only
//! simulated nodes run there, and by default they have no files.

pub(crate) mod lookup {
    use std::{os::fd::OwnedFd, path::Path};

    use rustix::{
        fs::OFlags,
        io::{Errno, Result},
    };

    pub(crate) fn directory(_: &Path) -> Result<OwnedFd> {
        Err(Errno::NOSYS)
    }

    pub(crate) fn beneath(_: &OwnedFd, _: &Path, _: OFlags) -> Result<OwnedFd> {
        Err(Errno::NOSYS)
    }

    pub(crate) fn in_root(_: &OwnedFd, _: &str) -> Result<OwnedFd> {
        Err(Errno::NOSYS)
    }
}

pub(crate) mod tree {
    use std::{io, os::fd::BorrowedFd, path::Path};

    pub(crate) fn create(_: BorrowedFd<'_>, _: &Path, _: impl Into<u32>) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    pub(crate) fn remove(_: &Path) -> io::Result<()> {
        Err(io::ErrorKind::Unsupported.into())
    }

    /// Nothing uses space, because [`create`] fails.
    pub(crate) fn measure(_: &Path) -> (u64, u64) {
        (0, 0)
    }
}
