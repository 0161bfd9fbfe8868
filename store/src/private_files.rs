//! Creates files and directories that only their owner may read (modes 0600 and 0700).
//!
//! A member's files may contain secrets: values and password hashes. An owner-only directory protects all of
//! its content, including the engine's files. Files elsewhere, such as backups, get restrictive permissions
//! individually.

use std::fs::{self, DirBuilder, File, OpenOptions, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;

use rustix::fs::OFlags;

/// The group and other permission bits.
const OTHERS: u32 = 0o077;

/// Creates an owner-only directory if it does not exist. Missing parents get the default mode.
pub fn create_dir(path: &Path) -> io::Result<()> {
    if let Some(above) = path.parent() {
        fs::create_dir_all(above)?;
    }
    DirBuilder::new().recursive(true).mode(0o700).create(path)
}

/// Creates an owner-only directory, or removes group and other permissions from an existing one.
pub fn restrict_dir(path: &Path) -> io::Result<()> {
    create_dir(path)?;
    if let Some(mode) = mode_open_to_others(path)? {
        // Ignore failure: a non-owner cannot change the mode but may still be able to use the directory.
        drop(fs::set_permissions(path, Permissions::from_mode(mode & !OTHERS)));
    }
    Ok(())
}

/// Returns the mode of a file or directory if it has any group or other permissions.
pub fn mode_open_to_others(path: &Path) -> io::Result<Option<u32>> {
    let mode = fs::metadata(path)?.mode() & 0o7777;
    Ok((mode & OTHERS != 0).then_some(mode))
}

/// Creates a working directory at a predictable path whose parent may be writable by other users. An existing
/// directory is reused only if it is not a symlink and is owned by the current user.
pub fn create_work_dir(path: &Path) -> io::Result<()> {
    if let Some(above) = path.parent() {
        fs::create_dir_all(above)?;
    }
    let is_own = |found: fs::Metadata| found.is_dir() && found.uid() == rustix::process::geteuid().as_raw();
    match DirBuilder::new().mode(0o700).create(path) {
        Err(_) if fs::symlink_metadata(path).is_ok_and(is_own) => Ok(()),
        created => created,
    }
}

/// Creates or truncates a file. Rejects symlinks and does not block on a FIFO.
pub fn create_file(path: &Path) -> io::Result<File> {
    let flags = (OFlags::NOFOLLOW | OFlags::NONBLOCK).bits().cast_signed();
    OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).custom_flags(flags).open(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn created_files_are_owner_only() {
        let scratch = tempfile::tempdir().unwrap();
        let (above, inside) = (scratch.path().join("above"), scratch.path().join("above/inside"));
        create_dir(&inside).unwrap();
        drop(create_file(&inside.join("file")).unwrap());
        assert_eq!(mode_open_to_others(&inside).unwrap(), None);
        assert_eq!(mode_open_to_others(&inside.join("file")).unwrap(), None);
        fs::set_permissions(&above, Permissions::from_mode(0o755)).unwrap();
        create_dir(&above).unwrap();
        assert_eq!(mode_open_to_others(&above).unwrap(), Some(0o755), "an existing mode is kept");
        restrict_dir(&above).unwrap();
        assert_eq!(mode_open_to_others(&above).unwrap(), None);
    }

    #[test]
    fn planted_links_are_not_followed() {
        let shared = tempfile::tempdir().unwrap();
        let [victim, lock, draft] = ["victim", "lock", "draft"].map(|name| shared.path().join(name));
        create_work_dir(&victim).unwrap();
        fs::write(victim.join("file"), "precious").unwrap();
        std::os::unix::fs::symlink(victim.join("file"), &lock).unwrap();
        std::os::unix::fs::symlink(&victim, &draft).unwrap();
        assert!(create_file(&lock).is_err() && create_work_dir(&draft).is_err());
        create_work_dir(&victim).unwrap();
        assert_eq!(fs::read(victim.join("file")).unwrap(), b"precious");
    }
}
