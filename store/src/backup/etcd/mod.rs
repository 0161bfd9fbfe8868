//! Snapshots in the format of etcd: [`read`] converts them to our own state, and [`mod@write`] the other way round.
//!
//! A snapshot is the [database](super::bolt) of a member, followed by its SHA-256 when etcd sent it; the file
//! `member/snap/db` of a member that was stopped has none. As with [images](super::image), the length tells which it
//! is.
//!
//! | bucket | key | value | becomes |
//! |---|---|---|---|
//! | `key` | revision u64 BE, `_`, number within it u64 BE, `t` if it is a deletion | `mvccpb.KeyValue` | versions and changes |
//! | `meta` | `finishedCompactRev`, `scheduledCompactRev` | as a key of `key` | the compacted revision: etcd too goes on with what it has begun |
//! | `meta` | `storageVersion` | text | what `status` says |
//! | `lease` | lease i64 BE | `leasepb.Lease` | leases with the time to live they were granted |
//! | `auth` | `authEnabled`, `authRevision` | u8; u64 BE | whether auth is on |
//! | `authUsers`, `authRoles` | name | `authpb.User`, `authpb.Role` | users with their passwords' hashes; roles |
//!
//! Members, their alarms and versions, and Raft's position belong to the cluster that was, and are left out. So is a
//! permission that allows nothing.

pub mod read;
pub mod records;
pub mod write;

use std::collections::{BTreeMap, HashSet};
use std::fs::File;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::io::{Read, Seek, SeekFrom};
use std::path::Path;

use bytes::{Buf, Bytes};
use sha2::{Digest, Sha256};

use self::records::{Change, compacted_of, is_bump, refused};
use super::bolt::{Bolt, Bucket, Item};
use super::export::Origin;
use super::{Error, Header, directory, file};
use crate::engine;
use crate::limits::BACKUP_COPY_BYTES;

const DIGEST_BYTES: u64 = 32;
const SECTOR_BYTES: u64 = 512;

/// What etcdutl says of a snapshot, and how far back it reaches.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Status {
    /// CRC-32C over the names of the buckets and everything in them.
    pub hash: u32,
    /// The newest revision.
    pub revision: i64,
    /// Keys that exist at that revision.
    pub keys: u64,
    /// Bytes of the database.
    pub bytes: u64,
    /// Which version of etcd's layout it says it has: from 3.6 on.
    pub version: String,
    /// The oldest revision that can be restored.
    pub compacted: i64,
}

/// Reads a snapshot from end to end. Compares its SHA-256 if it has one.
pub fn status(path: &Path) -> Result<Status, Error> {
    let (file, _) = open(path, Sum::IfThere)?;
    Status::of(&mut Database::open(file)?)
}

impl Status {
    /// Reads all of a database.
    pub fn of<R: Read + Seek>(database: &mut Database<R>) -> Result<Self, Error> {
        let mut status = Self { bytes: database.bolt.bytes(), ..Self::default() };
        // Some bytes for each key, where etcd itself has all of it in memory.
        let mut living = HashSet::new();
        let names: Vec<Bytes> = database.buckets.keys().cloned().collect();
        for name in names {
            status.hash = crc32c::crc32c_append(status.hash, &name);
            database.each(&name, |key, value| {
                status.hash = crc32c::crc32c_append(crc32c::crc32c_append(status.hash, &key), &value);
                match name.as_ref() {
                    b"key" if is_bump(&value) => {}
                    b"key" => {
                        let change = Change::decode(&key, &value)?;
                        status.revision = change.revision;
                        let mut hasher = DefaultHasher::new();
                        change.key.hash(&mut hasher);
                        match change.written {
                            Some(_) => living.insert(hasher.finish()),
                            None => living.remove(&hasher.finish()),
                        };
                    }
                    b"meta" if key == "storageVersion" => {
                        status.version = String::from_utf8_lossy(&value).into_owned();
                    }
                    b"meta" => status.compacted = status.compacted.max(compacted_of(&key, &value)?),
                    _ => {}
                }
                Ok(())
            })?;
        }
        status.revision = status.revision.max(status.compacted).max(1);
        status.keys = living.len() as u64;
        Ok(status)
    }
}

/// Whether a SHA-256 must follow the database.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Sum {
    /// Yes, and match.
    Needed,
    /// No, but it must match if it does.
    IfThere,
    /// It does not matter.
    Ignored,
}

/// Turns a snapshot into an image, by way of a scratch directory on a disk with room for both.
pub fn image(path: &Path, sum: Sum, image: &Path, scratch: &Path) -> Result<Header, Error> {
    let (snapshot, digest) = open(path, sum)?;
    let mut database = Database::open(snapshot)?;
    directory::remove(scratch)?;
    crate::private_files::create_work_dir(scratch).map_err(Error::file("create", scratch))?;
    let made = engine::open(scratch, false).map_err(Error::from).and_then(|engine| {
        read::read(&mut database, &*engine)?;
        // Tells members apart that begin with different snapshots, as far as they can be: see `restore`.
        let (cluster_id, member_id) = ((&digest[..8]).get_u64(), (&digest[8..16]).get_u64());
        file::save(engine.reader().as_ref(), Origin { cluster_id, member_id, made_unix_ms: 0 }, image)
    });
    directory::remove(scratch)?;
    made
}

/// Compares a snapshot with the SHA-256 that etcd has sent behind it.
pub fn verify(path: &Path) -> Result<(), Error> {
    open(path, Sum::Needed).map(drop)
}

type Found = [u8; DIGEST_BYTES as usize];

/// The file, and the SHA-256 of the database in it.
fn open(path: &Path, sum: Sum) -> Result<(File, Found), Error> {
    let file = File::open(path).map_err(Error::file("open", path))?;
    // Of something else it is to be said what it is not, and not what it lacks.
    Bolt::open(&file)?;
    let found = digest(&file, path, sum)?;
    Ok((file, found))
}

fn digest(mut file: &File, path: &Path, sum: Sum) -> Result<Found, Error> {
    let failed = || Error::file("read", path);
    let length = file.seek(SeekFrom::End(0)).map_err(failed())?;
    let has_sum = length % SECTOR_BYTES == DIGEST_BYTES;
    if !has_sum && sum == Sum::Needed {
        return Err(Error::Refused(format!(
            "{} does not end with a SHA-256, as what etcd sends does: it was cut off, or is the file of a member that was \
             stopped, which --skip-hash-check takes",
            path.display()
        )));
    }
    let mut left = if has_sum { length - DIGEST_BYTES } else { length };
    file.seek(SeekFrom::Start(0)).map_err(failed())?;
    let (mut digest, mut buffer) = (Sha256::new(), vec![0; BACKUP_COPY_BYTES]);
    while left > 0 {
        let piece = buffer.len().min(usize::try_from(left).unwrap_or(usize::MAX));
        file.read_exact(&mut buffer[..piece]).map_err(failed())?;
        digest.update(&buffer[..piece]);
        left -= piece as u64;
    }
    let found = digest.finalize().into();
    let mut expected = Found::default();
    if has_sum && sum != Sum::Ignored {
        file.read_exact(&mut expected).map_err(failed())?;
        if found != expected {
            let detail = "it does not match the SHA-256 at its end".to_owned();
            return Err(Error::Damaged { offset: length - DIGEST_BYTES, detail });
        }
    }
    Ok(found)
}

/// The database in a snapshot.
pub struct Database<R> {
    bolt: Bolt<R>,
    buckets: BTreeMap<Bytes, Bucket>,
}

impl<R: Read + Seek> Database<R> {
    /// Finds the buckets.
    pub fn open(input: R) -> Result<Self, Error> {
        let mut bolt = Bolt::open(input)?;
        let buckets = bolt.buckets()?.into_iter().collect();
        Ok(Self { bolt, buckets })
    }

    /// Calls `take` with every entry of a bucket, in order; not at all when there is no such bucket. Each can be read
    /// once.
    pub fn each(
        &mut self,
        bucket: &[u8],
        mut take: impl FnMut(Bytes, Bytes) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let Some(bucket) = self.buckets.remove(bucket) else { return Ok(()) };
        let mut entries = self.bolt.entries(&bucket)?;
        while let Some((key, item)) = entries.next()? {
            match item {
                Item::Value(value) => take(key, value)?,
                Item::Bucket(_) => return Err(refused("there is a bucket inside of a bucket")),
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fuzzing::etcd::{buckets, database};

    #[test]
    fn a_snapshot_is_described_as_etcdutl_does() {
        let scratch = tempfile::tempdir().unwrap();
        let path = scratch.path().join("db");
        let database = database(buckets());
        std::fs::write(&path, &database).unwrap();
        let status = status(&path).unwrap();
        let mut hash = 0;
        for (name, entries) in buckets() {
            hash = crc32c::crc32c_append(hash, name.as_bytes());
            for (key, value) in entries {
                hash = crc32c::crc32c_append(crc32c::crc32c_append(hash, &key), &value);
            }
        }
        let (version, bytes) = ("3.6.0".to_owned(), database.len() as u64);
        assert_eq!(status, Status { hash, revision: 8, keys: 3, bytes, version, compacted: 4 });
    }

    #[test]
    fn a_snapshot_needs_the_sum_that_etcd_sends_unless_told_otherwise() {
        let scratch = tempfile::tempdir().unwrap();
        let path = scratch.path().join("db");
        let made = |sum| image(&path, sum, &scratch.path().join("image"), &scratch.path().join("scratch"));
        let bare = database(buckets());
        std::fs::write(&path, &bare).unwrap();
        let refused = made(Sum::Needed).unwrap_err().to_string();
        assert!(refused.contains("--skip-hash-check"), "{refused}");
        let expected = made(Sum::Ignored).unwrap();
        assert_eq!((expected.revision, expected.compacted, expected.keys), (8, 4, 3));
        let whole = [&bare[..], &Sha256::digest(&bare)].concat();
        std::fs::write(&path, &whole).unwrap();
        assert_eq!(made(Sum::Needed).unwrap(), expected, "the same data is the same cluster");
        for at in [600, bare.len() - 1, bare.len() + 3] {
            let mut flipped = whole.clone();
            flipped[at] ^= 1;
            std::fs::write(&path, flipped).unwrap();
            for refused in [made(Sum::Needed).map(drop), status(&path).map(drop), verify(&path)] {
                assert!(refused.unwrap_err().to_string().contains("SHA-256"), "at {at}");
            }
        }
        let left: Vec<_> =
            std::fs::read_dir(scratch.path()).unwrap().map(|entry| entry.unwrap().file_name()).collect();
        assert_eq!(left.len(), 2, "{left:?}");
    }
}
