//! Creates one backup: collects the files, writes the archive, verifies it, and prunes old backups. All
//! functions block.

use std::{
    collections::BTreeMap,
    fs,
    io::{self, Write},
    path::{Path, PathBuf},
};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use client::error::chain;
use tokio_util::sync::CancellationToken;
use tracing::warn;

use super::{
    CompletedBackup, Entry, Error, Key, Location, Manifest, STATE, Source, archive,
    location::{IDENTIFIED, Writer, check_mounted, expired},
};
use crate::files::{failed, read};

/// Maximum total size of the configuration files in a backup. Files that do not fit are omitted with a
/// warning.
const FILES_BYTES_MAX: u64 = 16 << 20;
/// Maximum directory depth. This also terminates symlink loops.
const DEPTH_MAX: usize = 8;

/// The inputs of a server's backups.
pub(super) struct Job {
    pub(super) source: Source,
    pub(super) data_dir: PathBuf,
    pub(super) pki_dir: PathBuf,
    pub(super) store: store::Handle,
    pub(super) stop: CancellationToken,
}

impl Job {
    /// Creates a backup. If some objects in it cannot be decrypted, no verified backup is pruned. It then
    /// replaces only `unverified`, the previous backup that had the same problem.
    pub(super) fn run(&self, unverified: Option<&str>) -> Result<CompletedBackup, Error> {
        let key = Key::of_cluster(&self.pki_dir)?;
        let options = &self.source.backups;
        let location = Location::open(&options.location, options)?;
        let now = jiff::Timestamp::now();
        let entry = Entry::new(now, &self.source.name, &key, self.store.cluster_id());
        check_mounted(&options.location, &self.data_dir)?;
        let bytes = self.write(&location, &entry, &key)?;
        check_mounted(&options.location, &self.data_dir)?;
        let delete_old = |name: &str, revision| {
            if let Err(why) = prune(&location, name, &key, revision) {
                warn!(backup = name, error = chain(&why), "cannot delete an old backup");
            }
        };
        let decrypted = match location.verify(&entry.name, &key) {
            Ok(verified) => Ok(verified.snapshot.revision),
            Err(Error::Undecryptable(why)) => Err(Error::Unverified(entry.name.clone(), why)),
            Err(why) => {
                if let Err(why) = location.delete(&entry.name) {
                    warn!(error = chain(&why), "cannot delete a backup that failed verification");
                }
                return Err(why);
            }
        };
        if decrypted.is_err()
            && let Some(old) = unverified.filter(|old| *old != entry.name)
        {
            delete_old(old, self.store.revision().0);
        }
        let revision = decrypted?;
        let all = location.list().inspect_err(|why| warn!(error = chain(why), "cannot list old backups"));
        let mut all = all.unwrap_or_default();
        // Keep the unverified backup: it may hold the only copy of since-deleted objects, including the
        // object that failed to decrypt. The retention limit applies to it from the next backup onward.
        all.retain(|old| Some(old.name.as_str()) != unverified);
        for old in expired(all, &entry, options.retention) {
            delete_old(&old.name, revision);
        }
        let location = location.path_of(&entry.name);
        Ok(CompletedBackup { location, unix_ms: now.as_millisecond().max(0) as u64, revision, bytes })
    }

    pub(super) fn peer_urls(&self) -> Vec<String> {
        self.store.raft().status().members.into_values().map(|(member, _)| member.peer_url).collect()
    }

    /// Writes the archive and returns its size in bytes.
    fn write(&self, location: &Location, entry: &Entry, key: &Key) -> Result<u64, Error> {
        let (keys, files) = (self.keys()?, self.files()?);
        let mut pieces = self.store.maintenance().image_without_catching_up().map_err(Error::Store)?;
        let mut next = || match pieces.blocking_recv() {
            _ if self.stop.is_cancelled() => Err(Error::Stopping),
            Some(Err(store_client::Error::Unavailable(_))) | None => Err(Error::TooSlow),
            Some(piece) => piece.map_err(Error::Store),
        };
        let (mut piece, mut left) = next()?;
        // Check that the keys did not change while the snapshot was taken. Otherwise, it could contain
        // Secrets encrypted with a new key that the archive lacks.
        if self.keys()? != keys {
            return Err(Error::KeysChanged);
        }
        let version = env!("CARGO_PKG_VERSION").to_owned();
        let peer_urls = self.peer_urls();
        let lineage = crate::lineage::of(&self.data_dir);
        let identified_location = fs::read_to_string(self.data_dir.join(STATE).join(IDENTIFIED)).ok();
        let source = self.source.clone();
        let manifest = Manifest { version, lineage, source, peer_urls, identified_location, keys, files };
        let manifest = serde_json::to_vec(&manifest);
        let manifest = manifest.map_err(Error::WriteManifest)?;
        let output = Output { writer: location.create(entry, left + manifest.len() as u64)?, bytes: 0 };
        let cause = |why: io::Error| why.downcast().unwrap_or_else(Error::Encrypt);
        let mut archive = archive::begin(output, key, &manifest).map_err(cause)?;
        loop {
            archive.write_all(&piece).map_err(cause)?;
            if left == 0 {
                break;
            }
            (piece, left) = next()?;
        }
        let Output { writer, bytes } = archive.finish().map_err(cause)?;
        writer.finish()?;
        Ok(bytes)
    }

    /// Reads all files in the PKI directory. Any failure is fatal, because a restore needs all of them.
    fn keys(&self) -> Result<BTreeMap<PathBuf, String>, Error> {
        let mut keys = BTreeMap::new();
        for path in files_below(&self.pki_dir, DEPTH_MAX)? {
            let content = read(&path)?;
            keys.insert(
                path.strip_prefix(&self.pki_dir).unwrap_or(&path).to_owned(),
                STANDARD.encode(content),
            );
        }
        Ok(keys)
    }

    /// Reads the configuration files, skipping unreadable ones. Only the encryption configuration is
    /// required, because it contains the keys to the data.
    fn files(&self) -> Result<BTreeMap<PathBuf, String>, Error> {
        let (mut files, mut room) = (BTreeMap::new(), FILES_BYTES_MAX);
        if let Some(path) = self.source.options["encryptionProviderConfig"].as_str() {
            read(Path::new(path))?;
        }
        for root in &self.source.backups.configuration {
            match read_whole(root, &mut room) {
                Ok(found) => files.extend(found),
                Err(why) => warn!(path = %root.display(), error = chain(&why), "omitted from the backup"),
            }
        }
        Ok(files)
    }
}

/// Reads all files under `root`, and fails if any of them cannot be included. A partial copy is unsafe: a
/// server restored with only some of its manifests would prune the objects defined by the missing ones.
fn read_whole(root: &Path, room: &mut u64) -> Result<BTreeMap<PathBuf, String>, Error> {
    let (mut files, mut left) = (BTreeMap::new(), *room);
    for path in files_below(root, DEPTH_MAX)? {
        let bytes = fs::metadata(&path).map_err(failed("read", &path))?.len();
        left = left.checked_sub(bytes).ok_or(Error::TooLarge(FILES_BYTES_MAX >> 20))?;
        let content = STANDARD.encode(read(&path)?);
        files.insert(std::path::absolute(&path).unwrap_or(path), content);
    }
    *room = left;
    Ok(files)
}

/// Deletes a backup unless its revision is higher than the store's. A server whose disk was reverted must not
/// prune backups that hold newer data.
fn prune(location: &Location, name: &str, key: &Key, revision: i64) -> Result<(), Error> {
    match archive::head(location.read(name)?, key).map(|(_, snapshot)| snapshot.revision) {
        Ok(theirs) if theirs > revision => Err(Error::AheadOfStore(theirs, revision)),
        Ok(_) | Err(Error::Damaged(_)) => location.delete(name),
        Err(why) => Err(why),
    }
}

/// Adapts a [`Writer`] for the `age` crate, and counts the bytes written.
struct Output {
    writer: Writer,
    bytes: u64,
}

impl Write for Output {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.writer.write(bytes).map_err(io::Error::other)?;
        self.bytes += bytes.len() as u64;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Lists the regular files under `path`. A path whose metadata is unreadable is included, so that reading it
/// reports the error.
fn files_below(path: &Path, depth: usize) -> Result<Vec<PathBuf>, Error> {
    match fs::metadata(path) {
        Ok(found) if found.is_dir() && depth == 0 => Err(Error::TooDeep(path.to_owned(), DEPTH_MAX)),
        Ok(found) if found.is_dir() => {
            let mut files = Vec::new();
            for entry in fs::read_dir(path).map_err(failed("list", path))? {
                let entry = entry.map_err(failed("list", path))?;
                // Skip hidden entries, such as `.git` in the manifests directory.
                if !entry.file_name().as_encoded_bytes().starts_with(b".") {
                    files.extend(files_below(&entry.path(), depth - 1)?);
                }
            }
            Ok(files)
        }
        Ok(found) if !found.is_file() => Ok(Vec::new()),
        Err(why) if why.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        Ok(_) | Err(_) => Ok(vec![path.to_owned()]),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_is_saved_whole_or_not_at_all() {
        let dir = tempfile::tempdir().unwrap();
        for name in ["a.yaml", "b.yaml", ".hidden"] {
            fs::write(dir.path().join(name), "12345").unwrap();
        }
        for (mut room, files, left) in [(11, Some(2), 1), (9, None, 9)] {
            let found = read_whole(dir.path(), &mut room).ok().map(|found| found.len());
            assert_eq!((found, room), (files, left));
        }
    }
}
