//! A backup directory. Every backup is a full backup, but identical files are stored only once.
//!
//! ```text
//! lock
//! files/<SHA-256 in hex>          an engine file, shared by all backups that contain it
//! backups/<name>.json             the manifest; written last, so a backup appears atomically
//! ```
//!
//! RocksDB files are immutable, so most files of a backup already exist from the previous one. A file with
//! unchanged name, size, mtime and inode is not read again. Old backups are removed as a whole, and a file is
//! removed with the last backup that references it. The memory engine has a single file, so
//! its backups are not incremental.
//!
//! Every member, leader or follower, backs up to its own disk. A backup therefore needs neither the network
//! nor a quorum, and survives the loss of all other members.

use std::collections::{BTreeSet, HashMap};
use std::fs::{self, File};
use std::io::{Read, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use super::export::Origin;
use super::file::{self, Draft, sync_directory};
use super::{Error, Header};
use crate::engine;
use crate::limits::{BACKUP_COPY_BYTES, BACKUP_FILES_MAX};
use crate::machine::Machine;
use crate::mvcc::meta;
use crate::{data_dir, private_files};

const FORMAT: u32 = 1;

/// The metadata and file list of a backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Manifest {
    /// The manifest format version.
    pub format: u32,
    /// The ID of the source cluster.
    pub cluster_id: u64,
    /// The ID of the source member.
    pub member_id: u64,
    /// Creation time, in milliseconds since the Unix epoch.
    pub made_unix_ms: u64,
    /// The newest revision in the backup.
    pub revision: i64,
    /// The oldest revision that can be restored.
    pub compacted: i64,
    /// The storage engine files in this backup.
    pub files: Vec<Part>,
}

/// A file in a backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Part {
    /// The file name in the engine's directory.
    pub name: String,
    /// The file size in bytes.
    pub size: u64,
    /// The hex-encoded SHA-256, which is also the file name in the backup directory.
    pub sha256: String,
    /// The inode and mtime (seconds, nanoseconds) of the source file. The next backup uses them to detect
    /// unchanged files.
    pub place: (u64, i64, i64),
}

/// The backup retention policy.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Retention {
    /// Keep this many of the newest backups.
    Count(usize),
    /// Keep backups younger than this many seconds, and always the newest.
    Seconds(u64),
}

/// A summary of a completed backup.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BackupSummary {
    /// The name of the backup.
    pub name: String,
    /// The newest revision in the backup.
    pub revision: i64,
    /// Total size of the backup's files in bytes.
    pub bytes: u64,
    /// Size in bytes of the files not shared with an earlier backup.
    pub bytes_new: u64,
    /// The number of backups removed by the retention policy.
    pub removed: usize,
}

/// An open backup directory, locked against other processes.
pub struct Directory {
    root: PathBuf,
    _lock: File,
}

impl Directory {
    /// Opens or creates a backup directory.
    pub fn open(root: &Path) -> Result<Self, Error> {
        let lock = data_dir::lock(root).map_err(|error| Error::Refused(error.to_string()))?;
        for part in ["files", "backups"] {
            let path = root.join(part);
            // Reject symlinks, because pruning would delete files in the link's target.
            if path.is_symlink() {
                return Err(Error::Refused(format!("{} is a symbolic link", path.display())));
            }
            private_files::create_dir(&path).map_err(Error::file("create", &path))?;
        }
        Ok(Self { root: root.to_owned(), _lock: lock })
    }

    /// Opens an existing backup directory.
    pub fn existing(root: &Path) -> Result<Self, Error> {
        if !root.join("backups").is_dir() {
            let detail = format!(
                "{} is not a backup directory (--backup-dir): it has no backups subdirectory",
                root.display()
            );
            return Err(Error::Refused(detail));
        }
        Self::open(root)
    }

    /// Returns the backup names, oldest first.
    pub fn names(&self) -> Result<Vec<String>, Error> {
        let path = self.root.join("backups");
        let mut names = Vec::new();
        for entry in fs::read_dir(&path).map_err(Error::file("list", &path))? {
            let entry = entry.map_err(Error::file("list", &path))?;
            let name = entry.file_name().to_string_lossy().into_owned();
            names.extend(name.strip_suffix(".json").map(str::to_owned));
        }
        names.sort_unstable();
        Ok(names)
    }

    /// Reads and validates the manifest of a backup.
    pub fn manifest(&self, name: &str) -> Result<Manifest, Error> {
        let path = self.manifest_path(name);
        let content = fs::read(&path).map_err(Error::file("read", &path))?;
        let manifest: Manifest = serde_json::from_slice(&content)
            .map_err(|error| Error::Refused(format!("{} is damaged: {error}", path.display())))?;
        let plain = |part: &Part| {
            let hex = part.sha256.len() == 64 && part.sha256.bytes().all(|byte| byte.is_ascii_hexdigit());
            hex && !part.name.contains('/') && !part.name.starts_with('.')
        };
        if manifest.format != FORMAT || !manifest.files.iter().all(plain) {
            return Err(Error::Refused(format!("{} is not a backup of format {FORMAT}", path.display())));
        }
        Ok(manifest)
    }

    fn manifest_path(&self, name: &str) -> PathBuf {
        self.root.join("backups").join(format!("{name}.json"))
    }

    fn file_path(&self, sha256: &str) -> PathBuf {
        self.root.join("files").join(sha256)
    }

    /// Backs up a member's state. The engine first writes a checkpoint to `scratch`, which must be empty or
    /// absent and is removed afterward. `check_space` receives the number of new bytes and may reject the
    /// backup. Blocks, and fails if the member shuts down in the meantime.
    pub fn back_up(
        &self,
        machine: &Machine,
        origin: Origin,
        scratch: &Path,
        check_space: impl FnOnce(u64) -> Result<(), Error>,
    ) -> Result<BackupSummary, Error> {
        remove(scratch)?;
        let checkpoint = machine.engine().checkpoint(scratch, &meta::revisions_key()).map_err(Error::from);
        let ends = || machine.is_ending();
        let added =
            checkpoint.and_then(|now| self.copy_files(scratch, now.as_deref(), origin, check_space, &ends));
        remove(scratch)?;
        added
    }

    fn copy_files(
        &self,
        image: &Path,
        now: Option<&[u8]>,
        origin: Origin,
        check_space: impl FnOnce(u64) -> Result<(), Error>,
        ends: &dyn Fn() -> bool,
    ) -> Result<BackupSummary, Error> {
        let revisions = now.map(meta::decode_revisions).transpose()?.unwrap_or_default();
        let known = self.previous_hashes(origin.member_id)?;
        let found = list(image)?;
        let is_new =
            |(name, place, size): &&FileIdentity| !known.contains_key(&(name.clone(), *place, *size));
        check_space(found.iter().filter(is_new).map(|(_, _, size)| size).sum())?;
        let (mut files, mut bytes, mut bytes_new) = (Vec::new(), 0, 0);
        for (name, place, size) in found {
            let sha256 = match known.get(&(name.clone(), place, size)) {
                Some(sha256) => sha256.clone(),
                None => {
                    bytes_new += size;
                    self.copy(&image.join(&name), ends)?
                }
            };
            bytes += size;
            files.push(Part { name, size, sha256, place });
        }
        let Origin { cluster_id, member_id, made_unix_ms } = origin;
        let (revision, compacted) = (revisions.current, revisions.compacted);
        let manifest =
            Manifest { format: FORMAT, cluster_id, member_id, made_unix_ms, revision, compacted, files };
        // The name must sort after all existing backups, even if the clock went backward.
        let newest = self.names()?.last().and_then(|name| parse_timestamp(name));
        let after = newest.map_or(0, |newest| newest.saturating_add(1));
        let name = format!("{:014}-{revision}", made_unix_ms.max(after));
        let content = serde_json::to_vec_pretty(&manifest)
            .map_err(|error| Error::Refused(format!("the manifest cannot be written: {error}")))?;
        let mut draft = Draft::create(&self.manifest_path(&name))?;
        draft.write(&content)?;
        draft.finish()?;
        Ok(BackupSummary { name, revision, bytes, bytes_new, removed: 0 })
    }

    /// Returns the hashes of the files in this member's last backup, keyed by file identity.
    fn previous_hashes(&self, member_id: u64) -> Result<HashMap<FileIdentity, String>, Error> {
        let Some(newest) = self.names()?.pop() else { return Ok(HashMap::new()) };
        // If the last backup is unreadable, copy all files again.
        let Ok(manifest) = self.manifest(&newest) else { return Ok(HashMap::new()) };
        if manifest.member_id != member_id {
            return Ok(HashMap::new());
        }
        let files = manifest.files.into_iter();
        let here = files.filter(|part| {
            fs::metadata(self.file_path(&part.sha256)).is_ok_and(|found| found.len() == part.size)
        });
        Ok(here.map(|part| ((part.name, part.place, part.size), part.sha256)).collect())
    }

    /// Copies a file into the directory under its content hash, and returns the hash.
    fn copy(&self, from: &Path, ends: &dyn Fn() -> bool) -> Result<String, Error> {
        let draft_path = self.root.join("files").join("copy");
        let mut source = File::open(from).map_err(Error::file("open", from))?;
        let mut file =
            durable_file::Options::new().create(&draft_path).map_err(Error::file("create", &draft_path))?;
        let mut digest = Sha256::new();
        let mut buffer = vec![0; BACKUP_COPY_BYTES];
        loop {
            if ends() {
                return Err(Error::Refused("the member is shutting down".to_owned()));
            }
            let count = source.read(&mut buffer).map_err(Error::file("read", from))?;
            if count == 0 {
                break;
            }
            digest.update(&buffer[..count]);
            file.write_all(&buffer[..count]).map_err(Error::file("write", &draft_path))?;
        }
        let sha256 = hex(&digest.finalize());
        let path = self.file_path(&sha256);
        file.commit_as(&path).map_err(Error::file("write", &path))?;
        Ok(sha256)
    }

    /// Removes expired backups and unreferenced files. Returns the number of backups removed.
    pub fn retain(&self, retention: Retention, now_unix_ms: u64) -> Result<usize, Error> {
        let names = self.names()?;
        let keep = match retention {
            Retention::Count(count) => count.max(1),
            Retention::Seconds(seconds) => {
                let oldest = now_unix_ms.saturating_sub(seconds.saturating_mul(1000));
                // Remove at most one backup per call, because a brief forward clock jump would make all
                // backups look expired.
                self.count_since(&names, oldest).max(names.len().saturating_sub(1)).max(1)
            }
        };
        let gone = &names[..names.len().saturating_sub(keep)];
        for name in gone {
            let path = self.manifest_path(name);
            fs::remove_file(&path).map_err(Error::file("remove", &path))?;
        }
        sync_directory(&self.root.join("backups"))?;
        // Also remove any files left by failed backups.
        self.sweep()?;
        Ok(gone.len())
    }

    /// Counts the newest backups created at or after `oldest_unix_ms`.
    fn count_since(&self, names: &[String], oldest_unix_ms: u64) -> usize {
        for (younger, name) in names.iter().rev().enumerate() {
            // Stop at the first expired backup. If an earlier backup has a later timestamp, it was created
            // while the clock was ahead, so it is expired too.
            if self.manifest(name).is_ok_and(|manifest| manifest.made_unix_ms < oldest_unix_ms) {
                return younger;
            }
        }
        names.len()
    }

    /// Removes files that belong to no backup.
    fn sweep(&self) -> Result<(), Error> {
        let mut used = BTreeSet::new();
        for name in self.names()? {
            match self.manifest(&name) {
                Ok(manifest) => used.extend(manifest.files.into_iter().map(|part| part.sha256)),
                // Remove nothing, because any of the files might belong to the unreadable backup.
                Err(error) => {
                    tracing::warn!(name, %error, "cannot read a backup manifest; skipping removal of unreferenced files");
                    return Ok(());
                }
            }
        }
        let files = self.root.join("files");
        for entry in fs::read_dir(&files).map_err(Error::file("list", &files))? {
            let entry = entry.map_err(Error::file("list", &files))?;
            if !used.contains(entry.file_name().to_string_lossy().as_ref()) {
                fs::remove_file(entry.path()).map_err(Error::file("remove", &entry.path()))?;
            }
        }
        Ok(())
    }

    /// Verifies the hashes of all files in all backups and calls `found` for each problem. Returns the number
    /// of intact backups.
    pub fn verify(&self, mut found: impl FnMut(&str, String)) -> Result<usize, Error> {
        let mut checked: HashMap<String, Option<String>> = HashMap::new();
        let mut whole = 0;
        for name in self.names()? {
            let manifest = match self.manifest(&name) {
                Ok(manifest) => manifest,
                Err(error) => {
                    found(&name, error.to_string());
                    continue;
                }
            };
            let mut wrong = false;
            for part in manifest.files {
                let state =
                    checked.entry(part.sha256.clone()).or_insert_with(|| self.check_or_set_aside(&part));
                if let Some(detail) = state {
                    wrong = true;
                    found(&name, format!("{}: {detail}", part.name));
                }
            }
            whole += usize::from(!wrong);
        }
        Ok(whole)
    }

    /// Verifies a backup file and returns the problem, if any. A corrupt file is renamed so that the next
    /// backup does not reuse it. The next backup then copies the intact original from the member's database,
    /// which repairs all backups that share the file.
    fn check_or_set_aside(&self, part: &Part) -> Option<String> {
        let wrong = self.check(part).err()?;
        let path = self.file_path(&part.sha256);
        // Best effort: the rename fails if the file is missing or the disk is read-only.
        drop(fs::rename(&path, path.with_extension("damaged")));
        Some(wrong)
    }

    fn check(&self, part: &Part) -> Result<(), String> {
        let path = self.file_path(&part.sha256);
        let mut file = File::open(&path).map_err(|error| format!("{}: {error}", path.display()))?;
        let mut digest = Sha256::new();
        let mut buffer = vec![0; BACKUP_COPY_BYTES];
        let mut size = 0;
        loop {
            let count = file
                .read(&mut buffer)
                .map_err(|error| format!("{} at byte {size}: {error}", path.display()))?;
            if count == 0 {
                break;
            }
            size += count as u64;
            digest.update(&buffer[..count]);
        }
        if size != part.size {
            return Err(format!("{} has {size} bytes instead of {}", path.display(), part.size));
        }
        match hex(&digest.finalize()) {
            found if found == part.sha256 => Ok(()),
            found => Err(format!("{} has the hash {found}", path.display())),
        }
    }

    /// Converts a backup to a snapshot file at `image`. `scratch` must be on a disk with space for both the
    /// backup and the snapshot file.
    pub fn image(&self, name: &str, image: &Path, scratch: &Path) -> Result<Header, Error> {
        let manifest = self.manifest(name)?;
        remove(scratch)?;
        private_files::create_work_dir(scratch).map_err(Error::file("create", scratch))?;
        let database = scratch.join("checkpoint");
        private_files::create_dir(&database).map_err(Error::file("create", &database))?;
        let saved = self.assemble(&manifest, &database).and_then(|()| {
            let engine = engine::open_checkpoint(&database)?;
            let Manifest { cluster_id, member_id, made_unix_ms, .. } = manifest;
            file::save(engine.reader().as_ref(), Origin { cluster_id, member_id, made_unix_ms }, image)
        });
        remove(scratch)?;
        saved
    }

    fn assemble(&self, manifest: &Manifest, into: &Path) -> Result<(), Error> {
        for part in &manifest.files {
            self.check(part).map_err(|detail| Error::Refused(format!("the backup is damaged: {detail}")))?;
            let path = into.join(&part.name);
            fs::copy(self.file_path(&part.sha256), &path).map_err(Error::file("write", &path))?;
        }
        Ok(())
    }
}

/// Parses the timestamp in a backup name.
fn parse_timestamp(name: &str) -> Option<u64> {
    name.split('-').next()?.parse().ok()
}

/// Identifies an unchanged file by name, (inode, mtime) and size.
type FileIdentity = (String, (u64, i64, i64), u64);

fn list(image: &Path) -> Result<Vec<FileIdentity>, Error> {
    let mut found = Vec::new();
    for entry in fs::read_dir(image).map_err(Error::file("list", image))? {
        let entry = entry.map_err(Error::file("list", image))?;
        let metadata = entry.metadata().map_err(Error::file("stat", &entry.path()))?;
        let name = entry.file_name().to_string_lossy().into_owned();
        // RocksDB's info log and lock file are not part of the state.
        if metadata.is_file() && name != "LOCK" && !name.starts_with("LOG") {
            found.push((name, (metadata.ino(), metadata.mtime(), metadata.mtime_nsec()), metadata.len()));
        }
        if found.len() > BACKUP_FILES_MAX {
            return Err(Error::Refused(format!("the state has more than {BACKUP_FILES_MAX} files")));
        }
    }
    found.sort_unstable();
    Ok(found)
}

pub(super) fn remove(path: &Path) -> Result<(), Error> {
    match fs::remove_dir_all(path) {
        Err(error) if error.kind() != std::io::ErrorKind::NotFound => Err(Error::file("remove", path)(error)),
        Ok(()) | Err(_) => Ok(()),
    }
}

fn hex(bytes: &[u8]) -> String {
    bytes.iter().map(|byte| format!("{byte:02x}")).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_future_dated_backup_does_not_stay_the_newest() {
        const HOUR_MS: u64 = 3_600_000;
        let scratch = tempfile::tempdir().unwrap();
        let engine = engine::open(&scratch.path().join("state"), None).unwrap();
        let machine = Machine::open(engine).unwrap();
        let directory = Directory::open(&scratch.path().join("backups")).unwrap();
        let now = 1_000_000 * HOUR_MS;
        let add = |made_unix_ms| {
            let origin = Origin { cluster_id: 1, member_id: 1, made_unix_ms };
            directory.back_up(&machine, origin, &scratch.path().join("image"), |_| Ok(())).unwrap().name
        };
        let names = [now, now + 8760 * HOUR_MS, now + HOUR_MS, now + 2 * HOUR_MS].map(add);
        assert_eq!(directory.names().unwrap(), names);
        let kept = |retention| {
            directory.retain(retention, now + 3 * HOUR_MS).unwrap();
            directory.names().unwrap()
        };
        assert_eq!(kept(Retention::Seconds(5 * 3600)), names);
        assert_eq!(kept(Retention::Seconds(5 * 3600 / 2)), names[1..]);
        assert_eq!(kept(Retention::Count(2)), names[2..], "the newest by the order in which they came");
        assert_eq!(kept(Retention::Seconds(3 * 3600 / 2)), names[3..]);
    }
}
