//! A hash of all versions that clients can read, corresponding to etcd's HashKV.
//!
//! Members at the same revision have the same hash (invariant S5). Garbage collection progress does not
//! affect it, because only readable versions are included.

use std::ops::ControlFlow;

use super::layout::{self, Head};
use super::{Error, Revisions, crc_combine};
use crate::engine::{Cursor, Reader};

/// CRC-32C over every version that can be read between `compacted` and `revision`, in key order.
pub fn content(reader: &dyn Reader, compacted: i64, revision: i64) -> Result<u32, Error> {
    let (lower, upper) = layout::table(layout::VERSIONS);
    let mut cursor = reader.scan_cursor(&lower, &upper);
    cursor.seek(&lower)?;
    let mut content = Content::new(compacted, revision);
    while let Some((entry, _)) = cursor.entry() {
        content.push(entry, &cursor.value()?)?;
        cursor.next()?;
    }
    Ok(content.hash)
}

/// A throttled [`content`] that starts from a cursor at the beginning of the versions table. `pace` receives
/// the number of bytes hashed since its last call and may sleep or abort. Large values are not read. Their
/// stored CRC is hashed instead, so corruption of those values is not detected.
pub fn throttled_content(
    cursor: &mut dyn Cursor,
    revisions: Revisions,
    pace: &mut dyn FnMut(usize) -> ControlFlow<()>,
) -> Result<Option<u32>, Error> {
    let mut content = Content::new(revisions.compacted, revisions.current);
    while let Some((entry, front)) = cursor.entry() {
        content.take(entry, front, &|hash| {
            Ok(match cursor.value_len() {
                bytes if bytes == front.len() => crc32c::crc32c_append(hash, front),
                bytes => crc_combine::combine(hash, cursor.value_crc()?, bytes),
            })
        })?;
        if pace(entry.len() + front.len()).is_break() {
            return Ok(None);
        }
        cursor.next()?;
    }
    Ok(Some(content.hash))
}

/// Computes the hash from the entries of the versions table, in key order.
#[derive(Debug, Default)]
pub struct Content {
    compacted: i64,
    revision: i64,
    hash: u32,
    keys: u64,
    group: Vec<u8>,
    base_seen: bool,
    newest_seen: bool,
}

impl Content {
    /// Starts a hash of the versions readable between two revisions.
    pub fn new(compacted: i64, revision: i64) -> Self {
        Self { compacted, revision, ..Self::default() }
    }

    /// Adds the next entry.
    pub fn push(&mut self, entry: &[u8], record: &[u8]) -> Result<(), Error> {
        self.take(entry, record, &|hash| Ok(crc32c::crc32c_append(hash, record)))
    }

    /// Adds an entry to the hash. `front` may hold only the first bytes of the entry's record, so the caller
    /// provides `append`, which extends a hash with the whole record.
    fn take(
        &mut self,
        entry: &[u8],
        front: &[u8],
        append: &dyn Fn(u32) -> Result<u32, Error>,
    ) -> Result<(), Error> {
        let (found, at) = layout::split_version_key(entry)?;
        if found != self.group {
            self.group.clear();
            self.group.extend_from_slice(found);
            self.base_seen = false;
            self.newest_seen = false;
        }
        let readable = at > self.compacted || !self.base_seen;
        self.base_seen |= at <= self.compacted;
        let deleted = Head::decode(front)?.is_none();
        let superfluous = at < self.compacted && deleted;
        if at > self.revision {
            return Ok(());
        }
        if !self.newest_seen {
            self.newest_seen = true;
            self.keys += u64::from(!deleted);
        }
        if readable && !superfluous {
            self.hash = append(crc32c::crc32c_append(self.hash, entry))?;
        }
        Ok(())
    }

    /// The hash of the entries so far.
    pub fn hash(&self) -> u32 {
        self.hash
    }

    /// How many keys exist at the revision.
    pub fn keys(&self) -> u64 {
        self.keys
    }
}
