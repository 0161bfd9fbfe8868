//! Storage locations and names of backup archives.
//!
//! Names have the form `kontiki-TIME-SERVER-CLUSTER.backup`. CLUSTER is eight digits of the backup key ID
//! followed by eight digits of the store's cluster ID. The key ID distinguishes a cluster reinstalled at the
//! same addresses, and the cluster ID distinguishes a restored copy.

use std::{
    fs::{self, File},
    io::{self, Read},
    path::{Path, PathBuf},
    rc::Rc,
};

use registry::encryption::Undecryptable;
use store::backup::file::Draft;

use super::{
    Error, Key, Options, STATE, Verified, archive,
    s3::{Bucket, Download, S3Error, Upload},
};
use crate::files::{create_dir, failed, free_bytes, write_private};

/// The file with a location's identity, which the volume controller creates.
pub const ID: &str = "/identity/id";
/// The state file that names the directory in which this server last found an identity.
pub(super) const IDENTIFIED: &str = "identified-location";
const PREFIX: &str = "kontiki-";
const SUFFIX: &str = ".backup";
/// Disk space that a backup must leave free: twice the free space that the store requires to accept writes.
pub const FREE_BYTES_MIN: u64 = 512 << 20;

/// A directory, or a prefix in an S3 bucket. Its methods block, and must not be called from async code.
pub struct Location {
    pub(super) text: String,
    kind: Kind,
}

enum Kind {
    Directory(PathBuf),
    /// A bucket and a key prefix, which is empty or ends with a slash.
    S3(Rc<Bucket>, String),
}

/// An archive in a location, parsed from its name. Entries sort by timestamp.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub struct Entry {
    /// The name of the file or object.
    pub name: String,
    /// Server that created the backup.
    pub server: String,
    /// Cluster identifier, derived from the backup key ID and the store's cluster ID.
    pub cluster: String,
    /// Archive size in bytes.
    pub bytes: u64,
}

impl Entry {
    pub(super) fn new(time: jiff::Timestamp, server: &str, key: &Key, cluster_id: u64) -> Self {
        let server = server.replace(|c: char| !c.is_ascii_alphanumeric() && !"-.".contains(c), "_");
        let cluster = format!("{}{:08x}", key.id(), cluster_id as u32);
        let name = format!("{PREFIX}{}-{server}-{cluster}{SUFFIX}", time.strftime("%Y%m%dT%H%M%S.%3fZ"));
        Self { name, server, cluster, bytes: 0 }
    }

    /// Parses an archive name. Returns `None` if it has a different format.
    pub fn parse(name: &str, bytes: u64) -> Option<Self> {
        let (_time, rest) = name.strip_prefix(PREFIX)?.strip_suffix(SUFFIX)?.split_once('-')?;
        let (server, cluster) = rest.rsplit_once('-')?;
        Some(Self { name: name.to_owned(), server: server.to_owned(), cluster: cluster.to_owned(), bytes })
    }

    /// Whether the archive name contains the ID of `key`.
    pub fn is_for(&self, key: &Key) -> bool {
        self.cluster.starts_with(&key.id())
    }

    fn has_same_origin(&self, other: &Self) -> bool {
        (&self.server, &self.cluster) == (&other.server, &other.cluster)
    }
}

/// Returns the backups to prune after `new` was verified. Only backups of the same server and cluster
/// qualify, and never `new` itself. Backups dated after `new` expire first, because they were created before
/// the clock was set back.
pub(super) fn expired(sorted: Vec<Entry>, new: &Entry, retention: usize) -> Vec<Entry> {
    let older = sorted.into_iter().rev().filter(|entry| entry.has_same_origin(new) && entry.name != new.name);
    let (past, future): (Vec<Entry>, Vec<Entry>) = older.partition(|entry| entry.name < new.name);
    past.into_iter().chain(future).skip(retention.saturating_sub(1)).collect()
}

impl Location {
    /// Opens a directory or `s3://BUCKET/PREFIX`, using the S3 settings in `options`.
    pub fn open(text: &str, options: &Options) -> Result<Self, Error> {
        let kind = match text.strip_prefix("s3://") {
            None if text.contains("://") => {
                return Err(Error::UnknownScheme(text.to_owned()));
            }
            None => Kind::Directory(text.into()),
            Some(rest) => {
                let mut segments = rest.split('/').filter(|segment| !segment.is_empty());
                let bucket = segments.next().ok_or_else(|| S3Error::NoBucket(text.to_owned()))?;
                let prefix = segments.map(|segment| format!("{segment}/")).collect();
                Kind::S3(Rc::new(Bucket::new(bucket, options)?), prefix)
            }
        };
        Ok(Self { text: text.trim_end_matches('/').to_owned(), kind })
    }

    /// Opens the backup location that the path or URL `text` refers to. If `text` names a single archive,
    /// also returns the archive's name.
    pub fn of_archive(text: &str, options: &Options) -> Result<(Self, Option<String>), Error> {
        let is_one = if text.contains("://") { text.ends_with(SUFFIX) } else { !Path::new(text).is_dir() };
        if !is_one {
            return Ok((Self::open(text, options)?, None));
        }
        let (above, name) = text.rsplit_once('/').unwrap_or((".", text));
        Ok((Self::open(&format!("{above}/"), options)?, Some(name.to_owned())))
    }

    /// The path or URL of an archive.
    pub fn path_of(&self, name: &str) -> String {
        format!("{}/{name}", self.text)
    }

    /// Lists the archives of all clusters, oldest first.
    pub fn list(&self) -> Result<Vec<Entry>, Error> {
        let found = match &self.kind {
            Kind::Directory(dir) => files_in(dir)?,
            Kind::S3(bucket, prefix) => bucket.list(&format!("{prefix}{PREFIX}"))?,
        };
        let mut entries: Vec<Entry> =
            found.iter().filter_map(|(name, bytes)| Entry::parse(name, *bytes)).collect();
        entries.sort();
        Ok(entries)
    }

    /// Reads an entire archive and decrypts every object in it.
    pub fn verify(&self, name: &str, key: &Key) -> Result<Verified, Error> {
        match self.inspect(name, key)? {
            (verified, None) => Ok(verified),
            (_, Some(why)) => Err(Error::Undecryptable(why)),
        }
    }

    /// Like [`verify`](Self::verify), but returns the first object that cannot be decrypted instead of
    /// failing.
    pub fn inspect(&self, name: &str, key: &Key) -> Result<(Verified, Option<Undecryptable>), Error> {
        archive::inspect(self.read(name)?, key)
    }

    pub(super) fn read(&self, name: &str) -> Result<Box<dyn Read>, Error> {
        Ok(match &self.kind {
            Kind::Directory(dir) => {
                let path = dir.join(name);
                Box::new(File::open(&path).map_err(failed("open", &path))?)
            }
            Kind::S3(bucket, prefix) => Box::new(Download::new(bucket.clone(), format!("{prefix}{name}"))),
        })
    }

    /// Starts writing an archive with an estimated size of `bytes`.
    pub(super) fn create(&self, entry: &Entry, bytes: u64) -> Result<Writer, Error> {
        match &self.kind {
            Kind::Directory(dir) => {
                create_dir(dir)?;
                // Create the temporary file before checking free space, because creating it removes the
                // leftovers of interrupted backups.
                let draft = Draft::create(&dir.join(&entry.name))?;
                check_free_space(dir, bytes)?;
                Ok(Writer::File(draft, dir.clone()))
            }
            Kind::S3(bucket, prefix) => {
                Ok(Writer::Object(Upload::begin(bucket.clone(), format!("{prefix}{}", entry.name), bytes)?))
            }
        }
    }

    pub(super) fn delete(&self, name: &str) -> Result<(), Error> {
        match &self.kind {
            Kind::Directory(dir) => {
                let path = dir.join(name);
                Ok(fs::remove_file(&path).map_err(failed("remove", &path))?)
            }
            Kind::S3(bucket, prefix) => bucket.delete(&format!("{prefix}{name}")),
        }
    }
}

/// An archive being written. It appears under its name only when finished, and is discarded on drop.
pub(super) enum Writer {
    File(Draft, PathBuf),
    Object(Upload),
}

impl Writer {
    pub(super) fn write(&mut self, bytes: &[u8]) -> Result<(), Error> {
        match self {
            Self::File(draft, dir) => {
                // Check on every write, because other writers may also be filling the disk.
                check_free_space(dir, bytes.len() as u64)?;
                Ok(draft.write(bytes)?)
            }
            Self::Object(upload) => upload.write(bytes),
        }
    }

    pub(super) fn finish(self) -> Result<(), Error> {
        match self {
            Self::File(draft, _) => Ok(draft.finish()?),
            Self::Object(upload) => upload.finish(),
        }
    }
}

/// Fails if a configured directory has lost the identity that this server has seen in it, as the mount point of
/// a share does. This does not use the BackupLocation, because backups must work while the API is down.
pub fn check_mounted(location: &str, data_dir: &Path) -> Result<(), Error> {
    let (dir, record) = (Path::new(location), data_dir.join(STATE).join(IDENTIFIED));
    if location.contains("://") || std::path::absolute(data_dir).is_ok_and(|own| dir == own.join("backups")) {
        return Ok(());
    }
    let had_id = fs::read_to_string(&record).is_ok_and(|seen| Path::new(&seen) == dir);
    let has_id = fs::exists(format!("{location}{ID}")).map_err(failed("inspect", dir))?;
    if has_id
        && !had_id
        && let Err(why) = write_private(&record, location.as_bytes())
    {
        tracing::warn!(error = client::error::chain(&why), "cannot record the backup location");
    }
    if had_id && !has_id { Err(Error::Unmounted(dir.to_owned(), record)) } else { Ok(()) }
}

/// Makes [`check_mounted`] require an identity in `location`, which other servers use as a share. Does nothing if
/// this server has any share mounted there.
pub fn expect_share(location: &str, data_dir: &Path) -> Result<(), Error> {
    if !super::is_remote(location, data_dir) {
        write_private(&data_dir.join(STATE).join(IDENTIFIED), location.as_bytes())?;
    }
    Ok(())
}

fn check_free_space(dir: &Path, bytes: u64) -> Result<(), Error> {
    let free = free_bytes(dir).map_err(failed("check free space in", dir))?;
    let needed = bytes.saturating_add(FREE_BYTES_MIN);
    if free >= needed {
        return Ok(());
    }
    let (dir, free, needed) = (dir.to_owned(), free >> 20, needed.div_ceil(1 << 20));
    Err(Error::NoSpace(dir, free, needed))
}

/// Lists file names and sizes. A missing directory is treated as empty.
fn files_in(dir: &Path) -> Result<Vec<(String, u64)>, Error> {
    let entries = match fs::read_dir(dir) {
        Err(why) if why.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries.map_err(failed("list", dir))?,
    };
    let entries = entries.collect::<io::Result<Vec<_>>>().map_err(failed("list", dir))?;
    // A file whose size is unknown is still listed, so that a restore cannot overlook it.
    let size = |entry: &fs::DirEntry| entry.metadata().map_or(0, |file| file.len());
    Ok(entries
        .iter()
        .filter_map(|entry| Some((entry.file_name().into_string().ok()?, size(entry))))
        .collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn entry(second: i64, server: &str, key: &Key, cluster_id: u64) -> Entry {
        let entry = Entry::new(jiff::Timestamp::from_second(second).unwrap(), server, key, cluster_id);
        assert_eq!(Entry::parse(&entry.name, 0).as_ref(), Some(&entry));
        entry
    }

    #[test]
    fn a_server_prunes_only_its_own_older_backups() {
        let (a, b) = (Key::generate(), Key::generate());
        let own = |second| entry(second, "s-1", &a, 7);
        let others = [entry(1, "s-2", &a, 7), entry(1, "s-1", &b, 7), entry(1, "s-1", &a, 8)];
        let all: Vec<Entry> = others.into_iter().chain([10, 20, 30].map(own)).collect();
        for (new, retention, expected) in [
            (30, 3, vec![]),
            (30, 2, vec![10]),
            (30, 0, vec![20, 10]),
            (20, 2, vec![30]),
            (10, 2, vec![20]),
            (10, 1, vec![30, 20]),
        ] {
            let expected: Vec<Entry> = expected.into_iter().map(own).collect();
            assert_eq!(expired(all.clone(), &own(new), retention), expected, "{new} {retention}");
        }
    }
}
