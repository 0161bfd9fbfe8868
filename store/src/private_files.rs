//! Creates files and directories that only their owner may read (modes 0600 and 0700).
//!
//! What a member writes may hold secrets: values of keys, and the hashes of passwords. A directory that only its owner
//! may enter protects everything in it, also what the database engine writes. Files in other places, like backups, are
//! created with a mode of their own.

use std::fs::{self, DirBuilder, File, OpenOptions, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt, PermissionsExt};
use std::path::Path;

use rustix::fs::OFlags;

/// The bits of a mode that are for others than the owner.
const OTHERS: u32 = 0o077;

/// Creates a directory, unless it is there. Missing directories above it are created with the usual mode.
pub fn create_dir(path: &Path) -> io::Result<()> {
    if let Some(above) = path.parent() {
        fs::create_dir_all(above)?;
    }
    DirBuilder::new().recursive(true).mode(0o700).create(path)
}

/// Creates a directory. If it is there already and others may enter it, they no longer may.
pub fn restrict_dir(path: &Path) -> io::Result<()> {
    create_dir(path)?;
    if let Some(mode) = mode_open_to_others(path)? {
        // This fails for a user who is not the owner, but may be allowed to work in the directory.
        drop(fs::set_permissions(path, Permissions::from_mode(mode & !OTHERS)));
    }
    Ok(())
}

/// The mode of a file or directory, if it lets others than the owner read, change or enter it.
pub fn mode_open_to_others(path: &Path) -> io::Result<Option<u32>> {
    let mode = fs::metadata(path)?.mode() & 0o7777;
    Ok((mode & OTHERS != 0).then_some(mode))
}

/// Creates a working directory with a predictable name, in a place where other users may be able to write. An existing
/// one is reused only if it is not a link and belongs to the current user.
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

/// Creates a file, or empties the one that is there. Refuses a symbolic link, and does not wait for a FIFO.
pub fn create_file(path: &Path) -> io::Result<File> {
    let flags = (OFlags::NOFOLLOW | OFlags::NONBLOCK).bits().cast_signed();
    OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).custom_flags(flags).open(path)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_made_is_for_its_owner_alone() {
        let scratch = tempfile::tempdir().unwrap();
        let (above, inside) = (scratch.path().join("above"), scratch.path().join("above/inside"));
        create_dir(&inside).unwrap();
        drop(create_file(&inside.join("file")).unwrap());
        assert_eq!(mode_open_to_others(&inside).unwrap(), None);
        assert_eq!(mode_open_to_others(&inside.join("file")).unwrap(), None);
        fs::set_permissions(&above, Permissions::from_mode(0o755)).unwrap();
        create_dir(&above).unwrap();
        assert_eq!(mode_open_to_others(&above).unwrap(), Some(0o755), "somebody else's");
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
