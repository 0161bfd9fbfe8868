//! Replaces files atomically and durably.
//!
//! **Internal to Kontiki:** this crate may change in any release.
//!
//! The contents are written to a temporary file in the target's directory. After its mode and owner are set,
//! the file is fsynced and renamed to the target, and the directory is fsynced. All functions block.
//!
//! ```
//! # let directory = tempfile::tempdir()?;
//! # let path = directory.path().join("ca.crt");
//! kontiki_durable_file::Options::new().mode(0o644).write(&path, b"contents")?;
//! # Ok::<(), std::io::Error>(())
//! ```
//!
//! 1. A reader sees the old contents or the new ones, also after a crash.
//! 2. The temporary file has a random name and is created exclusively, so a planted file or link is never
//!    written to. A symbolic link at the target is replaced, not followed.
//! 3. A failure before the rename, such as a full disk, leaves the target unchanged and removes the temporary
//!    file.
//! 4. A crash can leave a temporary file, which a later write removes: see [`remove_leftovers`]. Its name
//!    starts with a dot and ends in `.tmp`, so code that skips hidden files or selects by extension ignores
//!    it.

#[cfg(target_os = "linux")]
pub mod mounts;
#[cfg(target_os = "linux")]
pub mod resolve;

use std::{
    fs::{self, File, Permissions, TryLockError},
    io::{self, Write},
    os::unix::fs::{OpenOptionsExt, PermissionsExt, fchown},
    path::{Path, PathBuf},
    time::Duration,
};

use rustix::fs::{Mode, OFlags};

const SUFFIX: &str = ".kontiki.tmp";
const PRIVATE: u32 = 0o600;
/// Maximum number of characters of the target's name in a temporary name, which must fit in 255 bytes.
const NAME_CHARS_MAX: usize = 48;
/// How long a leftover temporary file must be idle before a write to a different file in the same directory
/// removes it. File locks alone cannot show that it is abandoned, because some network filesystems do not
/// expose other hosts' locks.
const ABANDONED_AFTER: Duration = Duration::from_secs(600);

/// Options for writing a file.
#[derive(Clone, Copy, Debug, Default)]
#[must_use]
pub struct Options {
    mode: Option<u32>,
    uid: Option<u32>,
    gid: Option<u32>,
    no_sync: bool,
}

impl Options {
    /// The defaults: mode 0600, owned by the current user, synced.
    pub fn new() -> Self {
        Self::default()
    }

    /// Sets the mode, regardless of the umask.
    pub fn mode(self, mode: u32) -> Self {
        Self { mode: Some(mode), ..self }
    }

    /// Sets the user, the group or both.
    pub fn owner(self, uid: Option<u32>, gid: Option<u32>) -> Self {
        Self { uid, gid, ..self }
    }

    /// Skips the fsync of both the file and its directory. The write stays atomic if the process dies, but a
    /// power failure can lose or truncate the file.
    pub fn no_sync(self) -> Self {
        Self { no_sync: true, ..self }
    }

    /// Creates or replaces a file. Its directory must exist.
    pub fn write(self, path: &Path, contents: impl AsRef<[u8]>) -> io::Result<()> {
        let mut writer = self.create(path)?;
        writer.write_all(contents.as_ref())?;
        writer.commit()
    }

    /// Like [`write`](Self::write), with the contents of another file.
    pub fn copy(self, from: &Path, to: &Path) -> io::Result<()> {
        let (mut source, mut writer) = (File::open(from)?, self.create(to)?);
        io::copy(&mut source, &mut writer.file)?;
        writer.commit()
    }

    /// The streaming form of [`write`](Self::write).
    pub fn create(self, path: &Path) -> io::Result<Writer> {
        // Clean up first, because stale temporary files may be filling the disk.
        remove_leftovers(path);
        loop {
            let temporary =
                parent(path).join(format!("{}{}{SUFFIX}", prefix(path), uuid::Uuid::new_v4().simple()));
            let file = File::options().write(true).create_new(true).mode(PRIVATE).open(&temporary)?;
            let writer = Writer { file, temporary, target: path.to_owned(), options: self };
            // The lock marks the file as in use. A concurrent writer may have removed the file as stale
            // before it was locked.
            if !is_contended(writer.file.try_lock()) && writer.temporary.try_exists()? {
                return Ok(writer);
            }
        }
    }
}

/// An unbuffered file that replaces its target on [`commit`](Self::commit). Dropping it discards the
/// contents.
#[derive(Debug)]
#[must_use]
pub struct Writer {
    file: File,
    temporary: PathBuf,
    target: PathBuf,
    options: Options,
}

impl Writer {
    /// The open temporary file.
    pub fn file(&self) -> &File {
        &self.file
    }

    /// Returns the temporary file's path, so that its contents can be read before committing.
    pub fn temporary_path(&self) -> &Path {
        &self.temporary
    }

    /// Replaces the target. If only the directory sync fails, the new contents are visible but may not be
    /// durable.
    pub fn commit(mut self) -> io::Result<()> {
        let target = std::mem::take(&mut self.target);
        self.commit_as(&target)
    }

    /// Commits to a different path in the same directory. Useful when the file name depends on the contents.
    pub fn commit_as(self, target: &Path) -> io::Result<()> {
        let Options { mode, uid, gid, no_sync } = self.options;
        if uid.is_some() || gid.is_some() {
            fchown(&self.file, uid, gid)?;
        }
        if let Some(mode) = mode {
            self.file.set_permissions(Permissions::from_mode(mode))?;
        }
        if !no_sync {
            self.file.sync_all()?;
        }
        fs::rename(&self.temporary, target)?;
        // Close the file now. It may be an executable, which cannot be run while it is open for writing.
        drop(self);
        if no_sync { Ok(()) } else { sync_directory(parent(target)) }
    }
}

impl Write for Writer {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.file.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        // After a commit, the temporary path no longer exists, so ignore errors.
        let _ = fs::remove_file(&self.temporary);
    }
}

/// Creates or replaces a file with the default [`Options`].
pub fn write(path: &Path, contents: impl AsRef<[u8]>) -> io::Result<()> {
    Options::new().write(path, contents)
}

/// Renames a file or directory that is already synced, and makes the new name durable.
pub fn rename(from: &Path, to: &Path) -> io::Result<()> {
    fs::rename(from, to)?;
    sync_directory(parent(to))
}

/// Makes the entries of a directory durable.
pub fn sync_directory(path: &Path) -> io::Result<()> {
    match File::open(path)?.sync_all() {
        // Some file systems, such as VM shared directories, do not support fsync on a directory.
        Err(error) if error.kind() == io::ErrorKind::InvalidInput => Ok(()),
        result => result,
    }
}

/// Whether a path names a temporary file of this crate.
fn is_temporary(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    name.starts_with('.') && name.ends_with(SUFFIX)
}

/// Removes temporary files left by crashed writers in the directory of `target`. Files for `target` are
/// removed immediately, and files for other targets after ten minutes. Called before every write. Errors are
/// ignored.
pub fn remove_leftovers(target: &Path) {
    let prefix = prefix(target);
    let entries = fs::read_dir(parent(target)).into_iter().flatten().flatten();
    for entry in entries.filter(|entry| is_temporary(entry.file_name().as_ref())) {
        let age = entry.metadata().ok().and_then(|metadata| metadata.modified().ok()?.elapsed().ok());
        // Do not follow symlinks or block when opening, because another user may have created a symlink or a
        // FIFO with this name.
        let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        if (entry.file_name().to_string_lossy().starts_with(&prefix) || age > Some(ABANDONED_AFTER))
            && let Ok(file) = rustix::fs::open(entry.path(), flags, Mode::empty()).map(File::from)
            && !is_contended(file.try_lock_shared())
        {
            let _ = fs::remove_file(entry.path());
        }
    }
}

/// Whether the lock is held elsewhere. Other errors mean that the file system lacks locks, which must not
/// prevent writes.
fn is_contended(lock: Result<(), TryLockError>) -> bool {
    matches!(lock, Err(TryLockError::WouldBlock))
}

/// The name prefix of a target's temporary files.
fn prefix(target: &Path) -> String {
    format!(".{:.NAME_CHARS_MAX$}.", target.file_name().unwrap_or_default().to_string_lossy())
}

fn parent(path: &Path) -> &Path {
    path.parent().filter(|parent| !parent.as_os_str().is_empty()).unwrap_or(Path::new("."))
}

#[cfg(test)]
mod tests {
    use std::{
        os::unix::fs::{MetadataExt, symlink},
        time::SystemTime,
    };

    use super::*;

    fn count(directory: &tempfile::TempDir) -> usize {
        fs::read_dir(directory).unwrap().count()
    }

    #[test]
    fn planted_files_and_links_are_not_written_to() {
        let directory = tempfile::tempdir().unwrap();
        let [path, victim] = ["key", "victim"].map(|name| directory.path().join(name));
        Options::new().mode(0o666).write(&victim, "precious").unwrap();
        let observed = Options::new().create(&path).unwrap().temporary_path().to_owned();
        for link in [observed, path.with_extension("part"), path.clone()] {
            symlink(&victim, link).unwrap();
        }
        fs::hard_link(&victim, path.with_extension("new")).unwrap();
        write(&path, "secret").unwrap();
        for (path, contents, mode) in [(victim, "precious", 0o666), (path, "secret", 0o600)] {
            assert_eq!(fs::read_to_string(&path).unwrap(), contents);
            assert_eq!(fs::symlink_metadata(&path).unwrap().mode() & 0o777, mode);
        }
    }

    #[test]
    fn a_full_disk_leaves_only_the_old_file() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("n".repeat(255));
        write(&path, "old").unwrap();
        let mut writer = Options::new().create(&path).unwrap();
        writer.file = File::options().write(true).open("/dev/full").unwrap();
        assert_eq!(writer.write_all(b"new").unwrap_err().kind(), io::ErrorKind::StorageFull);
        assert!(writer.commit().is_err(), "the sync fails, and precedes the rename");
        assert_eq!((fs::read(&path).unwrap(), count(&directory)), (b"old".to_vec(), 1));
    }

    #[test]
    fn a_write_removes_only_abandoned_temporary_files() {
        let directory = tempfile::tempdir().unwrap();
        let [path, own, old, recent, foreign] =
            ["a", ".a.0.kontiki.tmp", ".b.0.kontiki.tmp", ".b.1.kontiki.tmp", ".a.0.tmp"]
                .map(|name| directory.path().join(name));
        let active = Options::new().create(&path).unwrap();
        assert!(is_temporary(active.temporary_path()));
        let (now, past) = (SystemTime::now(), SystemTime::UNIX_EPOCH);
        for (path, modified) in [(&own, now), (&old, past), (&recent, now), (&foreign, past)] {
            File::create(path).unwrap().set_modified(modified).unwrap();
        }
        write(&path, "").unwrap();
        assert_eq!([own, old, recent, foreign].map(|path| path.exists()), [false, false, true, true]);
        active.commit().unwrap();
    }

    #[test]
    fn concurrent_writers_all_succeed() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("state");
        std::thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| {
                    for _ in 0..200 {
                        Options::new().no_sync().write(&path, "complete").unwrap();
                        assert_eq!(fs::read(&path).unwrap(), b"complete");
                    }
                });
            }
        });
        assert_eq!(count(&directory), 1);
    }
}
