//! Snapshots in etcd's format: [`read`] imports them and [`mod@write`] exports them.
//!
//! An etcd snapshot is a member's [database](super::bolt). A snapshot streamed by etcd ends with a SHA-256;
//! the `member/snap/db` file of a stopped member does not. As with Kontiki's own [snapshot
//! images](super::image), the file length shows whether the checksum is present.
//!
//! | bucket | key | value | becomes |
//! |---|---|---|---|
//! | `key` | revision u64 BE, `_`, sub-revision u64 BE, `t` for a tombstone | `mvccpb.KeyValue` | versions and changes |
//! | `meta` | `finishedCompactRev`, `scheduledCompactRev` | encoded like a key in `key` | the compacted revision (etcd also resumes a scheduled compaction) |
//! | `meta` | `storageVersion` | text | the version reported by `status` |
//! | `lease` | lease i64 BE | `leasepb.Lease` | leases with the time to live they were granted |
//! | `auth` | `authEnabled`, `authRevision` | u8; u64 BE | whether auth is enabled |
//! | `authUsers`, `authRoles` | name | `authpb.User`, `authpb.Role` | users with their passwords' hashes; roles |
//!
//! Members, their alarms and versions, and the Raft position belong to the old cluster and are dropped, as
//! are permissions on empty ranges.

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

use self::records::{Change, compacted_of, invalid_content, is_bump};
use super::bolt::{Bolt, Bucket, Item};
use super::export::Origin;
use super::{Error, Header, directory, file};
use crate::engine;
use crate::limits::BACKUP_COPY_BYTES;

const DIGEST_BYTES: u64 = 32;
const SECTOR_BYTES: u64 = 512;

/// The status of a snapshot as etcdutl reports it, plus the compacted revision.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Status {
    /// CRC-32C of all bucket names and contents.
    pub hash: u32,
    /// The newest revision.
    pub revision: i64,
    /// The number of keys at the newest revision.
    pub keys: u64,
    /// The database size in bytes.
    pub bytes: u64,
    /// The etcd storage version. Recorded since etcd 3.6.
    pub version: String,
    /// The oldest revision that can be restored.
    pub compacted: i64,
}

/// Scans a snapshot and returns its status. Verifies the SHA-256 if present.
pub fn status(path: &Path) -> Result<Status, Error> {
    let (file, _) = open(path, ChecksumPolicy::IfPresent)?;
    Status::of(&mut Database::open(file)?)
}

impl Status {
    /// Computes the status by scanning the whole database.
    pub fn of<R: Read + Seek>(database: &mut Database<R>) -> Result<Self, Error> {
        let mut status = Self { bytes: database.bolt.bytes(), ..Self::default() };
        // Tracking the live keys costs a few bytes per key, which is acceptable because etcd itself keeps
        // every key in memory.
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

/// How to treat the SHA-256 that may follow the database.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChecksumPolicy {
    /// The checksum must be present and match.
    Required,
    /// The checksum must match if present.
    IfPresent,
    /// The checksum is not verified.
    Ignored,
}

/// Converts an etcd snapshot to an image, the store's own snapshot format. `scratch` must be on a disk with
/// space for both files.
pub fn image(path: &Path, sum: ChecksumPolicy, image: &Path, scratch: &Path) -> Result<Header, Error> {
    let (snapshot, digest) = open(path, sum)?;
    let mut database = Database::open(snapshot)?;
    directory::remove(scratch)?;
    crate::private_files::create_work_dir(scratch).map_err(Error::file("create", scratch))?;
    let made = engine::open(scratch, None).map_err(Error::from).and_then(|engine| {
        read::read(&mut database, &*engine)?;
        // Derive the cluster and member IDs from the snapshot's digest so that, where possible, members
        // restored from different snapshots can be told apart. See `restore`.
        let (cluster_id, member_id) = ((&digest[..8]).get_u64(), (&digest[8..16]).get_u64());
        file::save(engine.reader().as_ref(), Origin { cluster_id, member_id, made_unix_ms: 0 }, image)
    });
    directory::remove(scratch)?;
    made
}

/// Verifies a snapshot against its trailing SHA-256.
pub fn verify(path: &Path) -> Result<(), Error> {
    open(path, ChecksumPolicy::Required).map(drop)
}

type Sha256Sum = [u8; DIGEST_BYTES as usize];

/// Opens a snapshot and computes the SHA-256 of its database.
fn open(path: &Path, sum: ChecksumPolicy) -> Result<(File, Sha256Sum), Error> {
    let file = File::open(path).map_err(Error::file("open", path))?;
    // Check the format first, so that an unrelated file is not reported as merely lacking a checksum.
    Bolt::open(&file)?;
    let found = digest(&file, path, sum)?;
    Ok((file, found))
}

fn digest(mut file: &File, path: &Path, sum: ChecksumPolicy) -> Result<Sha256Sum, Error> {
    let failed = || Error::file("read", path);
    let length = file.seek(SeekFrom::End(0)).map_err(failed())?;
    let has_sum = length % SECTOR_BYTES == DIGEST_BYTES;
    if !has_sum && sum == ChecksumPolicy::Required {
        return Err(Error::Refused(format!(
            "{} does not end with a SHA-256: it is either truncated or the database file of a stopped \
             etcd member, which requires --skip-hash-check",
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
    let mut expected = Sha256Sum::default();
    if has_sum && sum != ChecksumPolicy::Ignored {
        file.read_exact(&mut expected).map_err(failed())?;
        if found != expected {
            let detail = "the content does not match the SHA-256 at its end".to_owned();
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
    /// Opens a database and reads its list of buckets.
    pub fn open(input: R) -> Result<Self, Error> {
        let mut bolt = Bolt::open(input)?;
        let buckets = bolt.buckets()?.into_iter().collect();
        Ok(Self { bolt, buckets })
    }

    /// Calls `take` for every entry of a bucket, in key order. A missing bucket is treated as empty. Each
    /// bucket can be read once.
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
                Item::Bucket(_) => return Err(invalid_content("unexpected nested bucket")),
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
    fn a_snapshot_requires_a_checksum_unless_the_check_is_skipped() {
        let scratch = tempfile::tempdir().unwrap();
        let path = scratch.path().join("db");
        let made = |sum| image(&path, sum, &scratch.path().join("image"), &scratch.path().join("scratch"));
        let bare = database(buckets());
        std::fs::write(&path, &bare).unwrap();
        let refused = made(ChecksumPolicy::Required).unwrap_err().to_string();
        assert!(refused.contains("--skip-hash-check"), "{refused}");
        let expected = made(ChecksumPolicy::Ignored).unwrap();
        assert_eq!((expected.revision, expected.compacted, expected.keys), (8, 4, 3));
        let whole = [&bare[..], &Sha256::digest(&bare)].concat();
        std::fs::write(&path, &whole).unwrap();
        assert_eq!(made(ChecksumPolicy::Required).unwrap(), expected, "the same data is the same cluster");
        for at in [600, bare.len() - 1, bare.len() + 3] {
            let mut flipped = whole.clone();
            flipped[at] ^= 1;
            std::fs::write(&path, flipped).unwrap();
            for refused in [made(ChecksumPolicy::Required).map(drop), status(&path).map(drop), verify(&path)]
            {
                assert!(refused.unwrap_err().to_string().contains("SHA-256"), "at {at}");
            }
        }
        let left: Vec<_> =
            std::fs::read_dir(scratch.path()).unwrap().map(|entry| entry.unwrap().file_name()).collect();
        assert_eq!(left.len(), 2, "{left:?}");
    }
}
