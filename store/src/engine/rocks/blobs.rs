//! Long values, stored apart from their keys as blobs.
//!
//! Most bytes that are written are values, and each compaction writes again what is in its tables. So the end of a long
//! value goes into a column family of its own, in the order in which values come: its tables do not overlap, and
//! compactions only move them. A scan of keys does not read blobs. Reading a long value costs one more read. (RocksDB's
//! own BlobDB and WiscKey separate keys and values for the same reason.)
//!
//! | column family | key | value |
//! |---|---|---|
//! | default | that of the version | its value, if that is short |
//! | | the same | for a long value: `fe`, length of the blob u32 LE, CRC-32C of the whole value u32 LE, its first [`FRONT_BYTES`] |
//! | `apart` | the version's sequence (the inverted end of its key), the rest of its key | the blob: what follows the first [`FRONT_BYTES`] |
//!
//! Both entries are written, flushed and deleted together, and read as of the same moment. The CRC says whether both
//! parts are what was written, and serves the [hash](crate::mvcc::hash) of the state without a read of the value.

use bytes::Bytes;

use super::super::{FRONT_BYTES, SEQUENCE_BYTES, VERSIONS};
use crate::limits::ENGINE_BLOB_BYTES_MIN;

/// Name of the column family of blobs.
pub(super) const FAMILY: &str = "apart";

/// First byte of a record that refers to a blob. A short value that begins with this byte is stored as such a record,
/// too, with an empty blob.
const BLOB_MARK: u8 = 0xfe;
const NUMBER_BYTES: usize = size_of::<u32>();
/// Bytes of such a record before the front of the value.
pub(super) const REFERENCE_BYTES: usize = 1 + 2 * NUMBER_BYTES;

/// Why a long value cannot be read.
#[derive(Debug, thiserror::Error)]
pub(super) enum Damaged {
    /// Its blob does not exist, or has another length.
    #[error("the rest of a long value is missing")]
    Missing,
    /// Its CRC does not match.
    #[error("a long value is not what was written")]
    Crc,
}

/// How a value is stored.
pub(super) enum Stored<'a> {
    /// With its key.
    Whole(&'a [u8]),
    /// In two parts.
    Split {
        /// With its key: refers to the blob, and has the front of the value.
        reference: Vec<u8>,
        /// The blob. If it is empty, there is no entry for it.
        blob: &'a [u8],
    },
}

impl<'a> Stored<'a> {
    pub(super) fn of(key: &[u8], value: &'a [u8]) -> Self {
        let long = value.len() >= ENGINE_BLOB_BYTES_MIN;
        let marked = value.first() == Some(&BLOB_MARK);
        if !is_version(key) || !(long || marked) {
            return Self::Whole(value);
        }
        let (front, blob) = value.split_at(if long { FRONT_BYTES } else { value.len() });
        let length = u32::try_from(blob.len()).expect("values are below 4 GiB").to_le_bytes();
        let crc = crc32c::crc32c(value).to_le_bytes();
        Self::Split { reference: [&[BLOB_MARK], &length[..], &crc[..], front].concat(), blob }
    }
}

/// What is stored with a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Found<'a> {
    /// The front of the value, or all of it.
    pub(super) front: &'a [u8],
    /// Length of the blob with the rest of the value.
    pub(super) blob_len: usize,
    /// CRC-32C of the whole value, if it was stored.
    pub(super) crc: Option<u32>,
}

impl<'a> Found<'a> {
    pub(super) fn of(key: &[u8], stored: &'a [u8]) -> Self {
        let whole = Self { front: stored, blob_len: 0, crc: None };
        let reference = stored.strip_prefix(&[BLOB_MARK]).filter(|_| is_version(key));
        let Some((length, rest)) = reference.and_then(number) else { return whole };
        let Some((crc, front)) = number(rest) else { return whole };
        Self { front, blob_len: usize::try_from(length).expect("usize has 32 bits or more"), crc: Some(crc) }
    }

    /// The value, from a byte on that is within its front, given the blob.
    pub(super) fn join(self, start: usize, blob: &[u8]) -> Result<Bytes, Damaged> {
        if blob.len() != self.blob_len {
            return Err(Damaged::Missing);
        }
        if self.crc.is_some_and(|crc| crc != crc32c::crc32c_append(crc32c::crc32c(self.front), blob)) {
            return Err(Damaged::Crc);
        }
        Ok(match blob.is_empty() {
            true => Bytes::copy_from_slice(&self.front[start..]),
            false => [&self.front[start..], blob].concat().into(),
        })
    }
}

fn number(bytes: &[u8]) -> Option<(u32, &[u8])> {
    let (number, behind) = bytes.split_first_chunk()?;
    Some((u32::from_le_bytes(*number), behind))
}

fn is_version(key: &[u8]) -> bool {
    key.first() == Some(&VERSIONS) && key.len() > SEQUENCE_BYTES
}

/// Whether a value with at most so many bytes may have a blob.
pub(super) fn may_have_blob(key: &[u8], value_bytes_max: usize) -> bool {
    value_bytes_max >= ENGINE_BLOB_BYTES_MIN && is_version(key)
}

/// The key of the blob of a version.
pub(super) fn blob_key(version: &[u8]) -> Vec<u8> {
    let (group, sequence) = version.split_at(version.len() - SEQUENCE_BYTES);
    let mut key = Vec::with_capacity(version.len());
    key.extend(sequence.iter().map(|byte| !byte));
    key.extend_from_slice(group);
    key
}

#[cfg(test)]
mod tests {
    use super::*;

    fn version(sequence: u64) -> Vec<u8> {
        [&[VERSIONS][..], b"name\0\x01", &(!sequence).to_be_bytes()].concat()
    }

    #[test]
    fn values_come_back_whole_whatever_they_begin_with() {
        let lengths = [0, 1, FRONT_BYTES, ENGINE_BLOB_BYTES_MIN - 1, ENGINE_BLOB_BYTES_MIN, 5000];
        let firsts = [1, BLOB_MARK, 0xff];
        for (length, first) in lengths.into_iter().flat_map(|length| firsts.map(|first| (length, first))) {
            let mut value = vec![7; length];
            value.iter_mut().take(1).for_each(|byte| *byte = first);
            let key = version(9);
            let (with_key, apart) = match Stored::of(&key, &value) {
                Stored::Whole(value) => (value.to_vec(), &b""[..]),
                Stored::Split { reference, blob } => (reference, blob),
            };
            assert_eq!(apart.is_empty(), length < ENGINE_BLOB_BYTES_MIN, "{length}");
            let found = Found::of(&key, &with_key);
            assert!(found.front.len() >= FRONT_BYTES.min(length));
            assert_eq!(found.front.len() + found.blob_len, length);
            assert_eq!(found.join(0, apart).unwrap(), value);
            let start = length.min(5);
            assert_eq!(found.join(start, apart).unwrap(), value[start..]);
            assert!(matches!(found.join(0, &[apart, b"x"].concat()), Err(Damaged::Missing)));
            if let [before @ .., last] = apart {
                assert!(matches!(found.join(0, &[before, &[last ^ 1]].concat()), Err(Damaged::Crc)));
                assert_eq!(found.crc, Some(crc32c::crc32c(&value)));
            }
        }
    }

    #[test]
    fn only_versions_have_blobs_and_those_are_in_the_order_of_writes() {
        let value = vec![7; 5000];
        assert!(matches!(Stored::of(b"r12345678", &value), Stored::Whole(_)));
        assert!(matches!(Stored::of(b"k\0\x01", &value), Stored::Whole(_)), "it has no sequence");
        assert_eq!(
            Found::of(b"r12345678", &[BLOB_MARK; 40]),
            Found { front: &[BLOB_MARK; 40], blob_len: 0, crc: None }
        );
        assert!(
            blob_key(&version(2)) < blob_key(&version(3)) && blob_key(&version(3)) < blob_key(&version(256))
        );
        assert!(
            may_have_blob(&version(2), usize::MAX)
                && !may_have_blob(&version(2), 40)
                && !may_have_blob(b"m", usize::MAX)
        );
    }
}
