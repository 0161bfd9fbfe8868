//! Atomic updates of a volume's files, with the layout of upstream's atomic writer:
//!
//! ```text
//! <volume>/..2026_11_20_12_00_00.123456789/   the files
//! <volume>/..data -> ..2026_11_20_...         swapped by rename
//! <volume>/key -> ..data/key                  one link per top-level name
//! ```
//!
//! A reader sees the old files or the new ones. A crash between any two steps leaves the old state in place
//! and at most a stray directory, which the next write removes.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs, io,
    os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt, symlink},
    path::{Path, PathBuf},
    time::UNIX_EPOCH,
};

use jiff::Timestamp;

use super::payload::{File, Payload};

const DATA: &str = "..data";
const DATA_NEXT: &str = "..data_tmp";

/// Atomically replaces a volume's files with `payload`. Returns whether anything changed. `prepare` sets
/// their ownership before they are published.
pub fn write(
    volume: &Path,
    payload: &Payload,
    now: Timestamp,
    prepare: impl FnOnce() -> io::Result<()>,
) -> io::Result<bool> {
    let current = fs::read_link(volume.join(DATA)).ok();
    if current.as_ref().is_some_and(|dir| is_up_to_date(&volume.join(dir), payload)) {
        return link_names(volume, payload).map(|()| false);
    }
    let fresh = fresh_dir(volume, now)?;
    for (path, file) in payload {
        put(&fresh, path, file)?;
    }
    prepare()?;
    let name = fresh.file_name().map(PathBuf::from).ok_or_else(|| io::Error::other("no directory name"))?;
    let next = volume.join(DATA_NEXT);
    super::ignore_missing(fs::remove_file(&next))?;
    symlink(&name, &next)?;
    fs::rename(&next, volume.join(DATA))?;
    link_names(volume, payload)?;
    remove_stray(volume, &name)?;
    Ok(true)
}

/// Whether a volume's files have been published at least once.
pub(super) fn is_written(volume: &Path) -> bool {
    volume.join(DATA).is_symlink()
}

/// Creates a file to use as a mount point inside a volume. Its mtime is set to the Unix epoch to distinguish
/// it from the files that the volume projects. Otherwise the extra file would cause the volume to be
/// rewritten, which would detach the mount.
pub(super) fn create_mount_point(path: &Path) -> io::Result<()> {
    fs::File::create_new(path)?.set_modified(UNIX_EPOCH)
}

fn fresh_dir(volume: &Path, now: Timestamp) -> io::Result<PathBuf> {
    let stamp = now.strftime("..%Y_%m_%d_%H_%M_%S").to_string();
    for attempt in 0..u32::MAX {
        let dir = volume.join(format!("{stamp}.{:09}{attempt}", now.subsec_nanosecond().unsigned_abs()));
        match fs::DirBuilder::new().mode(0o755).create(&dir) {
            Err(e) if e.kind() == io::ErrorKind::AlreadyExists => {}
            Err(e) => return Err(e),
            Ok(()) => return fs::set_permissions(&dir, fs::Permissions::from_mode(0o755)).map(|()| dir),
        }
    }
    Err(io::Error::other("no free directory name"))
}

fn put(dir: &Path, path: &str, file: &File) -> io::Result<()> {
    let full = dir.join(path);
    if let Some(parent) = full.parent() {
        fs::create_dir_all(parent)?;
    }
    // Create with mode 0600: containers can already access this directory, and the file may be a private key.
    let mut closed = fs::OpenOptions::new().write(true).create_new(true).mode(0o600).open(&full)?;
    io::Write::write_all(&mut closed, &file.data)?;
    if file.owner.is_some() {
        std::os::unix::fs::chown(&full, file.owner, None)?;
    }
    fs::set_permissions(&full, fs::Permissions::from_mode(file.mode))
}

/// Whether a directory already has exactly these files, with these contents. Modes are not compared,
/// because a pod cannot change them and `fsGroup` widens them.
fn is_up_to_date(dir: &Path, payload: &Payload) -> bool {
    let mut present = BTreeSet::new();
    if list(dir, Path::new(""), &mut present).is_err() || present.len() != payload.len() {
        return false;
    }
    payload.iter().all(|(path, file)| fs::read(dir.join(path)).is_ok_and(|data| data == file.data))
}

fn list(dir: &Path, below: &Path, out: &mut BTreeSet<PathBuf>) -> io::Result<()> {
    for entry in fs::read_dir(dir.join(below))? {
        let entry = entry?;
        let path = below.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            list(dir, &path, out)?;
        } else if entry.metadata()?.modified()? != UNIX_EPOCH {
            out.insert(path);
        }
    }
    Ok(())
}

/// Creates a symlink in the volume root for each top-level file or directory in `payload`, and removes stale
/// symlinks.
fn link_names(volume: &Path, payload: &Payload) -> io::Result<()> {
    let names: BTreeMap<&str, Option<u32>> = payload
        .iter()
        .filter_map(|(path, file)| Some((path.split('/').find(|p| !p.is_empty())?, file.owner)))
        .collect();
    for (name, owner) in &names {
        let link = volume.join(name);
        if fs::symlink_metadata(&link).is_err() {
            symlink(Path::new(DATA).join(name), &link)?;
            if owner.is_some() {
                std::os::unix::fs::lchown(&link, *owner, None)?;
            }
        }
    }
    for entry in fs::read_dir(volume)? {
        let entry = entry?;
        let name = entry.file_name();
        let text = name.to_string_lossy();
        if !text.starts_with("..") && !names.contains_key(text.as_ref()) && entry.file_type()?.is_symlink() {
            fs::remove_file(entry.path())?;
        }
    }
    Ok(())
}

fn remove_stray(volume: &Path, current: &Path) -> io::Result<()> {
    for entry in fs::read_dir(volume)? {
        let entry = entry?;
        let name = entry.file_name();
        let text = name.to_string_lossy();
        let stray = text.starts_with("..") && !text.starts_with(DATA) && Path::new(&name) != current;
        if stray && entry.file_type()?.is_dir() {
            fs::remove_dir_all(entry.path())?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::{fs, io, path::Path};

    use jiff::Timestamp;

    use super::{File, Payload, write};

    fn put(path: &Path, payload: &Payload) -> bool {
        write(path, payload, Timestamp::UNIX_EPOCH, || Ok(())).unwrap()
    }

    fn payload(files: &[(&str, &str)]) -> Payload {
        files
            .iter()
            .map(|(p, d)| ((*p).to_owned(), File { data: d.as_bytes().to_vec(), mode: 0o640, owner: None }))
            .collect()
    }

    #[test]
    fn files_update_atomically_and_old_ones_are_removed() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path();
        let early = payload(&[("a", "1"), ("sub/b", "2")]);
        assert!(put(path, &early));
        assert_eq!(fs::read_to_string(path.join("sub/b")).unwrap(), "2");
        assert!(!put(path, &early), "the same files again change nothing");
        fs::set_permissions(path.join("a"), super::PermissionsExt::from_mode(0o740)).unwrap();
        assert!(!put(path, &early), "a widened mode is not a change");
        let target = fs::read_link(path.join("..data")).unwrap();
        assert!(put(path, &payload(&[("a", "3"), ("c", "4")])));
        assert_ne!(fs::read_link(path.join("..data")).unwrap(), target);
        assert_eq!(fs::read_to_string(path.join("a")).unwrap(), "3");
        assert_eq!(fs::read_to_string(path.join("c")).unwrap(), "4");
        assert!(fs::symlink_metadata(path.join("sub")).is_err());
        let names =
            fs::read_dir(path).unwrap().map(|e| e.unwrap().file_name().to_string_lossy().into_owned());
        let stamped = names.filter(|n| n.starts_with("..") && n != "..data");
        assert_eq!(stamped.count(), 1, "the files of before are gone");
    }

    #[test]
    fn files_that_could_not_be_prepared_are_not_shown() {
        let dir = tempfile::tempdir().unwrap();
        let (early, late) = (payload(&[("a", "1")]), payload(&[("a", "2")]));
        put(dir.path(), &early);
        let failed = || Err(io::Error::other("no owner"));
        assert!(write(dir.path(), &late, Timestamp::UNIX_EPOCH, failed).is_err());
        assert_eq!(fs::read_to_string(dir.path().join("a")).unwrap(), "1");
        // After a failed write, as after a crash, the next attempt repeats the whole write.
        assert!(put(dir.path(), &late));
        assert_eq!(fs::read_to_string(dir.path().join("a")).unwrap(), "2");
    }

    #[test]
    fn a_mount_point_is_not_a_change() {
        let dir = tempfile::tempdir().unwrap();
        super::create_mount_point(&dir.path().join("mounted")).unwrap();
        assert!(super::is_up_to_date(dir.path(), &Payload::new()));
        fs::write(dir.path().join("removed-key"), "").unwrap();
        assert!(!super::is_up_to_date(dir.path(), &Payload::new()));
    }

    #[test]
    fn a_symlink_has_the_owner_of_its_file() {
        let dir = tempfile::tempdir().unwrap();
        if std::os::unix::fs::chown(dir.path(), Some(7), None).is_err() {
            test_support::skip("the right to change owners");
            return;
        }
        let token = File { data: Vec::new(), mode: 0o600, owner: Some(7) };
        put(dir.path(), &Payload::from([("token".to_owned(), token)]));
        let link = fs::symlink_metadata(dir.path().join("token")).unwrap();
        assert_eq!(std::os::unix::fs::MetadataExt::uid(&link), 7);
    }
}
