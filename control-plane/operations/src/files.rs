//! Files that only their owner may read, such as keys.

use std::{
    fs, io,
    os::unix::fs::{DirBuilderExt, MetadataExt},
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

/// Replaces a file atomically and durably, readable by the owner only. Written by root, it keeps its owner, or gets that of its directory.
pub fn write_private(path: &Path, bytes: &[u8]) -> Result<(), FileError> {
    let failed = |source| FileError { action: "write", path: path.to_owned(), source };
    if let Some(dir) = path.parent() {
        make_dir(dir)?;
    }
    let owner = inherited_owner(path).filter(|(uid, _)| *uid != 0 && rustix::process::geteuid().is_root());
    let (uid, gid) = owner.unzip();
    durable_file::Options::new().owner(uid, gid).write(path, bytes).map_err(failed)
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
    fn a_file_planted_in_a_shared_directory_lends_neither_mode_nor_owner() {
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
}
