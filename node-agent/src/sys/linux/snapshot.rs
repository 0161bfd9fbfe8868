//! File operations for volume backups. Like those in [`tree`], they never follow a link out of the directory.

use std::{
    ffi::CStr,
    fs::{self, File},
    io,
    os::{
        fd::{AsFd as _, AsRawFd as _, BorrowedFd, OwnedFd},
        unix::fs::FileExt as _,
    },
    path::Path,
};

use durable_file::resolve::openat2;
use jiff::Timestamp;
use rustix::{
    fs::{
        AtFlags, FallocateFlags, FileType, IFlags, Mode, OFlags, ResolveFlags, Statx, StatxFlags,
        StatxTimestamp, Timespec, Timestamps, UTIME_NOW, UTIME_OMIT, fallocate, ioctl_ficlone,
        ioctl_getflags, openat, statx, syncfs, unlinkat, utimensat,
    },
    io::Errno,
};
use sha2::{Digest as _, Sha256};

use super::tree;
use crate::sys::volume_names::CLONE;
pub(crate) use crate::sys::volume_names::clone_path;

/// The minimum run of zero bytes that is converted to a sparse file hole.
const HOLE_BYTES: usize = 64 * 1024;

/// Syncs the filesystem that contains `path`. Unlike `fsync`, this does not consume write errors that the
/// application writing a file needs to see.
pub(crate) fn sync(path: &Path) -> io::Result<()> {
    Ok(syncfs(File::open(path)?)?)
}

/// Removes the clones of all entries of a directory.
pub(crate) fn remove_clones(parent: &Path) -> io::Result<()> {
    let entries = fs::read_dir(parent).into_iter().flatten().flatten();
    let mut clones = entries.filter(|entry| entry.file_name().to_string_lossy().starts_with(CLONE));
    clones.try_for_each(|entry| tree::remove(&entry.path()))
}

/// Whether all files in a directory can be copied to its [`clone_path`] with reflinks.
pub(crate) fn has_reflinks(path: &Path) -> bool {
    let attempt = || -> io::Result<()> {
        let parent = parent_on_same_mount(path)?;
        let create = || openat(&parent, c".", OFlags::TMPFILE | OFlags::RDWR | OFlags::CLOEXEC, Mode::RWXU);
        ioctl_ficlone(create()?, create()?)?;
        // Btrfs clones a file only if the copy, which inherits this flag, has the same copy-on-write setting.
        let inherited = ioctl_getflags(&parent).unwrap_or(IFlags::empty());
        visit(path, |at, name, _| match file_flags(at, name) {
            Some(flags) if (flags ^ inherited).contains(IFlags::NOCOW) => Err(Errno::INVAL.into()),
            _ => Ok(()),
        })
    };
    attempt().is_ok()
}

/// Returns the flags of a regular file. Never opens a device, even if one replaces the file.
fn file_flags(at: BorrowedFd<'_>, name: &CStr) -> Option<IFlags> {
    let handle = File::from(tree::open_entry(at, name, OFlags::PATH).ok()?);
    handle.metadata().ok().filter(fs::Metadata::is_file)?;
    let path = format!("/proc/self/fd/{}", handle.as_raw_fd());
    ioctl_getflags(openat(at, path, OFlags::NONBLOCK | OFlags::CLOEXEC, Mode::empty()).ok()?).ok()
}

/// The size of a directory, in bytes.
#[derive(Clone, Copy, Default)]
pub(crate) struct Usage {
    /// The lengths of all files, including holes and once for each hard link.
    pub(crate) apparent: u64,
    /// Space allocated to all files.
    pub(crate) allocated: u64,
    /// Space allocated to the recently modified files.
    pub(crate) modified: u64,
}

/// Measures a directory, counting files modified between `since` and now as recent.
pub(crate) fn usage(path: &Path, since: Timestamp) -> io::Result<Usage> {
    let mut usage = Usage::default();
    visit(path, |_, _, found| {
        let links = if is_file(found) { found.stx_nlink.max(1) } else { 1 };
        let allocated = found.stx_blocks * 512 / u64::from(links);
        usage.apparent = usage.apparent.saturating_add(found.stx_size);
        usage.allocated += allocated;
        if (since..=Timestamp::now()).contains(&time(found.stx_mtime)) {
            usage.modified += allocated;
        }
        Ok(())
    })?;
    Ok(usage)
}

/// Whether a directory is on another mount than its [`clone_path`].
pub(crate) fn is_mount_point(path: &Path) -> bool {
    parent_on_same_mount(path).is_err()
}

fn parent_on_same_mount(path: &Path) -> io::Result<File> {
    let parent = File::open(path.parent().unwrap_or(path))?;
    let same_mount = ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_XDEV;
    openat2(&parent, path.file_name().unwrap_or_default(), OFlags::CLOEXEC, Mode::empty(), same_mount)?;
    Ok(parent)
}

/// Bumps the ctime of files modified at or after `since` by setting their atime.
pub(crate) fn touch_modified(path: &Path, since: Timestamp) -> io::Result<()> {
    let special = |tv_nsec| Timespec { tv_sec: 0, tv_nsec };
    let times = Timestamps { last_access: special(UTIME_NOW), last_modification: special(UTIME_OMIT) };
    visit(path, |at, name, found| {
        if is_file(found) && time(found.stx_mtime) >= since {
            match utimensat(at, name, &times, AtFlags::SYMLINK_NOFOLLOW) {
                // Skipping an immutable or append-only file is safe, because it cannot be overwritten.
                Err(Errno::NOENT | Errno::PERM) => {}
                outcome => outcome?,
            }
        }
        Ok(())
    })
}

/// Sets the modification time of a file below `root` to now, if it exists.
pub(crate) fn mark_modified(root: &Path, file: &str) -> io::Result<()> {
    let inside = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS;
    match openat2(File::open(root)?, file, OFlags::NONBLOCK | OFlags::CLOEXEC, Mode::empty(), inside) {
        Err(Errno::NOENT) => Ok(()),
        opened => File::from(opened?).set_modified(Timestamp::now().into()),
    }
}

/// Whether `test(mtime, ctime)` is true for the directory or any entry under it.
pub(crate) fn any(path: &Path, test: impl Fn(Timestamp, Timestamp) -> bool) -> io::Result<bool> {
    let mut is_found = false;
    visit(path, |_, _, found| {
        is_found |= test(time(found.stx_mtime), time(found.stx_ctime));
        Ok(())
    })?;
    Ok(is_found)
}

/// Hashes the names, permissions, sizes and modification times below a directory. Renaming the directory, or
/// copying it with `cp -a`, does not change the result.
pub(crate) fn fingerprint(path: &Path) -> io::Result<u64> {
    let mut sum = 0_u64;
    visit(path, |_, name, found| {
        if name != c"." {
            let Statx { stx_mode, stx_uid, stx_gid, stx_mtime, .. } = *found;
            let (size, modified) = (if is_file(found) { found.stx_size } else { 0 }, time(stx_mtime));
            let metadata = format!("{stx_mode} {stx_uid} {stx_gid} {size} {} ", modified.as_nanosecond());
            let digest = Sha256::new_with_prefix(metadata).chain_update(name.to_bytes()).finalize();
            // A sum does not depend on the order of the entries.
            sum = sum.wrapping_add(digest.iter().fold(0, |hash, byte| hash << 8 | u64::from(*byte)));
        }
        Ok(())
    })?;
    Ok(sum)
}

/// Removes all but one hard link of each file.
pub(crate) fn remove_hard_links(path: &Path) -> io::Result<()> {
    visit(path, |at, name, found| {
        if is_file(found) && found.stx_nlink > 1 {
            unlinkat(at, name, AtFlags::empty())?;
        }
        Ok(())
    })
}

/// Removes a directory's contents but keeps the directory, preserving its quota project.
pub(crate) fn clear(path: &Path) -> io::Result<()> {
    fs::read_dir(path)?.try_for_each(|entry| tree::remove(&entry?.path()))
}

/// Makes files sparse by deallocating runs of zeros. The directory must not be in use.
pub(crate) fn punch_holes(path: &Path) -> io::Result<()> {
    let (zeros, mut block) = (vec![0_u8; HOLE_BYTES], vec![0_u8; HOLE_BYTES]);
    let length = HOLE_BYTES as u64;
    visit(path, |at, name, found| {
        // Skip executables, because writing to them would clear their file capabilities.
        if !is_file(found) || found.stx_size < length || found.stx_mode & 0o111 != 0 {
            return Ok(());
        }
        let file = File::from(tree::open_entry(at, name, OFlags::RDWR)?);
        let modified = file.metadata()?.modified()?;
        for offset in (0..found.stx_size / length).map(|index| index * length) {
            file.read_exact_at(&mut block, offset)?;
            if block == zeros {
                match fallocate(&file, FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE, offset, length)
                {
                    Err(Errno::OPNOTSUPP) => break,
                    outcome => outcome?,
                }
            }
        }
        file.set_modified(modified)
    })
}

fn visit(
    path: &Path,
    mut each: impl FnMut(BorrowedFd<'_>, &CStr, &Statx) -> io::Result<()>,
) -> io::Result<()> {
    let top = OwnedFd::from(File::open(path)?);
    let mut inspect = |at: BorrowedFd<'_>, name: &CStr| match statx(
        at,
        name,
        AtFlags::SYMLINK_NOFOLLOW,
        StatxFlags::BASIC_STATS,
    ) {
        Ok(found) => each(at, name, &found),
        Err(Errno::NOENT) => Ok(()),
        Err(error) => Err(error.into()),
    };
    inspect(top.as_fd(), c".")?;
    tree::walk(&top, inspect)
}

fn is_file(found: &Statx) -> bool {
    FileType::from_raw_mode(found.stx_mode.into()) == FileType::RegularFile
}

fn time(stamp: StatxTimestamp) -> Timestamp {
    Timestamp::new(stamp.tv_sec, stamp.tv_nsec.cast_signed()).unwrap_or(Timestamp::MAX)
}
