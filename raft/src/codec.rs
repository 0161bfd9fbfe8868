//! Records as bytes: a version byte, then bincode in its standard layout, in which integers and lengths take
//! as many bytes as they need. This is the only module that names bincode. The derives for records are
//! re-exported here.
//!
//! | offset | size | field |
//! |---|---|---|
//! | 0 | 1 | format version, 2 |
//! | 1 | n | the record |

use bincode::config::{Configuration, Limit, LittleEndian, Varint};
use bincode::enc::EncoderImpl;
use bincode::enc::write::SizeWriter;
pub(crate) use bincode::{BorrowDecode, Decode, Encode};

use crate::limits::RECORD_BYTES_MAX;

/// The layout this version writes. A reader of a later version must still read it.
const FORMAT: u8 = 2;

/// Why bytes are not a record.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum DecodeError {
    /// No bytes at all.
    #[error("empty record")]
    Empty,
    /// Written by a version we do not know.
    #[error("unknown record format {0}")]
    Format(u8),
    /// Not a record of the expected kind.
    #[error("malformed record: {0}")]
    Malformed(String),
    /// More bytes than the record has.
    #[error("{0} bytes after the record")]
    Trailing(usize),
}

fn layout() -> Configuration<LittleEndian, Varint, Limit<RECORD_BYTES_MAX>> {
    bincode::config::standard().with_limit::<RECORD_BYTES_MAX>()
}

/// The bytes of `record`.
pub(crate) fn encode<T: Encode>(record: &T) -> Vec<u8> {
    // Counting first costs less than growing: a message to a peer may have thousands of entries.
    let mut counter = EncoderImpl::new(SizeWriter::default(), layout());
    record.encode(&mut counter).expect("every record can be counted");
    let mut bytes = Vec::with_capacity(1 + counter.into_writer().bytes_written);
    encode_into(record, &mut bytes);
    bytes
}

/// Appends the bytes of `record` to `bytes`.
pub(crate) fn encode_into<T: Encode>(record: &T, bytes: &mut Vec<u8>) {
    bytes.push(FORMAT);
    bincode::encode_into_std_write(record, bytes, layout()).expect("memory takes every record");
}

/// Reads a record; slices in it borrow from `bytes`.
pub(crate) fn decode<'a, T: BorrowDecode<'a, ()>>(bytes: &'a [u8]) -> Result<T, DecodeError> {
    let body = body(bytes)?;
    whole(body, bincode::borrow_decode_from_slice(body, layout()))
}

/// Reads a record that owns all it holds.
pub(crate) fn decode_owned<T: Decode<()>>(bytes: &[u8]) -> Result<T, DecodeError> {
    let body = body(bytes)?;
    whole(body, bincode::decode_from_slice(body, layout()))
}

/// Checks the format version and returns the bytes after it.
fn body(bytes: &[u8]) -> Result<&[u8], DecodeError> {
    match bytes.split_first() {
        None => Err(DecodeError::Empty),
        Some((&FORMAT, body)) => Ok(body),
        Some((&format, _)) => Err(DecodeError::Format(format)),
    }
}

/// A record that took the whole of its bytes.
fn whole<T>(body: &[u8], read: Result<(T, usize), bincode::error::DecodeError>) -> Result<T, DecodeError> {
    let (record, used) = read.map_err(|error| DecodeError::Malformed(error.to_string()))?;
    match body.len() - used {
        0 => Ok(record),
        trailing => Err(DecodeError::Trailing(trailing)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::record::{Entry, LogId, Payload};

    #[test]
    fn the_layout_never_changes() {
        let entry = Entry { id: LogId { term: 2, index: 300 }, payload: Payload::Command(b"ab") };
        let golden = [2, 2, 251, 44, 1, 1, 2, b'a', b'b'];
        assert_eq!(encode(&entry), golden);
        assert_eq!(decode::<Entry<'_>>(&golden).unwrap(), entry);
        assert_eq!(decode_owned::<LogId>(&golden[..5]).unwrap(), entry.id);
    }

    #[test]
    fn foreign_bytes_are_refused_and_never_panic() {
        assert_eq!(decode::<LogId>(&[]), Err(DecodeError::Empty));
        assert_eq!(decode::<LogId>(&[9, 0]), Err(DecodeError::Format(9)));
        assert!(matches!(decode::<LogId>(&[FORMAT, 0]), Err(DecodeError::Malformed(_))));
        let mut long = encode(&LogId { term: 1, index: 1 });
        long.push(0);
        assert_eq!(decode::<LogId>(&long), Err(DecodeError::Trailing(1)));
        let mut huge = encode(&Entry { id: LogId { term: 1, index: 1 }, payload: Payload::Command(b"") });
        huge.pop();
        huge.push(253);
        huge.extend(u64::MAX.to_le_bytes());
        assert!(matches!(decode::<Entry<'_>>(&huge), Err(DecodeError::Malformed(_))));
    }
}
