//! Operations on directory trees that containers may modify concurrently.
//!
//! All access is relative to open directory descriptors. Symlinks are never followed, even if swapped in
//! concurrently, and mount points are never crossed. Stack and descriptor usage are constant, because a
//! container can nest directories arbitrarily deep.

use std::{
    collections::BTreeSet,
    ffi::{CStr, CString},
    io,
    os::{
        fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd},
        unix::ffi::OsStrExt,
    },
    path::Path,
};

use durable_file::resolve::openat2;
use rustix::{
    fs::{
        AtFlags, CWD, Dir, FileType, Gid, Mode, OFlags, ResolveFlags, Stat, chmod, chownat, fstat, mkdirat,
        openat, renameat, statat, unlinkat,
    },
    io::Errno,
    process::umask,
    thread::{UnshareFlags, unshare_unsafe},
};
use tracing::warn;

const DIRECTORY: OFlags = OFlags::DIRECTORY.union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);

/// Opens a directory entry without following symlinks or crossing mounts.
pub(super) fn open_entry(at: BorrowedFd<'_>, name: &CStr, flags: OFlags) -> rustix::io::Result<OwnedFd> {
    let here = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_XDEV;
    openat2(at, name, flags | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty(), here)
}

/// Lists a directory's entries as (name, whether the entry may be a directory).
fn entries(directory: BorrowedFd<'_>) -> io::Result<Vec<(CString, bool)>> {
    let mut found = Vec::new();
    for entry in Dir::read_from(directory)? {
        let entry = entry?;
        let name = entry.file_name();
        if !matches!(name.to_bytes(), b"." | b"..") {
            let may_be = matches!(entry.file_type(), FileType::Directory | FileType::Unknown);
            found.push((name.to_owned(), may_be));
        }
    }
    Ok(found)
}

/// Calls `visit` for every entry below a directory, parents first. Skips entries that are removed
/// concurrently.
pub(super) fn walk(
    top: &OwnedFd,
    mut visit: impl FnMut(BorrowedFd<'_>, &CStr) -> io::Result<()>,
) -> io::Result<()> {
    let identity = |directory: &OwnedFd| fstat(directory).map(|found| (found.st_dev, found.st_ino));
    let mut scan = |directory: &OwnedFd| -> io::Result<Vec<CString>> {
        let mut directories = Vec::new();
        for (name, may_be_directory) in entries(directory.as_fd())? {
            visit(directory.as_fd(), &name)?;
            if may_be_directory {
                directories.push(name);
            }
        }
        Ok(directories)
    };
    let mut above = Vec::new();
    let mut here = top.try_clone()?;
    let mut left = scan(&here)?;
    loop {
        if let Some(name) = left.pop() {
            match open_entry(here.as_fd(), &name, OFlags::DIRECTORY) {
                // The entry was removed or replaced, or is a mount point.
                Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP | Errno::XDEV) => {}
                Err(error) => return Err(error.into()),
                Ok(next) => {
                    above.push((identity(&here)?, left));
                    here = next;
                    left = scan(&here)?;
                }
            }
        } else if let Some((parent, names)) = above.pop() {
            here = openat(&here, c"..", DIRECTORY | OFlags::PATH, Mode::empty())?;
            if identity(&here)? != parent {
                return Err(io::Error::other("a directory was moved during traversal"));
            }
            left = names;
        } else {
            return Ok(());
        }
    }
}

/// Recursively applies `fsGroup` ownership, and sets the same permission bits as the kubelet. The root
/// directory is changed last, so its ownership shows whether the whole tree is done.
pub fn own_by_group(path: &Path, group: u32, read_only: bool) -> io::Result<()> {
    let top = openat(CWD, path, OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?;
    let mut refused = None;
    walk(&top, |at, name| {
        match open_entry(at, name, OFlags::PATH) {
            Err(Errno::NOENT | Errno::XDEV) => {}
            Err(error) => return Err(error.into()),
            Ok(entry) => refused = apply_group(&entry, group, read_only).err().or(refused.take()),
        }
        Ok(())
    })?;
    refused = apply_group(&top, group, read_only).err().or(refused);
    if let Some(error) = refused {
        // Not fatal: some filesystems do not support ownership, and the pod may work anyway.
        warn!(path = %path.display(), group, %error, "fsGroup could not be applied to some files");
    }
    Ok(())
}

fn apply_group(file: &OwnedFd, group: u32, read_only: bool) -> rustix::io::Result<()> {
    let before = fstat(file)?.st_mode;
    // A file server that squashes root may refuse the group and still accept the mode.
    let owned = chownat(file, c"", None, Some(Gid::from_raw(group)), AtFlags::EMPTY_PATH);
    let shared = match (FileType::from_raw_mode(before), read_only) {
        (FileType::Symlink, _) => return owned,
        (FileType::Directory, true) => 0o2550,
        (FileType::Directory, false) => 0o2770,
        (_, true) => 0o440,
        (_, false) => 0o660,
    };
    // Change the mode through the file descriptor, because a container may have replaced the file at this
    // path.
    let open = format!("/proc/self/fd/{}", file.as_raw_fd());
    chmod(open, Mode::from_raw_mode(before & 0o7777 | shared)).and(owned)
}

/// Returns the bytes and inodes used by a file or below a directory. A file with hard links counts once.
/// Concurrent changes may be missed.
pub fn measure(path: &Path) -> (u64, u64) {
    let size = |found: &Stat| u64::try_from(found.st_blocks).unwrap_or(0) * 512;
    let Ok(top) = openat(CWD, path, DIRECTORY, Mode::empty()) else {
        let found = statat(CWD, path, AtFlags::SYMLINK_NOFOLLOW).ok();
        let file = found.filter(|found| FileType::from_raw_mode(found.st_mode).is_file());
        return file.map_or((0, 0), |file| (size(&file), 1));
    };
    let (mut bytes, mut inodes) = (fstat(&top).as_ref().map_or(0, size), 1);
    let mut linked = BTreeSet::new();
    // On error, return the partial count.
    drop(walk(&top, |at, name| {
        if let Ok(found) = statat(at, name, AtFlags::SYMLINK_NOFOLLOW)
            && (found.st_nlink == 1 || linked.insert((found.st_dev, found.st_ino)))
        {
            bytes += size(&found);
            inodes += 1;
        }
        Ok(())
    }));
    (bytes, inodes)
}

/// Creates a directory with exactly this mode, unless the path exists. A separate `chmod` could hit a symlink
/// swapped in by a container, or be lost in a crash.
pub fn create(at: BorrowedFd<'_>, path: &Path, mode: u32) -> io::Result<()> {
    #[expect(unsafe_code, reason = "only unsharing the file descriptor table is unsafe")]
    let create = || {
        // Give this thread its own umask, so that other threads are unaffected.
        unsafe { unshare_unsafe(UnshareFlags::FS) }?;
        umask(Mode::empty());
        match mkdirat(at, path, Mode::from_raw_mode(mode)) {
            Err(Errno::EXIST) => Ok(()),
            result => result,
        }
    };
    let result = std::thread::scope(|scope| {
        std::thread::Builder::new().spawn_scoped(scope, create).map(|thread| thread.join())
    })?;
    Ok(result.map_err(|_| io::Error::other("directory creation was interrupted"))??)
}

/// Recursively removes a directory or file. Succeeds if it does not exist. Fails at a mount point instead of
/// removing its contents.
///
/// To avoid recursion, non-empty subdirectories are moved to the top level and emptied there.
pub fn remove(path: &Path) -> io::Result<()> {
    let name = CString::new(path.as_os_str().as_bytes())?;
    if remove_entry(CWD, &name)? {
        return Ok(());
    }
    let top = openat(CWD, path, DIRECTORY, Mode::empty())?;
    let (mut moved, mut left) = (0u64, names(top.as_fd())?);
    while let Some(name) = left.pop() {
        if remove_entry(top.as_fd(), &name)? {
            continue;
        }
        let directory = open_entry(top.as_fd(), &name, OFlags::DIRECTORY)?;
        // Revisit the directory, because entries may be added concurrently.
        left.push(name);
        for below in names(directory.as_fd())? {
            if !remove_entry(directory.as_fd(), &below)? {
                left.push(move_to_unused_name(directory.as_fd(), &below, top.as_fd(), &mut moved)?);
            }
        }
    }
    Ok(unlinkat(CWD, path, AtFlags::REMOVEDIR)?)
}

fn names(directory: BorrowedFd<'_>) -> io::Result<Vec<CString>> {
    Ok(entries(directory)?.into_iter().map(|(name, _)| name).collect())
}

/// Removes a file or an empty directory. Returns `false` for a non-empty directory.
fn remove_entry(at: BorrowedFd<'_>, name: &CStr) -> rustix::io::Result<bool> {
    let removed = match unlinkat(at, name, AtFlags::empty()) {
        Err(Errno::ISDIR) => unlinkat(at, name, AtFlags::REMOVEDIR),
        removed => removed,
    };
    match removed {
        Ok(()) | Err(Errno::NOENT) => Ok(true),
        Err(Errno::NOTEMPTY | Errno::EXIST) => Ok(false),
        Err(error) => Err(error),
    }
}

/// Moves a directory into `to` under an unused name, and returns that name.
fn move_to_unused_name(
    from: BorrowedFd<'_>,
    name: &CStr,
    to: BorrowedFd<'_>,
    moved: &mut u64,
) -> rustix::io::Result<CString> {
    loop {
        *moved += 1;
        let free = CString::new(moved.to_string()).expect("digits are not zero bytes");
        match renameat(from, name, to, &free) {
            Err(Errno::EXIST | Errno::NOTEMPTY | Errno::NOTDIR) => {}
            done => return done.map(|()| free),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{
        fs,
        os::unix::fs::{MetadataExt, PermissionsExt, symlink},
        sync::atomic::{AtomicBool, Ordering},
    };

    use super::*;

    /// Creates nested directories, far beyond the path length and stack limits.
    fn nest(top: &Path, depth: usize) {
        let mut here = openat(CWD, top, DIRECTORY, Mode::empty()).unwrap();
        for _ in 0..depth {
            mkdirat(&here, "d", Mode::from_raw_mode(0o700)).unwrap();
            here = openat(&here, "d", DIRECTORY, Mode::empty()).unwrap();
        }
    }

    #[test]
    fn arbitrarily_deep_trees_are_supported() {
        let dir = tempfile::tempdir().unwrap();
        let top = dir.path().join("top");
        fs::create_dir_all(top.join("1/2/3")).unwrap();
        fs::write(top.join("2"), "text").unwrap();
        nest(&top.join("1/2"), 5_000);
        assert_eq!(measure(&top).1, 5_005);
        remove(&top).unwrap();
        assert!(!top.exists());
        remove(&top).unwrap();
    }

    #[test]
    fn a_file_with_hard_links_is_measured_once() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join("file"), vec![7; 1 << 20]).unwrap();
        fs::hard_link(dir.path().join("file"), dir.path().join("link")).unwrap();
        assert!(matches!(measure(dir.path()), (..0x20_0000, 2)));
    }

    #[test]
    fn symlinks_are_not_followed() {
        let dir = tempfile::tempdir().unwrap();
        let (volume, host) = (dir.path().join("volume"), dir.path().join("host"));
        fs::create_dir_all(volume.join("sub")).unwrap();
        fs::create_dir(&host).unwrap();
        fs::write(host.join("secret"), "mine").unwrap();
        fs::set_permissions(host.join("secret"), fs::Permissions::from_mode(0o600)).unwrap();
        symlink(&host, volume.join("directory")).unwrap();
        symlink(host.join("secret"), volume.join("sub/file")).unwrap();
        fs::write(volume.join("own"), "").unwrap();
        let group = fs::metadata(&volume).unwrap().gid();
        own_by_group(&volume, group, false).unwrap();
        let mode = |path: &Path| fs::metadata(path).unwrap().mode() & 0o7777;
        assert_eq!((mode(&host.join("secret")), mode(&volume.join("own")) & 0o660), (0o600, 0o660));
        assert_eq!(mode(&volume.join("sub")) & 0o2770, 0o2770);
        remove(&volume).unwrap();
        assert_eq!(fs::read_to_string(host.join("secret")).unwrap(), "mine");
    }

    #[test]
    fn concurrently_swapped_symlinks_are_not_followed() {
        let dir = tempfile::tempdir().unwrap();
        let (volume, secret) = (dir.path().join("volume"), dir.path().join("secret"));
        fs::create_dir(&volume).unwrap();
        fs::write(&secret, "").unwrap();
        fs::set_permissions(&secret, fs::Permissions::from_mode(0o600)).unwrap();
        let group = fs::metadata(&volume).unwrap().gid();
        let is_over = AtomicBool::new(false);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                while !is_over.load(Ordering::Relaxed) {
                    fs::write(volume.join("x"), "").unwrap();
                    fs::remove_file(volume.join("x")).unwrap();
                    symlink(&secret, volume.join("x")).unwrap();
                    fs::remove_file(volume.join("x")).unwrap();
                }
            });
            for _ in 0..5_000 {
                own_by_group(&volume, group, false).unwrap();
            }
            is_over.store(true, Ordering::Relaxed);
        });
        assert_eq!(fs::metadata(&secret).unwrap().mode() & 0o777, 0o600);
    }

    #[test]
    fn a_directory_has_its_mode_at_once() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("open");
        create(CWD, &path, 0o777).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().mode() & 0o7777, 0o777);
        create(CWD, &path, 0o700).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().mode() & 0o7777, 0o777, "what is there stays");
        // The umask of other threads is unchanged.
        let other = dir.path().join("other");
        fs::create_dir(&other).unwrap();
        assert_eq!(fs::metadata(&other).unwrap().mode() & 0o022, 0);
    }

    #[test]
    fn the_mode_is_shared_even_if_the_group_is_refused() {
        use rustix::thread::{CapabilitySet, capabilities, set_capabilities};
        let dir = tempfile::tempdir().unwrap();
        let top = dir.path().to_owned();
        // Capabilities belong to a thread.
        let unprivileged = std::thread::spawn(move || {
            let mut sets = capabilities(None).unwrap();
            sets.effective.remove(CapabilitySet::CHOWN);
            set_capabilities(None, sets).unwrap();
            own_by_group(&top, 54_321, false).unwrap();
        });
        unprivileged.join().unwrap();
        assert_eq!(fs::metadata(dir.path()).unwrap().mode() & 0o770, 0o770);
    }
}
