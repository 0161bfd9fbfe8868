//! Trees of files that containers may change at the same moment.
//!
//! Everything goes by open directories. A name that becomes a symbolic link meanwhile leads nowhere, and what is mounted below a tree does not
//! belong to it. Depth costs neither stack nor open files, because a container can nest as many directories as it likes.

use std::{
    ffi::{CStr, CString},
    io,
    os::{
        fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd},
        unix::ffi::OsStrExt,
    },
    path::Path,
};

use rustix::{
    fs::{
        AtFlags, CWD, Dir, FileType, Gid, Mode, OFlags, ResolveFlags, Stat, chmod, chownat, fstat, mkdirat,
        openat, openat2, renameat, statat, unlinkat,
    },
    io::Errno,
    process::umask,
    thread::{UnshareFlags, unshare_unsafe},
};
use tracing::warn;

const DIRECTORY: OFlags = OFlags::DIRECTORY.union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);

/// Opens what has this name in a directory itself, be it a link, on the same file system.
pub(super) fn open_entry(at: BorrowedFd<'_>, name: &CStr, flags: OFlags) -> rustix::io::Result<OwnedFd> {
    let here = ResolveFlags::BENEATH | ResolveFlags::NO_SYMLINKS | ResolveFlags::NO_XDEV;
    openat2(at, name, flags | OFlags::NOFOLLOW | OFlags::CLOEXEC, Mode::empty(), here)
}

/// Names in a directory, and whether each may be a directory.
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

/// Calls `visit` for everything below a directory, directories before what is in them. What vanishes meanwhile is left out.
pub(super) fn walk(
    top: &OwnedFd,
    mut visit: impl FnMut(BorrowedFd<'_>, &CStr) -> io::Result<()>,
) -> io::Result<()> {
    let identity = |directory: &OwnedFd| fstat(directory).map(|found| (found.st_dev, found.st_ino));
    let mut look = |directory: &OwnedFd| -> io::Result<Vec<CString>> {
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
    let mut left = look(&here)?;
    loop {
        if let Some(name) = left.pop() {
            match open_entry(here.as_fd(), &name, OFlags::DIRECTORY) {
                // It became something else, or something is mounted there.
                Err(Errno::NOENT | Errno::NOTDIR | Errno::LOOP | Errno::XDEV) => {}
                Err(error) => return Err(error.into()),
                Ok(next) => {
                    above.push((identity(&here)?, left));
                    here = next;
                    left = look(&here)?;
                }
            }
        } else if let Some((parent, names)) = above.pop() {
            here = openat(&here, c"..", DIRECTORY | OFlags::PATH, Mode::empty())?;
            if identity(&here)? != parent {
                return Err(io::Error::other("a directory was moved meanwhile"));
            }
            left = names;
        } else {
            return Ok(());
        }
    }
}

/// Gives a directory and all below it to a group, with upstream's modes for fsGroup. The directory itself comes last, so that it tells
/// whether all is done.
pub fn own_by_group(path: &Path, group: u32, read_only: bool) -> io::Result<()> {
    let top = openat(CWD, path, OFlags::DIRECTORY | OFlags::CLOEXEC, Mode::empty())?;
    let mut refused = None;
    walk(&top, |at, name| {
        match open_entry(at, name, OFlags::PATH) {
            Err(Errno::NOENT | Errno::XDEV) => {}
            Err(error) => return Err(error.into()),
            Ok(entry) => refused = give(&entry, group, read_only).err().or(refused.take()),
        }
        Ok(())
    })?;
    refused = give(&top, group, read_only).err().or(refused);
    if let Some(error) = refused {
        // Not every file system has owners, and pods may do without.
        warn!(path = %path.display(), group, %error, "fsGroup could not be applied to some files");
    }
    Ok(())
}

fn give(file: &OwnedFd, group: u32, read_only: bool) -> rustix::io::Result<()> {
    let before = fstat(file)?.st_mode;
    chownat(file, c"", None, Some(Gid::from_raw(group)), AtFlags::EMPTY_PATH)?;
    let shared = match (FileType::from_raw_mode(before), read_only) {
        (FileType::Symlink, _) => return Ok(()),
        (FileType::Directory, true) => 0o2550,
        (FileType::Directory, false) => 0o2770,
        (_, true) => 0o440,
        (_, false) => 0o660,
    };
    // The file that is open, whatever has its name by now.
    let open = format!("/proc/self/fd/{}", file.as_raw_fd());
    chmod(open, Mode::from_raw_mode(before & 0o7777 | shared))
}

/// Bytes and inodes in use below a directory. What changes meanwhile may be left out.
pub fn measure(path: &Path) -> (u64, u64) {
    let Ok(top) = openat(CWD, path, DIRECTORY, Mode::empty()) else { return (0, 0) };
    let size = |found: &Stat| u64::try_from(found.st_blocks).unwrap_or(0) * 512;
    let (mut bytes, mut inodes) = (fstat(&top).as_ref().map_or(0, size), 1);
    // What was counted until then is better than nothing.
    drop(walk(&top, |at, name| {
        if let Ok(found) = statat(at, name, AtFlags::SYMLINK_NOFOLLOW) {
            bytes += size(&found);
            inodes += 1;
        }
        Ok(())
    }));
    (bytes, inodes)
}

/// Makes a directory with exactly this mode unless something has its name already. It never has another mode: to change that afterwards could
/// reach what a container puts in its place, and would not happen after a crash.
pub fn make(at: BorrowedFd<'_>, path: &Path, mode: u32) -> io::Result<()> {
    #[expect(unsafe_code, reason = "only files would be unsafe to have for oneself")]
    let make = || {
        // The mask for new files is common to all threads but this one.
        unsafe { unshare_unsafe(UnshareFlags::FS) }?;
        umask(Mode::empty());
        match mkdirat(at, path, Mode::from_raw_mode(mode)) {
            Err(Errno::EXIST) => Ok(()),
            made => made,
        }
    };
    let made = std::thread::scope(|scope| scope.spawn(make).join());
    Ok(made.map_err(|_| io::Error::other("making a directory was interrupted"))??)
}

/// Removes a directory with all below it, or a file. That there is none is success. What is mounted below is never removed: that is an error.
///
/// Directories that are not empty move to the top one by one, and are emptied there.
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
        // Once more, for what may appear meanwhile.
        left.push(name);
        for below in names(directory.as_fd())? {
            if !remove_entry(directory.as_fd(), &below)? {
                left.push(lift(directory.as_fd(), &below, top.as_fd(), &mut moved)?);
            }
        }
    }
    Ok(unlinkat(CWD, path, AtFlags::REMOVEDIR)?)
}

fn names(directory: BorrowedFd<'_>) -> io::Result<Vec<CString>> {
    Ok(entries(directory)?.into_iter().map(|(name, _)| name).collect())
}

/// Removes a file or an empty directory; false if it is not empty.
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

/// Moves a directory to another under a name that is free there, and answers that.
fn lift(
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

    /// Directories in each other, far beyond what a path can name or a stack can hold.
    fn nest(top: &Path, depth: usize) {
        let mut here = openat(CWD, top, DIRECTORY, Mode::empty()).unwrap();
        for _ in 0..depth {
            mkdirat(&here, "d", Mode::from_raw_mode(0o700)).unwrap();
            here = openat(&here, "d", DIRECTORY, Mode::empty()).unwrap();
        }
    }

    #[test]
    fn depth_has_no_end() {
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
    fn links_lead_nowhere() {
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
    fn what_is_swapped_meanwhile_leads_nowhere_either() {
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
        make(CWD, &path, 0o777).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().mode() & 0o7777, 0o777);
        make(CWD, &path, 0o700).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().mode() & 0o7777, 0o777, "what is there stays");
        // Others keep their mask.
        let other = dir.path().join("other");
        fs::create_dir(&other).unwrap();
        assert_eq!(fs::metadata(&other).unwrap().mode() & 0o022, 0);
    }
}
