//! Files that only their owner may read, such as keys.

use std::{
    fs,
    io::{self, Write as _},
    os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, fchown},
    path::{Component, Path, PathBuf},
};

/// A file could not be read or written.
#[derive(Debug, thiserror::Error)]
#[error("cannot {action} {path}", path = path.display())]
pub struct FileError {
    /// What was being done, such as `read`.
    pub action: &'static str,
    /// The file or directory.
    pub path: PathBuf,
    /// The cause.
    pub source: io::Error,
}

/// Makes a directory and its parents, readable by the owner only.
pub fn make_dir(path: &Path) -> Result<(), FileError> {
    let made = fs::DirBuilder::new().recursive(true).mode(0o700).create(path);
    made.map_err(|source| FileError { action: "make directory", path: path.to_owned(), source })
}

/// Replaces a file atomically, readable by the owner only. Written by root, it keeps its owner, or gets that of its directory.
pub fn write_private(path: &Path, bytes: &[u8]) -> Result<(), FileError> {
    let failed = |source| FileError { action: "write", path: path.to_owned(), source };
    if let Some(dir) = path.parent() {
        make_dir(dir)?;
    }
    let mut temporary = path.as_os_str().to_owned();
    temporary.push(".new");
    let mut file = fs::OpenOptions::new()
        .write(true)
        .create(true)
        .truncate(true)
        .mode(0o600)
        .custom_flags(rustix::fs::OFlags::NOFOLLOW.bits().cast_signed())
        .open(&temporary)
        .map_err(failed)?;
    // What root writes for a server without root, or for a user, must stay readable for them.
    // In a directory such as /tmp, anybody may have made the old file.
    let dir = path.parent().and_then(|dir| fs::metadata(dir).ok()).filter(|dir| dir.mode() & 0o002 == 0);
    let model = dir.map(|dir| fs::metadata(path).ok().filter(|old| old.uid() != 0).unwrap_or(dir));
    if let Some(model) = model.filter(|model| model.uid() != 0 && rustix::process::geteuid().is_root()) {
        fchown(&file, Some(model.uid()), Some(model.gid())).map_err(failed)?;
    }
    file.write_all(bytes).and_then(|()| file.sync_all()).map_err(failed)?;
    fs::rename(&temporary, path).map_err(failed)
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
