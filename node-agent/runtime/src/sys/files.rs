//! File helpers: atomic writes, safe recursive removal and disk usage.

use std::fs;
use std::io::ErrorKind;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::{DirBuilderExt, FileExt};
use std::path::{Path, PathBuf};

use rustix::fs::{AtFlags, Dir, FileType, Mode, OFlags, fstat, open, openat, renameat, statat, unlinkat};
use rustix::io::Errno;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::error::{Error, Result};
use crate::limits::REMOVAL_DEPTH_MAX;

const DIRECTORY: OFlags = OFlags::DIRECTORY.union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);

/// Creates a directory and its parents, readable by root only.
pub fn create_private_dir(path: &Path) -> Result<()> {
    fs::DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(path)
        .map_err(Error::file("creating directory", path))
}

/// Atomically replaces a file without fsync. Intended for container state that is obsolete after a reboot.
/// The file is readable only by root, because a container's environment may contain secrets.
pub fn write_atomic(path: &Path, bytes: &[u8]) -> Result<()> {
    durable_file::Options::new().no_sync().write(path, bytes).map_err(Error::file("writing", path))
}

/// Writes a JSON document with [`write_atomic`]. It may be lost on power failure.
pub fn write_json<T: Serialize>(path: &Path, value: &T) -> Result<()> {
    let bytes = serde_json::to_vec(value).map_err(Error::parse(path.display().to_string()))?;
    write_atomic(path, &bytes)
}

/// Like [`write_json`], but overwrites a small document in place if it cannot be replaced. That needs no free
/// space, except on a copy-on-write file system.
pub fn update_json<T: Serialize>(path: &Path, value: &T) -> Result<()> {
    let mut bytes = serde_json::to_vec(value).map_err(Error::parse(path.display().to_string()))?;
    let Err(error) = write_atomic(path, &bytes) else { return Ok(()) };
    let overwritten = fs::File::options().write(true).open(path).and_then(|file| {
        // Pad instead of truncating, so that one write replaces the whole document.
        let length = usize::try_from(file.metadata()?.len()).unwrap_or_default();
        bytes.resize(bytes.len().max(length), b' ');
        file.write_all_at(&bytes, 0)
    });
    overwritten.map_err(|_| error)
}

/// Writes a JSON document that must survive a power failure.
pub fn write_json_durable<T: Serialize>(path: &Path, value: &T) -> Result<()> {
    let bytes = serde_json::to_vec(value).map_err(Error::parse(path.display().to_string()))?;
    durable_file::write(path, bytes).map_err(Error::file("writing", path))
}

/// Reads a JSON document.
pub fn read_json<T: DeserializeOwned>(path: &Path) -> Result<T> {
    let bytes = fs::read(path).map_err(Error::file("reading", path))?;
    api::json::from_slice(&bytes).map_err(Error::parse(path.display().to_string()))
}

/// Removes a file or directory tree. Succeeds if it does not exist. Mounts left inside by a crash are
/// unmounted instead of emptied, because they may be host volumes.
pub fn remove_all(path: &Path) -> Result<()> {
    let result = match fs::symlink_metadata(path) {
        Ok(metadata) if metadata.is_dir() => {
            // The mount table lists canonical paths.
            let directory = fs::canonicalize(path).map_err(Error::file("resolving", path))?;
            super::mounts::unmount_below(&directory)?;
            remove_tree(path)
        }
        Ok(_) => fs::remove_file(path),
        Err(error) => Err(error),
    };
    match result {
        Err(error) if error.kind() != ErrorKind::NotFound => {
            Err(Error::File { action: "removing", path: path.into(), source: error })
        }
        _ => Ok(()),
    }
}

/// Removes a directory tree of any depth. A container can nest directories deeply enough to exhaust the stack
/// or file descriptors, so deep subtrees are moved to the top and removed in the next pass.
///
/// Traversal uses directory descriptors instead of paths. Another container in the pod may hold an exited
/// container's root open and swap a directory for a symlink to host files.
pub fn remove_tree(top: &Path) -> std::io::Result<()> {
    fn empty(top: &OwnedFd, directory: &OwnedFd, depth: usize) -> rustix::io::Result<()> {
        for entry in Dir::read_from(directory)? {
            let entry = entry?;
            let name = entry.file_name();
            if matches!(name.to_bytes(), b"." | b"..") {
                continue;
            }
            match unlinkat(directory, name, AtFlags::empty()) {
                Err(Errno::ISDIR) if depth < REMOVAL_DEPTH_MAX => {
                    empty(top, &openat(directory, name, DIRECTORY, Mode::empty())?, depth + 1)?;
                    unlinkat(directory, name, AtFlags::REMOVEDIR)?;
                }
                Err(Errno::ISDIR) => unlinkat(directory, name, AtFlags::REMOVEDIR)
                    .or_else(|_| renameat(directory, name, top, uuid::Uuid::new_v4().to_string()))?,
                removed => removed?,
            }
        }
        Ok(())
    }
    loop {
        let opened = open(top, DIRECTORY, Mode::empty())?;
        match empty(&opened, &opened, 0).map_err(std::io::Error::from).and_then(|()| fs::remove_dir(top)) {
            // Another task may be removing the tree concurrently.
            Err(error)
                if matches!(error.kind(), ErrorKind::DirectoryNotEmpty | ErrorKind::NotFound)
                    && top.exists() => {}
            done => return done,
        }
    }
}

/// Bytes and inodes in use below a directory, without following links or leaving its file system.
pub fn usage(path: &Path) -> (u64, u64) {
    use std::os::unix::fs::MetadataExt;
    let Ok(root) = fs::symlink_metadata(path) else { return (0, 0) };
    let mut total = (root.blocks() * 512, 1);
    // On error, return the partial count.
    let _ = add_usage(path, &mut total);
    total
}

/// Walks by descriptor, because a container could hide files at a path that is too long to open.
fn add_usage(top: &Path, (bytes, inodes): &mut (u64, u64)) -> rustix::io::Result<()> {
    let mut here = open(top, DIRECTORY, Mode::empty())?;
    let device = fstat(&here)?.st_dev;
    let mut linked = std::collections::BTreeSet::new();
    let mut scan = |directory: &OwnedFd| {
        let mut below = Vec::<std::ffi::CString>::new();
        for entry in Dir::read_from(directory).into_iter().flatten().flatten() {
            let name = entry.file_name();
            if !matches!(name.to_bytes(), b"." | b"..")
                && let Ok(found) = statat(directory, name, AtFlags::SYMLINK_NOFOLLOW)
                && found.st_dev == device
                && (found.st_nlink == 1 || linked.insert(found.st_ino))
            {
                *bytes += u64::try_from(found.st_blocks).unwrap_or(0) * 512;
                *inodes += 1;
                below.extend(FileType::from_raw_mode(found.st_mode).is_dir().then(|| name.to_owned()));
            }
        }
        below
    };
    let (mut left, mut above) = (scan(&here), Vec::new());
    loop {
        if let Some(name) = left.pop() {
            let Ok(next) = openat(&here, &name, DIRECTORY, Mode::empty()) else { continue };
            above.push((fstat(&here)?.st_ino, left));
            (left, here) = (scan(&next), next);
        } else {
            let Some((parent, names)) = above.pop() else { return Ok(()) };
            (left, here) = (names, openat(&here, c"..", DIRECTORY, Mode::empty())?);
            // After a concurrent rename, `..` could lead out of the tree.
            if fstat(&here)?.st_ino != parent {
                return Err(Errno::STALE);
            }
        }
    }
}

/// The directories in `directory`; none if it cannot be read.
pub fn subdirectories(directory: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries.filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir())).map(|entry| entry.path())
}

/// Returns a path that refers to the open file itself, even if the file is a symlink.
pub fn fd_path(file: &impl AsRawFd) -> PathBuf {
    format!("/proc/self/fd/{}", file.as_raw_fd()).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removing_a_directory_preserves_mounted_content() {
        if !rustix::process::geteuid().is_root() {
            test_support::skip("root");
            return;
        }
        let parent = tempfile::tempdir().unwrap();
        let [volume, place, link] =
            ["volume", "container/place", "link"].map(|name| parent.path().join(name));
        fs::create_dir(&volume).unwrap();
        fs::write(volume.join("file"), "").unwrap();
        fs::create_dir_all(&place).unwrap();
        rustix::mount::mount_bind(&volume, &place).unwrap();
        std::os::unix::fs::symlink(parent.path(), &link).unwrap();
        remove_all(&link.join("container")).unwrap();
        assert!(volume.join("file").exists() && !place.exists());
    }

    #[test]
    fn a_document_is_updated_on_a_full_disk() {
        if !rustix::process::geteuid().is_root() {
            test_support::skip("root");
            return;
        }
        let disk = tempfile::tempdir().unwrap();
        let path = disk.path().join("state.json");
        // One page, which the document fills.
        super::super::mounts::tmpfs(disk.path(), "size=1").unwrap();
        write_json(&path, &"running").unwrap();
        let is_full = write_json(&path, &"").is_err();
        let read = ["exited with status 0", "exited"]
            .map(|text| update_json(&path, &text).and_then(|()| read_json::<String>(&path)).ok());
        super::super::mounts::unmount(disk.path()).unwrap();
        assert!(is_full);
        assert_eq!(read.map(Option::unwrap), ["exited with status 0", "exited"]);
    }

    #[test]
    fn a_writable_layer_of_any_depth_is_removed() {
        use rustix::fs::mkdirat;
        let parent = tempfile::tempdir().unwrap();
        let top = parent.path().join("upper");
        fs::create_dir(&top).unwrap();
        let mut here = open(&top, OFlags::DIRECTORY, Mode::empty()).unwrap();
        for _ in 0..20_000 {
            mkdirat(&here, "d", Mode::RWXU).unwrap();
            here = openat(&here, "d", OFlags::DIRECTORY, Mode::empty()).unwrap();
        }
        drop(here);
        fs::create_dir_all(top.join("d/e/f")).unwrap();
        assert_eq!(usage(&top).1, 20_003, "every level counts toward the storage limit");
        remove_all(&top).unwrap();
        assert!(!top.exists());
    }

    #[test]
    fn a_file_with_hard_links_is_measured_once() {
        let top = tempfile::tempdir().unwrap();
        fs::write(top.path().join("file"), vec![7; 1 << 20]).unwrap();
        fs::hard_link(top.path().join("file"), top.path().join("link")).unwrap();
        assert!(matches!(usage(top.path()), (..0x20_0000, 2)));
    }

    #[test]
    fn removal_does_not_follow_a_concurrently_swapped_symlink() {
        use std::sync::atomic::{AtomicBool, Ordering};

        use rustix::fs::{CWD, RenameFlags, renameat_with};
        let parent = tempfile::tempdir().unwrap();
        let (top, host) = (parent.path().join("upper"), parent.path().join("host"));
        let (directory, link) = (top.join("a"), top.join("b"));
        let fill = |place: &Path| {
            fs::create_dir_all(place).unwrap();
            (0..20).for_each(|number| fs::write(place.join(number.to_string()), "").unwrap());
        };
        fill(&host);
        for _ in 0..200 {
            fill(&directory);
            std::os::unix::fs::symlink(&host, &link).unwrap();
            let is_over = AtomicBool::new(false);
            let swap = || renameat_with(CWD, &directory, CWD, &link, RenameFlags::EXCHANGE).is_ok();
            std::thread::scope(|scope| {
                scope.spawn(|| {
                    // Ignore the result: the race can make this removal fail, and it is retried below.
                    drop(remove_tree(&top));
                    is_over.store(true, Ordering::Relaxed);
                });
                while !is_over.load(Ordering::Relaxed) && swap() {
                    std::hint::spin_loop();
                }
            });
            remove_all(&top).unwrap();
            assert_eq!(fs::read_dir(&host).unwrap().count(), 20);
        }
    }
}
