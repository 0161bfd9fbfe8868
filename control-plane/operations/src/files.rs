//! File operations whose errors name the path. New files are private to their owner, because many hold keys.

use std::{
    fs, io,
    os::unix::fs::{DirBuilderExt, MetadataExt},
    path::{Component, Path, PathBuf},
};

/// A file could not be read or written.
#[derive(Debug, thiserror::Error)]
#[error("cannot {action} {path}", path = path.display())]
#[non_exhaustive]
pub struct FileError {
    /// The failed operation, such as `read`.
    pub action: &'static str,
    /// The file or directory.
    pub path: PathBuf,
    /// The cause.
    pub source: io::Error,
}

impl FileError {
    /// Whether the file system is out of space or inodes, or a quota is exhausted.
    pub fn is_disk_full(&self) -> bool {
        matches!(self.source.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
    }
}

/// Adds the action and the path to an I/O error, for `map_err`.
pub fn failed(action: &'static str, path: impl Into<PathBuf>) -> impl FnOnce(io::Error) -> FileError {
    let path = path.into();
    move |source| FileError { action, path, source }
}

/// Reads a file that must exist.
pub fn read(path: &Path) -> Result<Vec<u8>, FileError> {
    fs::read(path).map_err(failed("read", path))
}

pub(crate) fn read_text(path: &Path) -> Result<String, FileError> {
    fs::read_to_string(path).map_err(failed("read", path))
}

/// Reads a text file, if it exists.
pub(crate) fn read_optional(path: &Path) -> Result<Option<String>, FileError> {
    match read_text(path) {
        Err(why) if why.source.kind() == io::ErrorKind::NotFound => Ok(None),
        text => text.map(Some),
    }
}

/// Reads a text file. Returns an empty string if it does not exist.
pub(crate) fn read_or_empty(path: &Path) -> Result<String, FileError> {
    Ok(read_optional(path)?.unwrap_or_default())
}

/// Reads a JSON file, if it exists.
pub(crate) fn read_json<T: serde::de::DeserializeOwned>(path: &Path) -> Result<Option<T>, FileError> {
    let parsed = read_optional(path)?.map(|text| api::json::from_str(&text)).transpose();
    parsed.map_err(|why| failed("parse", path)(why.into()))
}

/// Removes a file if it exists.
pub fn remove(path: &Path) -> Result<(), FileError> {
    match fs::remove_file(path) {
        Err(why) if why.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed.map_err(failed("remove", path)),
    }
}

/// Returns the bytes available to unprivileged users on the file system that contains `directory`.
pub fn free_bytes(directory: &Path) -> io::Result<u64> {
    let disk = rustix::fs::statvfs(directory)?;
    Ok(disk.f_bavail.saturating_mul(disk.f_frsize))
}

/// Creates a directory and its parents with mode 0700.
pub fn create_dir(path: &Path) -> Result<(), FileError> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(path).map_err(failed("create directory", path))
}

/// Replaces a file atomically and durably, readable only by its owner. When run as root, preserves the file's
/// owner or uses the directory's.
///
/// A full disk is not an error if the file already has these contents.
pub fn write_private(path: &Path, bytes: &[u8]) -> Result<(), FileError> {
    if let Some(dir) = path.parent() {
        create_dir(dir)?;
    }
    let owner = inherited_owner(path).filter(|(uid, _)| *uid != 0 && rustix::process::geteuid().is_root());
    let (uid, gid) = owner.unzip();
    match durable_file::Options::new().owner(uid, gid).write(path, bytes).map_err(failed("write", path)) {
        Err(why) if why.is_disk_full() && fs::read(path).is_ok_and(|old| old == bytes) => Ok(()),
        written => written,
    }
}

/// Like [`write_private`], for a path from the command line. Its directory must pass [`create_trusted_dir`].
pub fn export_private(path: &Path, bytes: &[u8]) -> Result<(), FileError> {
    if let Some(dir) = path.parent().filter(|dir| !dir.as_os_str().is_empty()) {
        create_trusted_dir(dir)?;
    }
    write_private(path, bytes)
}

/// Like [`create_dir`], but when run as root, rejects paths through a directory or symlink that another user
/// created in a shared directory such as `/tmp`. That user would own, or could replace, the files written
/// there. The user who ran `sudo` is trusted.
pub fn create_trusted_dir(path: &Path) -> Result<(), FileError> {
    if !rustix::process::geteuid().is_root() {
        return create_dir(path);
    }
    let sudo_user = std::env::var("SUDO_UID").ok().and_then(|id| id.parse::<u32>().ok());
    let mut entry = PathBuf::new();
    for component in std::path::absolute(path).map_err(failed("resolve", path))?.components() {
        entry.push(component);
        let Some(parent) = entry.parent() else { continue };
        let parent = fs::metadata(parent).map_err(failed("examine", parent))?;
        // Create a missing entry before checking it, or another user could create it afterwards.
        if fs::symlink_metadata(&entry).is_err() {
            create_dir(&entry)?;
        }
        let owner = fs::symlink_metadata(&entry).map_err(failed("examine", &entry))?.uid();
        if parent.mode() & 0o022 != 0 && owner != 0 && owner != parent.uid() && Some(owner) != sudo_user {
            let why = "another user created it in a shared directory";
            return Err(failed("use", entry)(io::Error::new(io::ErrorKind::PermissionDenied, why)));
        }
    }
    Ok(())
}

/// Writes a value as indented JSON, with [`write_private`].
pub fn write_json(path: &Path, value: &impl serde::Serialize) -> Result<(), FileError> {
    write_private(path, &serde_json::to_vec_pretty(value).map_err(|why| failed("write", path)(why.into()))?)
}

/// The user and group that must still be able to read a file after root has replaced it.
fn inherited_owner(path: &Path) -> Option<(u32, u32)> {
    let dir = fs::metadata(path.parent()?).ok().filter(|dir| dir.mode() & 0o002 == 0)?;
    // In a shared directory, another user may have planted the old file.
    let old = fs::metadata(path).ok().filter(|old| old.uid() != 0 && dir.mode() & 0o020 == 0);
    let model = old.unwrap_or(dir);
    Some((model.uid(), model.gid()))
}

/// The canonical form of a path, which need not exist.
pub fn resolve(path: &Path) -> PathBuf {
    let written = std::path::absolute(path).unwrap_or_else(|_| path.to_owned());
    let mut resolved = PathBuf::new();
    for part in written.components() {
        match part {
            Component::ParentDir => drop(resolved.pop()),
            part => resolved.push(part),
        }
        resolved = fs::canonicalize(&resolved).unwrap_or(resolved);
    }
    resolved
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::{PermissionsExt, chown};

    use super::*;

    #[test]
    fn mode_and_owner_are_not_inherited_from_a_planted_file() {
        let dir = tempfile::tempdir().unwrap();
        fs::set_permissions(&dir, fs::Permissions::from_mode(0o775)).unwrap();
        let (path, user) = (dir.path().join("kubeconfig"), rustix::process::geteuid());
        for planted in [&path, &path.with_extension("new")] {
            fs::write(planted, "").unwrap();
            chown(planted, user.is_root().then_some(65534), None).unwrap();
        }
        write_private(&path, b"key").unwrap();
        let written = fs::metadata(&path).unwrap();
        assert_eq!((written.uid(), written.mode() & 0o777), (user.as_raw(), 0o600));
    }

    #[test]
    fn root_exports_nothing_to_a_planted_directory() {
        let shared = tempfile::tempdir().unwrap();
        fs::set_permissions(&shared, fs::Permissions::from_mode(0o1777)).unwrap();
        let (dir, is_root) = (shared.path().join("keys"), rustix::process::geteuid().is_root());
        export_private(&dir.join("first"), b"key").unwrap();
        chown(&dir, is_root.then_some(65534), None).unwrap();
        assert_eq!(export_private(&dir.join("second"), b"key").is_err(), is_root);
        assert_eq!(export_private(&dir.join("below/third"), b"key").is_err(), is_root);
        assert_eq!(dir.join("below").exists(), !is_root);
    }

    #[test]
    fn a_directory_cannot_be_planted_after_its_check() {
        let shared = tempfile::tempdir().unwrap();
        let dir = shared.path().join("clusters/one");
        create_trusted_dir(&dir).unwrap();
        assert_eq!(fs::create_dir(&dir).unwrap_err().kind(), io::ErrorKind::AlreadyExists);
    }
}
