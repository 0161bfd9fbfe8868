//! Preserves the data of a damaged member that is replaced by a new one in the same directory.
//!
//! The log and database are moved to `set-aside/` for diagnosis. They are deleted when the disk fills up or
//! the member is replaced again.

use std::io;
use std::path::Path;
use std::time::SystemTime;

use super::{Identity, SUBDIRECTORIES, identity};
use crate::private_files;

const DIRECTORY: &str = "set-aside";

/// Moves the log and database aside and records the new member's identity.
pub fn replace_member(directory: &Path, new: Identity, cluster_token: &str) -> io::Result<()> {
    move_data(directory)?;
    identity::write(directory, new, cluster_token)
}

/// Moves the log and database aside.
pub fn move_data(directory: &Path) -> io::Result<()> {
    delete(directory)?;
    let aside = directory.join(DIRECTORY);
    private_files::create_dir(&aside)?;
    for subdirectory in SUBDIRECTORIES {
        let path = directory.join(subdirectory);
        // If the subdirectory is a symlink or a mount point, leave it in place and delete its contents
        // instead.
        if path.exists() && (path.is_symlink() || std::fs::rename(&path, aside.join(subdirectory)).is_err()) {
            remove_content(&path)?;
        }
    }
    Ok(())
}

/// Returns when a damaged member in this directory was last replaced, if its data in `set-aside/` still
/// exists.
pub fn replaced_at(directory: &Path) -> Option<SystemTime> {
    std::fs::metadata(directory.join(DIRECTORY)).and_then(|aside| aside.modified()).ok()
}

/// Deletes `set-aside/`.
pub fn delete(directory: &Path) -> io::Result<()> {
    match std::fs::remove_dir_all(directory.join(DIRECTORY)) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// Empties a directory, except for `lost+found`.
pub fn remove_content(subdirectory: &Path) -> io::Result<()> {
    for entry in std::fs::read_dir(subdirectory)? {
        let entry = entry?;
        if entry.file_name() == "lost+found" {
            continue;
        }
        match entry.file_type()?.is_dir() {
            true => std::fs::remove_dir_all(entry.path())?,
            false => std::fs::remove_file(entry.path())?,
        }
    }
    Ok(())
}
