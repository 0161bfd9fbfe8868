//! The byte layout of keys, versions and the other tables.
//!
//! A key may contain any byte, and its versions must sort together, before those of any longer key. Therefore
//! `00` inside a key is escaped as `00 ff`, and the key is terminated by `00 01`.
//!
//! | version record | |
//! |---|---|
//! | kind u8 | 1 written, 0 deleted (then nothing follows) |
//! | varint | revision minus create revision |
//! | varint | version; 0 if the value was [purged](super::retention) |
//! | varint | lease |
//! | rest | value |
//!
//! | record of the change log | |
//! |---|---|
//! | with an author: u8 | 6 |
//! | with an author: varint | microseconds since the Unix epoch |
//! | with an author: varint, bytes | name length, name |
//! | kind u8 | 3 put, 4 deleted, 5 put and then deleted by the same transaction |
//! | varint | distance in revisions to the previous version, 0 if there is none |
//! | unless 0: varint | length of the previous value |
//! | 5: varint | key length |
//! | 3, 4: rest; 5: bytes | key |
//! | 5: rest | version record of the put |

use bytes::{BufMut, Bytes, BytesMut};
use store_client::past::Author;
use store_client::{KeyRange, KeyValue, LeaseId, Revision};

use super::Error;
use crate::engine::{FRONT_BYTES, GROUP_END, SEQUENCE_BYTES};

/// Tag of the versions table.
pub use crate::engine::VERSIONS;
/// Tag of the change log.
pub const LOG: u8 = b'r';
/// Tag of the lease table.
pub const LEASES: u8 = b'l';
/// Tag of the table that records which keys are attached to each lease.
pub const ATTACHMENTS: u8 = b'a';
/// Tag of the time index.
pub const TIMES: u8 = b't';
/// Tag of the table of users, roles and tokens; see [`auth::record`](crate::auth::record).
pub const AUTH: u8 = b'u';
/// Tag of the table of alarms.
pub const ALARMS: u8 = b'w';
/// Tag of the metadata table; see [`meta`](super::meta).
pub const META: u8 = b'm';

const ESCAPED_ZERO: [u8; 2] = [0x00, 0xff];
/// The key terminator. The engine treats all versions of a key as one group.
const END: [u8; 2] = GROUP_END;
/// [`END`] plus one. Sorts after all entries of a key and before those of the next key.
const AFTER_END: [u8; 2] = [0x00, 0x02];
const REVISION_BYTES: usize = SEQUENCE_BYTES;
/// Maximum size of a version record's header. It fits in the prefix that a cursor provides without reading
/// the value.
const HEAD_BYTES_MAX: usize = 1 + 3 * 10;
const _: () = assert!(HEAD_BYTES_MAX <= FRONT_BYTES);

const WRITTEN: u8 = 1;
const DELETED: u8 = 0;
/// Kind tags for change log records. The values differ from the tags of version records and of change records
/// in storage layout 1, so that one record type cannot be mistaken for another.
const LOGGED_WRITTEN: u8 = 3;
const LOGGED_DELETED: u8 = 4;
const LOGGED_PUT_THEN_DELETED: u8 = 5;
const LOGGED_AUTHOR: u8 = 6;

/// Returns the bounds of a table: `tag <= key < tag + 1`.
pub fn table(tag: u8) -> ([u8; 1], [u8; 1]) {
    ([tag], [tag + 1])
}

/// Returns the inclusive lower bound of a key's entries.
pub fn key_start(key: &[u8]) -> BytesMut {
    let mut out = BytesMut::with_capacity(1 + key.len() + END.len() + REVISION_BYTES + 2);
    out.put_u8(VERSIONS);
    escape(key, &mut out);
    out.put_slice(&END);
    out
}

/// Returns the exclusive upper bound of a key's entries.
pub fn key_end(key: &[u8]) -> BytesMut {
    let mut out = key_start(key);
    let length = out.len();
    out.truncate(length - END.len());
    out.put_slice(&AFTER_END);
    out
}

/// Returns the engine key of a version. Newer versions sort first.
pub fn version_key(key: &[u8], revision: i64) -> BytesMut {
    let mut out = key_start(key);
    out.put_u64(!unsigned(revision));
    out
}

/// Returns the engine key bounds of a key range.
pub fn range_bounds(keys: &KeyRange) -> (BytesMut, BytesMut) {
    match keys {
        KeyRange::Key(key) => (key_start(key), key_end(key)),
        KeyRange::Interval { start, end } => (key_start(start), key_start(end)),
        KeyRange::From(start) => (key_start(start), BytesMut::from(&table(VERSIONS).1[..])),
    }
}

/// Splits an entry's key into the group (tag, escaped key and terminator) and the revision.
pub fn split_version_key(entry: &[u8]) -> Result<(&[u8], i64), Error> {
    let corrupt = || Error::corrupt("version key", format!("{} bytes", entry.len()));
    let group = entry.len().checked_sub(REVISION_BYTES).filter(|at| *at > END.len()).ok_or_else(corrupt)?;
    let (group, revision) = entry.split_at(group);
    let revision = u64::from_be_bytes(revision.try_into().map_err(|_| corrupt())?);
    Ok((group, i64::try_from(!revision).map_err(|_| corrupt())?))
}

/// Decodes the user key from a group prefix.
pub fn group_key(group: &[u8]) -> Bytes {
    let escaped = &group[1..group.len() - END.len()];
    if !escaped.contains(&0) {
        return Bytes::copy_from_slice(escaped);
    }
    let mut key = BytesMut::with_capacity(escaped.len());
    let mut rest = escaped;
    while let Some(at) = rest.iter().position(|byte| *byte == 0) {
        key.put_slice(&rest[..=at]);
        rest = rest.get(at + ESCAPED_ZERO.len()..).unwrap_or_default();
    }
    key.put_slice(rest);
    key.freeze()
}

fn escape(key: &[u8], out: &mut BytesMut) {
    let mut rest = key;
    while let Some(at) = rest.iter().position(|byte| *byte == 0) {
        out.put_slice(&rest[..at]);
        out.put_slice(&ESCAPED_ZERO);
        rest = &rest[at + 1..];
    }
    out.put_slice(rest);
}

/// One version of a key as it is stored, borrowed from the engine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Version<'a> {
    /// The key was written.
    Written {
        /// The mod revision minus the create revision.
        age: i64,
        /// Number of changes since creation.
        version: i64,
        /// The lease, 0 for none.
        lease: i64,
        /// The value.
        value: &'a [u8],
    },
    /// The key was deleted.
    Deleted,
}

impl<'a> Version<'a> {
    /// Encodes the record.
    pub fn encode(&self) -> Bytes {
        match *self {
            Self::Deleted => Bytes::from_static(&[DELETED]),
            Self::Written { age, version, lease, value } => {
                let mut out = BytesMut::with_capacity(HEAD_BYTES_MAX + value.len());
                out.put_u8(WRITTEN);
                put_varint(unsigned(age), &mut out);
                put_varint(unsigned(version), &mut out);
                put_varint(lease.cast_unsigned(), &mut out);
                out.put_slice(value);
                out.freeze()
            }
        }
    }

    /// Decodes a record.
    pub fn decode(record: &'a [u8]) -> Result<Self, Error> {
        Ok(match Head::decode(record)? {
            None => Self::Deleted,
            Some(Head { age, version, lease, bytes }) => {
                Self::Written { age, version, lease, value: &record[bytes..] }
            }
        })
    }
}

/// The header of a version record, which precedes the value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Head {
    /// The mod revision minus the create revision.
    pub age: i64,
    /// Number of changes since creation.
    pub version: i64,
    /// The lease, 0 for none.
    pub lease: i64,
    /// The encoded size of the header in bytes.
    pub bytes: usize,
}

impl Head {
    /// Decodes the header from a record's prefix. Returns `None` for a deletion.
    pub fn decode(front: &[u8]) -> Result<Option<Self>, Error> {
        let corrupt = || Error::corrupt("version record", format!("{} bytes", front.len()));
        let (kind, mut rest) = front.split_first().ok_or_else(corrupt)?;
        match *kind {
            DELETED => Ok(None),
            WRITTEN => {
                let mut field = || take_varint(&mut rest).ok_or_else(corrupt);
                let (age, version, lease) = (field()?, field()?, field()?);
                let counted = |field| i64::try_from(field).map_err(|_| corrupt());
                Ok(Some(Self {
                    age: counted(age)?,
                    version: counted(version)?,
                    lease: lease.cast_signed(),
                    bytes: front.len() - rest.len(),
                }))
            }
            other => Err(Error::corrupt("version record", format!("kind {other}"))),
        }
    }

    /// Builds the key-value pair for this version.
    pub fn key_value(self, key: Bytes, revision: i64, value: Bytes) -> KeyValue {
        let Self { age, version, lease, bytes: _ } = self;
        KeyValue {
            key,
            value,
            create_revision: Revision(revision - age),
            mod_revision: Revision(revision),
            version,
            lease: LeaseId(lease),
        }
    }
}

/// Returns the maximum size of a version record for a value of the given size.
pub fn record_bytes_max(value_bytes: u64) -> usize {
    usize::try_from(value_bytes).map_or(usize::MAX, |bytes| bytes.saturating_add(HEAD_BYTES_MAX))
}

/// The key of a change in the change log.
pub fn log_key(revision: i64, number: u32) -> BytesMut {
    let mut out = BytesMut::with_capacity(13);
    out.put_u8(LOG);
    out.put_u64(unsigned(revision));
    out.put_u32(number);
    out
}

/// The first key of a revision in the change log.
pub fn log_start(revision: i64) -> BytesMut {
    log_key(revision, 0)
}

/// Extracts the revision from a change log key.
pub fn log_revision(entry: &[u8]) -> Result<i64, Error> {
    let field = entry.get(1..9).and_then(|field| field.try_into().ok());
    let revision = field.and_then(|field| i64::try_from(u64::from_be_bytes(field)).ok().filter(|at| *at > 0));
    revision.ok_or_else(|| Error::corrupt("log key", format!("{} bytes", entry.len())))
}

/// A record of the change log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChangeLogRecord<'a> {
    /// The operation.
    pub done: LoggedOperation<'a>,
    /// The version that this change replaced, if the key existed.
    pub before: Option<PreviousVersion>,
    /// The key.
    pub key: &'a [u8],
}

/// The operation recorded in a change log entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum LoggedOperation<'a> {
    /// A put. The value is in the versions table.
    Written,
    /// A deletion.
    Deleted,
    /// A put followed by a deletion in the same transaction. The versions table has only the deletion.
    PutThenDeleted(Version<'a>),
}

/// A reference to the version that a change replaced, so that garbage collection need not search for it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PreviousVersion {
    /// The distance in revisions to the replaced version. At least 1.
    pub ago: i64,
    /// The size of the replaced value in bytes.
    pub value_bytes: u64,
}

impl<'a> ChangeLogRecord<'a> {
    /// Encodes the record without an author.
    pub fn encode(&self) -> Bytes {
        self.encode_by(None)
    }

    /// Encodes the record with an optional author.
    pub fn encode_by(&self, author: Option<&Author>) -> Bytes {
        let author_bytes = author.map_or(0, |author| 1 + 2 * 10 + author.name.len());
        let mut out = BytesMut::with_capacity(author_bytes + 1 + 3 * 10 + self.key.len());
        if let Some(author) = author {
            out.put_u8(LOGGED_AUTHOR);
            put_varint(author.unix_us, &mut out);
            put_varint(author.name.len() as u64, &mut out);
            out.put_slice(&author.name);
        }
        out.put_u8(match self.done {
            LoggedOperation::Written => LOGGED_WRITTEN,
            LoggedOperation::Deleted => LOGGED_DELETED,
            LoggedOperation::PutThenDeleted(_) => LOGGED_PUT_THEN_DELETED,
        });
        match self.before {
            None => out.put_u8(0),
            Some(PreviousVersion { ago, value_bytes }) => {
                put_varint(unsigned(ago), &mut out);
                put_varint(value_bytes, &mut out);
            }
        }
        if let LoggedOperation::PutThenDeleted(version) = self.done {
            put_varint(self.key.len() as u64, &mut out);
            out.put_slice(self.key);
            out.put_slice(&version.encode());
        } else {
            out.put_slice(self.key);
        }
        out.freeze()
    }

    /// Decodes a record.
    pub fn decode(record: &'a [u8]) -> Result<Self, Error> {
        let corrupt = || Error::corrupt("log record", format!("{} bytes", record.len()));
        let (kind, mut rest) = split_author(record)?.1.split_first().ok_or_else(corrupt)?;
        if !(LOGGED_WRITTEN..=LOGGED_PUT_THEN_DELETED).contains(kind) {
            return Err(Error::corrupt("log record", format!("kind {kind}")));
        }
        let mut field = || take_varint(&mut rest).ok_or_else(corrupt);
        let before = match field()? {
            0 => None,
            ago => Some(PreviousVersion {
                ago: i64::try_from(ago).map_err(|_| corrupt())?,
                value_bytes: field()?,
            }),
        };
        let (done, key) = match *kind {
            LOGGED_WRITTEN => (LoggedOperation::Written, rest),
            LOGGED_DELETED => (LoggedOperation::Deleted, rest),
            _ => {
                let length = usize::try_from(field()?).map_err(|_| corrupt())?;
                let (key, version) = rest.split_at_checked(length).ok_or_else(corrupt)?;
                (LoggedOperation::PutThenDeleted(Version::decode(version)?), key)
            }
        };
        Ok(Self { done, before, key })
    }
}

/// The timestamp and author name, borrowed from a change log record.
pub type LoggedAuthor<'a> = (u64, &'a [u8]);

/// Returns the author of a change log record, if any.
pub fn author_of(record: &[u8]) -> Result<Option<LoggedAuthor<'_>>, Error> {
    Ok(split_author(record)?.0)
}

fn split_author(record: &[u8]) -> Result<(Option<LoggedAuthor<'_>>, &[u8]), Error> {
    let Some((&LOGGED_AUTHOR, mut rest)) = record.split_first() else { return Ok((None, record)) };
    let corrupt = || Error::corrupt("log record", format!("author in {} bytes", record.len()));
    let unix_us = take_varint(&mut rest).ok_or_else(corrupt)?;
    let length =
        take_varint(&mut rest).and_then(|length| usize::try_from(length).ok()).ok_or_else(corrupt)?;
    let (name, rest) = rest.split_at_checked(length).ok_or_else(corrupt)?;
    Ok((Some((unix_us, name)), rest))
}

/// The key of a lease in the lease table.
pub fn lease_key(lease: i64) -> BytesMut {
    let mut out = BytesMut::with_capacity(9);
    out.put_u8(LEASES);
    out.put_i64(lease);
    out
}

/// Extracts the lease ID from a lease table key.
pub fn lease_of(entry: &[u8]) -> Result<i64, Error> {
    let field = entry.get(1..9).and_then(|field| field.try_into().ok());
    field.map(i64::from_be_bytes).ok_or_else(|| Error::corrupt("lease key", format!("{} bytes", entry.len())))
}

/// The stored state of a lease.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaseRecord {
    /// The granted TTL in seconds.
    pub granted_ttl_s: i64,
    /// The Raft index of the grant or last renewal. An expiration command carries this index and has no
    /// effect after a later renewal.
    pub renewed: u64,
}

impl LeaseRecord {
    /// Encodes the record.
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(20);
        put_varint(unsigned(self.granted_ttl_s), &mut out);
        put_varint(self.renewed, &mut out);
        out.freeze()
    }

    /// Decodes a record.
    pub fn decode(mut record: &[u8]) -> Result<Self, Error> {
        let corrupt = || Error::corrupt("lease record", "too short");
        let granted_ttl_s =
            take_varint(&mut record).and_then(|ttl| i64::try_from(ttl).ok()).ok_or_else(corrupt)?;
        let renewed = take_varint(&mut record).ok_or_else(corrupt)?;
        Ok(Self { granted_ttl_s, renewed })
    }
}

/// Returns the engine key that attaches `key` to a lease.
pub fn attachment_key(lease: i64, key: &[u8]) -> BytesMut {
    let mut out = BytesMut::with_capacity(9 + key.len());
    out.put_u8(ATTACHMENTS);
    out.put_i64(lease);
    out.put_slice(key);
    out
}

/// Returns the exclusive upper bound of a lease's attachments.
pub fn attachments_end(lease: i64) -> BytesMut {
    // The table is sorted by the ID's bytes, so the upper bound for ID `ff..ff` is the end of the table.
    match lease.cast_unsigned().checked_add(1) {
        Some(next) => attachment_key(next.cast_signed(), b""),
        None => BytesMut::from(&table(ATTACHMENTS).1[..]),
    }
}

/// Extracts the user key from an attachment table key.
pub fn attached_key(entry: &[u8]) -> &[u8] {
    entry.get(9..).unwrap_or_default()
}

fn unsigned(number: i64) -> u64 {
    u64::try_from(number).expect("revisions, versions and times to live are not negative")
}

/// Appends a varint with seven bits per byte.
pub(super) fn put_varint(mut number: u64, out: &mut impl BufMut) {
    while number >= 0x80 {
        out.put_u8((number & 0x7f) as u8 | 0x80);
        number >>= 7;
    }
    out.put_u8(number as u8);
}

/// Consumes a varint from the front of `bytes`. Returns `None` if it is malformed.
pub(super) fn take_varint(bytes: &mut &[u8]) -> Option<u64> {
    let mut number = 0_u64;
    for shift in (0..64).step_by(7) {
        let (byte, rest) = bytes.split_first()?;
        *bytes = rest;
        number |= u64::from(byte & 0x7f) << shift;
        if byte & 0x80 == 0 {
            return Some(number);
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn entries_sort_by_key_and_then_newest_first() {
        let keys: [&[u8]; 8] = [b"", b"\0", b"\0\0", b"\0\x01", b"\x01", b"a", b"a\0", b"ab"];
        for pair in keys.windows(2) {
            let (first, second) = (pair[0], pair[1]);
            assert!(version_key(first, i64::MAX) < version_key(first, 1));
            assert!(version_key(first, 1) < key_end(first));
            assert!(key_end(first) <= key_start(second), "{first:?} before {second:?}");
        }
        for key in keys {
            let entry = version_key(key, 77);
            let (group, revision) = split_version_key(&entry).unwrap();
            assert_eq!((group_key(group).as_ref(), revision), (key, 77));
            assert_eq!(group, key_start(key));
        }
    }

    #[test]
    fn records_read_back_and_keep_their_bytes() {
        let version = Version::Written { age: 300, version: 2, lease: -1, value: b"v" };
        let bytes = version.encode();
        let golden = b"\x01\xac\x02\x02\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01v";
        assert_eq!(bytes.as_ref(), golden);
        assert_eq!(Version::decode(&bytes).unwrap(), version);
        assert_eq!(Version::decode(&Version::Deleted.encode()).unwrap(), Version::Deleted);
        for broken in [&b""[..], b"\x02", b"\x01", b"\x01\xff"] {
            assert!(Version::decode(broken).is_err());
        }
        let before = Some(PreviousVersion { ago: 300, value_bytes: 5 });
        let passed = ChangeLogRecord { done: LoggedOperation::PutThenDeleted(version), before, key: b"key" };
        let written = b"\x05\xac\x02\x05\x03key\x01\xac\x02\x02\xff\xff\xff\xff\xff\xff\xff\xff\xff\x01v";
        assert_eq!(passed.encode().as_ref(), written);
        let written = ChangeLogRecord { done: LoggedOperation::Written, before: None, key: b"key" };
        assert_eq!(written.encode().as_ref(), b"\x03\x00key");
        let by_ann = written.encode_by(Some(&Author { unix_us: 300, name: "ann".into() }));
        assert_eq!(by_ann.as_ref(), b"\x06\xac\x02\x03ann\x03\x00key");
        assert_eq!(ChangeLogRecord::decode(&by_ann).unwrap(), written);
        assert_eq!(author_of(&by_ann).unwrap(), Some((300, &b"ann"[..])));
        assert!((1..9).all(|length| ChangeLogRecord::decode(&by_ann[..length]).is_err()));
        for logged in [passed, written, ChangeLogRecord { done: LoggedOperation::Deleted, before, key: b"" }]
        {
            assert_eq!(ChangeLogRecord::decode(&logged.encode()).unwrap(), logged);
        }
        for broken in
            [&b""[..], b"\x01key", b"\x03", b"\x03\x01", b"\x05\x00", b"\x05\x00\x04key", b"\x05\x00\x03key"]
        {
            assert!(ChangeLogRecord::decode(broken).is_err());
        }
        let lease = LeaseRecord { granted_ttl_s: 60, renewed: 1000 };
        assert_eq!(LeaseRecord::decode(&lease.encode()).unwrap(), lease);
        assert!(attachment_key(-1, b"zz") < attachments_end(-1));
        assert!(attachment_key(5, b"zz") < attachments_end(5));
    }
}
