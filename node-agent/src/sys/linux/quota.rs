//! Directory size limits through project quotas (ext4 and XFS, mounted with `prjquota`).
//!
//! Each directory gets its own quota project ID, which new files inherit. Applications see the limit as the
//! filesystem size. Processes with `CAP_SYS_RESOURCE` can exceed it, but containers lack that capability by
//! default.

use std::{
    collections::BTreeSet,
    fs, io,
    os::fd::{AsRawFd, OwnedFd},
    path::Path,
};

use nix::{
    errno::Errno,
    libc::{self, dqblk},
};
use rustix::fs::{CWD, Mode, OFlags, openat};

use crate::sys::volume_names::TRASH;

/// The range of quota project IDs to allocate from. Avoids the IDs that the kubelet (from 2^20) and
/// administrators (from 1) use.
const PROJECTS: std::ops::Range<u32> = 0x4b00_0000..0x4c00_0000;
/// `FS_XFLAG_PROJINHERIT`: new files inherit the directory's project.
const INHERITS: u32 = 0x200;
const SET_QUOTA: u32 = 0x0080_0008;
const OF_PROJECT: u32 = 2;
/// The unit of quota limits.
const BLOCK_BYTES: u64 = 1024;
/// `QIF_BLIMITS`: set only the block limits.
const LIMIT_OF_BLOCKS: u32 = 1;

/// The kernel's `struct fsxattr`.
#[repr(C)]
#[derive(Clone, Copy, Debug, Default)]
pub struct Attributes {
    flags: u32,
    extent_size: u32,
    extents: u32,
    project: u32,
    copy_extent_size: u32,
    unused: [u8; 8],
}

mod calls {
    use super::Attributes;

    nix::ioctl_read!(get_attributes, b'X', 31, Attributes);
    nix::ioctl_write_ptr!(set_attributes, b'X', 32, Attributes);
}

/// Limits a directory to `bytes`. Returns false if the filesystem has no project quotas, or if the directory
/// has files but no project yet.
pub fn limit(directory: &Path, bytes: u64) -> io::Result<bool> {
    let open = |path: &Path| openat(CWD, path, OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty());
    let opened = open(directory)?;
    let Some(mut attributes) = attributes(&opened)? else { return Ok(false) };
    if attributes.flags & INHERITS == 0 || attributes.project == 0 {
        if fs::read_dir(directory)?.next().is_some() {
            return Ok(false);
        }
        let mut taken = BTreeSet::new();
        let trashed = fs::read_dir(directory.with_file_name(TRASH)).into_iter().flatten();
        for sibling in directory.parent().map(fs::read_dir).transpose()?.into_iter().flatten().chain(trashed)
        {
            if let Ok(sibling) = open(&sibling?.path()) {
                taken.extend(self::attributes(&sibling)?.map(|attributes| attributes.project));
            }
        }
        let mut free = PROJECTS.filter(|project| !taken.contains(project));
        attributes.project = free.next().ok_or_else(|| io::Error::other("no free quota project ID"))?;
        attributes.flags |= INHERITS;
        // Set the limit before assigning the project, so that the project is never unlimited.
        return Ok(set_limit(&opened, attributes.project, bytes)? && assign(&opened, attributes)?);
    }
    set_limit(&opened, attributes.project, bytes)
}

/// Reads a directory's `fsxattr`. Returns `None` if the filesystem does not support projects.
fn attributes(directory: &OwnedFd) -> io::Result<Option<Attributes>> {
    let mut attributes = Attributes::default();
    #[expect(unsafe_code, reason = "the pointer is valid for writes of the size that the ioctl declares")]
    let found = unsafe { calls::get_attributes(directory.as_raw_fd(), &raw mut attributes) };
    supported(found).map(|is_known| is_known.then_some(attributes))
}

fn assign(directory: &OwnedFd, attributes: Attributes) -> io::Result<bool> {
    #[expect(unsafe_code, reason = "the pointer is valid for reads of the size that the ioctl declares")]
    let assigned = unsafe { calls::set_attributes(directory.as_raw_fd(), &raw const attributes) };
    supported(assigned)
}

fn set_limit(directory: &OwnedFd, project: u32, bytes: u64) -> io::Result<bool> {
    let limit = dqblk {
        dqb_bhardlimit: bytes.div_ceil(BLOCK_BYTES),
        dqb_bsoftlimit: 0,
        dqb_curspace: 0,
        dqb_ihardlimit: 0,
        dqb_isoftlimit: 0,
        dqb_curinodes: 0,
        dqb_btime: 0,
        dqb_itime: 0,
        dqb_valid: LIMIT_OF_BLOCKS,
    };
    let command = SET_QUOTA << 8 | OF_PROJECT;
    #[expect(unsafe_code, reason = "no library wraps this call; the kernel only reads the pointee")]
    let set = unsafe {
        libc::syscall(libc::SYS_quotactl_fd, directory.as_raw_fd(), command, project, &raw const limit)
    };
    supported(Errno::result(set))
}

/// Converts the result of a quota system call. Returns false instead of an error if quotas are unsupported or
/// not enabled.
fn supported<T>(outcome: nix::Result<T>) -> io::Result<bool> {
    match outcome {
        Ok(_) => Ok(true),
        Err(Errno::ENOTTY | Errno::EOPNOTSUPP | Errno::ENOSYS | Errno::ESRCH | Errno::EINVAL) => Ok(false),
        Err(error) => Err(error.into()),
    }
}

#[cfg(test)]
mod tests {
    use rustix::thread::CapabilitySet;

    use super::*;

    #[test]
    fn directory_quotas_are_enforced() {
        // This variable names a directory on a filesystem with project quotas, if the machine has one.
        let place = std::env::var_os("KONTIKI_TEST_QUOTA_DIR");
        let dir = match &place {
            Some(place) => tempfile::tempdir_in(place).unwrap(),
            None => tempfile::tempdir().unwrap(),
        };
        let [one, two] = ["one", "two"].map(|name| dir.path().join(name));
        for path in [&one, &two] {
            fs::create_dir(path).unwrap();
            if !limit(path, 1 << 20).unwrap() {
                assert!(place.is_none(), "there are no quotas");
                test_support::skip("project quotas");
                return;
            }
        }
        // Drop `CAP_SYS_RESOURCE`, as in a container.
        let mut mine = rustix::thread::capabilities(None).unwrap();
        mine.effective.remove(CapabilitySet::SYS_RESOURCE);
        rustix::thread::set_capabilities(None, mine).unwrap();
        let write = |path: &Path, kib: usize| fs::write(path.join("data"), vec![7; kib << 10]);
        write(&one, 512).unwrap();
        let full = write(&one, 2_000).unwrap_err();
        assert!(matches!(full.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded), "{full}");
        write(&two, 900).unwrap();
        fs::create_dir(one.join("sub")).unwrap();
        assert!(write(&one.join("sub"), 2_000).is_err());
        fs::remove_dir_all(one.join("sub")).unwrap();
        assert!(limit(&one, 4 << 20).unwrap());
        write(&one, 2_000).unwrap();
    }
}
