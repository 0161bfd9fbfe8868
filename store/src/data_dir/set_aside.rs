//! Preserves the data of a member that is replaced by a new one in the same directory.
//!
//! | name | holds |
//! |---|---|
//! | `set-aside/N/raft`, `set-aside/N/state` | the copy with the number `N` |
//! | `raft/set-aside/N`, `state/set-aside/N` | the same, if the subdirectory is a symlink or a mount point |
//! | `set-aside/moving` | the number of the copy that is being made. No member may run on the remaining data |
//!
//! Data is only renamed, so it stays on its file system, and an error or a crash loses nothing. Copies are
//! deleted when the disk fills up, or when there are more than [`SET_ASIDE_COPIES_MAX`].

use std::collections::BTreeSet;
use std::fs::{self, DirEntry};
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use durable_file::sync_directory;

use super::{Identity, RAFT, STATE, SUBDIRECTORIES, identity};
use crate::limits::SET_ASIDE_COPIES_MAX;
use crate::private_files;

const DIRECTORY: &str = "set-aside";
const MOVING: &str = "set-aside/moving";

/// Moves the log and database aside and records the new member's identity.
pub fn replace_member(directory: &Path, new: Identity, cluster_token: &str) -> io::Result<()> {
    move_data(directory)?;
    identity::write(directory, new, cluster_token)
}

/// Moves the log and database aside, or completes an interrupted move.
pub fn move_data(directory: &Path) -> io::Result<()> {
    let (aside, marker) = (directory.join(DIRECTORY), directory.join(MOVING));
    private_files::create_dir(&aside)?;
    sync_directory(directory)?;
    let number = match is_interrupted(directory)? {
        true => fs::read_to_string(&marker)?.parse().map_err(io::Error::other)?,
        false => copies(directory)?.last().map_or(1, |last| last.saturating_add(1)),
    };
    durable_file::write(&marker, number.to_string())?;
    for name in SUBDIRECTORIES {
        move_subdirectory(directory, name, &number.to_string())
            .map_err(|error| io::Error::new(error.kind(), format!("cannot set `{name}` aside: {error}")))?;
    }
    fs::remove_file(&marker)?;
    sync_directory(&aside)?;
    if let Err(error) = prune(directory) {
        tracing::warn!(%error, "failed to delete surplus set-aside data");
    }
    Ok(())
}

/// Whether a move has begun but not finished, so that the log or the database may be incomplete.
pub fn is_interrupted(directory: &Path) -> io::Result<bool> {
    directory.join(MOVING).try_exists()
}

/// Returns when a member in this directory was last replaced, if `set-aside/` still exists.
pub fn replaced_at(directory: &Path) -> Option<SystemTime> {
    fs::metadata(directory.join(DIRECTORY)).and_then(|aside| aside.modified()).ok()
}

/// Deletes all copies.
pub fn delete(directory: &Path) -> io::Result<()> {
    roots(directory).iter().try_for_each(|root| remove_tree(root))
}

/// Deletes the [`content`] of a subdirectory.
pub fn remove_content(subdirectory: &Path) -> io::Result<()> {
    content(subdirectory)?.iter().try_for_each(|entry| match entry.file_type()?.is_dir() {
        true => fs::remove_dir_all(entry.path()),
        false => fs::remove_file(entry.path()),
    })
}

/// Lists the entries of `raft/` or `state/` that belong to the current member.
pub(super) fn content(subdirectory: &Path) -> io::Result<Vec<DirEntry>> {
    let mut entries = list(subdirectory)?;
    entries.retain(|entry| entry.file_name() != "lost+found" && entry.file_name() != DIRECTORY);
    Ok(entries)
}

fn move_subdirectory(directory: &Path, name: &str, number: &str) -> io::Result<()> {
    let from = directory.join(name);
    let entries = content(&from)?;
    if entries.is_empty() {
        return Ok(());
    }
    if !from.is_symlink() {
        let copy = create_copy(directory, number)?;
        match fs::rename(&from, copy.join(name)) {
            // A mount point cannot be renamed.
            Err(error) if matches!(error.kind(), ErrorKind::ResourceBusy | ErrorKind::CrossesDevices) => {}
            Err(error) => return Err(error),
            Ok(()) => return sync_directory(&copy).and_then(|()| sync_directory(directory)),
        }
    }
    let copy = create_copy(&from, number)?;
    for entry in entries {
        let to = copy.join(entry.file_name());
        // A rename would overwrite a file.
        if to.try_exists()? {
            return Err(io::Error::new(ErrorKind::AlreadyExists, format!("{} exists", to.display())));
        }
        fs::rename(entry.path(), to)?;
    }
    sync_directory(&copy).and_then(|()| sync_directory(&from))
}

/// Durably creates `set-aside/NUMBER` in `parent`.
fn create_copy(parent: &Path, number: &str) -> io::Result<PathBuf> {
    let root = parent.join(DIRECTORY);
    let copy = root.join(number);
    private_files::create_dir(&root)?;
    private_files::create_dir(&copy)?;
    sync_directory(&root)?;
    sync_directory(parent)?;
    Ok(copy)
}

/// Deletes the smallest copies beyond the limit, but never the newest. Deleting by age would let a series of
/// members that received nothing displace the only copy with data.
fn prune(directory: &Path) -> io::Result<()> {
    let parts = |number: u64| roots(directory).map(|root| root.join(number.to_string()));
    let mut older = Vec::new();
    for number in copies(directory)?.into_iter().rev().skip(1) {
        older.push((parts(number).iter().map(|part| size_bytes(part)).sum::<io::Result<u64>>()?, number));
    }
    older.sort_unstable();
    let surplus = older.into_iter().rev().skip(SET_ASIDE_COPIES_MAX - 1);
    surplus.flat_map(|(_, number)| parts(number)).try_for_each(|part| remove_tree(&part))
}

/// Returns the numbers of the existing copies.
fn copies(directory: &Path) -> io::Result<BTreeSet<u64>> {
    let mut numbers = BTreeSet::new();
    for root in roots(directory) {
        numbers.extend(list(&root)?.iter().filter_map(|copy| copy.file_name().to_str()?.parse::<u64>().ok()));
    }
    Ok(numbers)
}

fn roots(directory: &Path) -> [PathBuf; 3] {
    [directory.join(RAFT), directory.join(STATE), directory.to_owned()].map(|parent| parent.join(DIRECTORY))
}

fn size_bytes(directory: &Path) -> io::Result<u64> {
    let size = |entry: &DirEntry| match entry.metadata()? {
        found if found.is_dir() => size_bytes(&entry.path()),
        found => Ok(found.len()),
    };
    list(directory)?.iter().map(size).sum()
}

/// Lists a directory that may be missing. A dangling symlink is an error, because its disk may return.
fn list(directory: &Path) -> io::Result<Vec<DirEntry>> {
    match fs::read_dir(directory) {
        Err(error) if error.kind() == ErrorKind::NotFound && !directory.is_symlink() => Ok(Vec::new()),
        entries => entries?.collect(),
    }
}

fn remove_tree(directory: &Path) -> io::Result<()> {
    match fs::remove_dir_all(directory) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::data_dir::damage;
    use crate::data_dir::replica::{self, Content};

    /// Returns a data directory whose `state` is a symlink, and the link's target.
    fn linked() -> (tempfile::TempDir, tempfile::TempDir) {
        let (scratch, disk) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
        std::os::unix::fs::symlink(disk.path(), scratch.path().join(STATE)).unwrap();
        (scratch, disk)
    }

    fn write(directory: &Path, files: &[&str], text: &str) {
        for file in files.iter().map(|file| directory.join(file)) {
            fs::create_dir_all(file.parent().unwrap()).unwrap();
            fs::write(file, text).unwrap();
        }
    }

    fn copy(directory: &Path, number: u64) -> [String; 2] {
        [format!("set-aside/{number}/raft/log"), format!("state/set-aside/{number}/db")]
            .map(|file| fs::read_to_string(directory.join(file)).unwrap())
    }

    #[test]
    fn the_newest_and_the_largest_copies_are_kept_even_behind_a_link() {
        let (scratch, disk) = linked();
        let directory = scratch.path();
        for text in ["precious", "a", "bb", "c", ""] {
            write(directory, &["raft/log", "state/db"], text);
            replica::vacate(directory).unwrap();
            assert_eq!(replica::content(directory).unwrap(), Content::Remains);
        }
        remove_content(&directory.join(STATE)).unwrap();
        assert_eq!(copies(directory).unwrap(), BTreeSet::from([1, 3, 5]));
        assert_eq!(copy(directory, 1), ["precious"; 2]);
        delete(directory).unwrap();
        assert!(list(disk.path()).unwrap().is_empty() && replaced_at(directory).is_none());
    }

    #[test]
    fn a_failed_move_deletes_nothing_and_is_completed_later() {
        for obstacle in ["set-aside/1/raft/other", "state/set-aside/1/db"] {
            let (scratch, _disk) = linked();
            let directory = scratch.path();
            write(directory, &["raft/log", "state/db", "member.json", "creating"], "precious");
            write(directory, &[MOVING, obstacle], "1");
            replica::vacate(directory).unwrap_err();
            assert_eq!(replica::content(directory).unwrap(), Content::Remains, "{obstacle}");
            damage::check(directory).unwrap_err();

            fs::remove_file(directory.join(obstacle)).unwrap();
            replica::vacate(directory).unwrap();
            assert_eq!(copy(directory, 1), ["precious"; 2], "{obstacle}");
            damage::check(directory).unwrap();
        }
    }

    #[test]
    fn a_dangling_link_is_not_taken_for_an_empty_directory() {
        let (scratch, disk) = linked();
        drop(disk);
        replica::content(scratch.path()).unwrap_err();
        replica::vacate(scratch.path()).unwrap_err();
    }
}
