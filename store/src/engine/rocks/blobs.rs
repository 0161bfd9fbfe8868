//! Stores large values separately from their keys, as blobs.
//!
//! Values make up most written bytes, and RocksDB compactions rewrite them repeatedly. The tail of a large
//! value therefore goes into a separate column family in write order, where SST files do not overlap and
//! compactions only move them, until deletions cover them. Key scans do not read blobs, but reading a large
//! value costs an extra lookup.
//! RocksDB's BlobDB and WiscKey separate keys and values for the same reason.
//!
//! | column family | key | value |
//! |---|---|---|
//! | default | the version key | a small value |
//! | | the version key | for a large value: `fe`, blob length u32 LE, CRC-32C of the whole value u32 LE, its first [`FRONT_BYTES`] |
//! | `apart` | the version's sequence (the inverted end of its key), the rest of its key | the blob: what follows the first [`FRONT_BYTES`] |
//!
//! A blob and its inline reference are written, flushed and deleted atomically, and read from the same
//! snapshot. The CRC in the reference covers the whole value, and lets the state [hash](crate::mvcc::hash) be
//! computed without reading the blob.

use bytes::Bytes;

use super::super::{FRONT_BYTES, SEQUENCE_BYTES, VERSIONS};
use crate::limits::ENGINE_BLOB_BYTES_MIN;

/// The name of the blob column family.
pub(super) const FAMILY: &str = "apart";

/// The first byte of a blob reference. A small value that starts with this byte is also stored as a
/// reference, with an empty blob.
const BLOB_MARK: u8 = 0xfe;
const NUMBER_BYTES: usize = size_of::<u32>();
/// Size of the blob reference header that precedes the inline prefix.
pub(super) const REFERENCE_BYTES: usize = 1 + 2 * NUMBER_BYTES;

/// Corruption found while reading a large value.
#[derive(Debug, thiserror::Error)]
pub(super) enum Damaged {
    /// The blob is missing or has the wrong length.
    #[error("the blob of a large value is missing")]
    Missing,
    /// The value does not match its CRC.
    #[error("a large value does not match its checksum")]
    Crc,
}

/// How a value is stored.
pub(super) enum Stored<'a> {
    /// Inline with the key.
    Whole(&'a [u8]),
    /// As an inline reference and a blob.
    Split {
        /// The inline record: the blob reference and the value's prefix.
        reference: Vec<u8>,
        /// The blob contents. An empty blob is not stored.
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

/// The decoded inline part of a value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct InlineValue<'a> {
    /// The value's prefix, or the whole value if there is no blob.
    pub(super) front: &'a [u8],
    /// The length of the blob that holds the rest of the value.
    pub(super) blob_len: usize,
    /// CRC-32C of the whole value, if it was stored.
    pub(super) crc: Option<u32>,
}

impl<'a> InlineValue<'a> {
    pub(super) fn of(key: &[u8], stored: &'a [u8]) -> Self {
        let whole = Self { front: stored, blob_len: 0, crc: None };
        let reference = stored.strip_prefix(&[BLOB_MARK]).filter(|_| is_version(key));
        let Some((length, rest)) = reference.and_then(number) else { return whole };
        let Some((crc, front)) = number(rest) else { return whole };
        Self { front, blob_len: usize::try_from(length).expect("usize has 32 bits or more"), crc: Some(crc) }
    }

    /// Joins the prefix and the blob, verifies them, and returns the value from offset `start` within the
    /// prefix.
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

/// Whether a value of at most `value_bytes_max` bytes may have a blob.
pub(super) fn may_have_blob(key: &[u8], value_bytes_max: usize) -> bool {
    value_bytes_max >= ENGINE_BLOB_BYTES_MIN && is_version(key)
}

/// Returns the blob key for a key version.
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
    fn values_round_trip_regardless_of_their_first_byte() {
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
            let found = InlineValue::of(&key, &with_key);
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
            InlineValue::of(b"r12345678", &[BLOB_MARK; 40]),
            InlineValue { front: &[BLOB_MARK; 40], blob_len: 0, crc: None }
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
