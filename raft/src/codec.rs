//! Encodes records as a version byte followed by bincode's standard format, with variable-length integers. No
//! other module refers to bincode, so its derive macros are re-exported here.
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

/// The current format version. Future releases must still be able to read it.
const FORMAT: u8 = 2;

/// An error decoding a record.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum DecodeError {
    /// The input is empty.
    #[error("empty record")]
    Empty,
    /// The format version is unknown.
    #[error("unknown record format {0}")]
    Format(u8),
    /// The input is not a record of the expected type.
    #[error("malformed record: {0}")]
    Malformed(String),
    /// The input has trailing bytes after the record.
    #[error("{0} bytes after the record")]
    Trailing(usize),
}

fn layout() -> Configuration<LittleEndian, Varint, Limit<RECORD_BYTES_MAX>> {
    bincode::config::standard().with_limit::<RECORD_BYTES_MAX>()
}

/// Encodes `record` into a new buffer.
pub(crate) fn encode<T: Encode>(record: &T) -> Vec<u8> {
    // Computing the size first is cheaper than growing the buffer, because a message may have thousands of
    // entries.
    let mut counter = EncoderImpl::new(SizeWriter::default(), layout());
    record.encode(&mut counter).expect("computing a record's size cannot fail");
    let mut bytes = Vec::with_capacity(1 + counter.into_writer().bytes_written);
    encode_into(record, &mut bytes);
    bytes
}

/// Appends the encoded `record` to `bytes`.
pub(crate) fn encode_into<T: Encode>(record: &T, bytes: &mut Vec<u8>) {
    bytes.push(FORMAT);
    bincode::encode_into_std_write(record, bytes, layout()).expect("writing to a Vec cannot fail");
}

/// Decodes a record that borrows from `bytes`.
pub(crate) fn decode<'a, T: BorrowDecode<'a, ()>>(bytes: &'a [u8]) -> Result<T, DecodeError> {
    let body = body(bytes)?;
    reject_trailing_bytes(body, bincode::borrow_decode_from_slice(body, layout()))
}

/// Decodes an owned record.
pub(crate) fn decode_owned<T: Decode<()>>(bytes: &[u8]) -> Result<T, DecodeError> {
    let body = body(bytes)?;
    reject_trailing_bytes(body, bincode::decode_from_slice(body, layout()))
}

/// Checks the format version and returns the bytes after it.
fn body(bytes: &[u8]) -> Result<&[u8], DecodeError> {
    match bytes.split_first() {
        None => Err(DecodeError::Empty),
        Some((&FORMAT, body)) => Ok(body),
        Some((&format, _)) => Err(DecodeError::Format(format)),
    }
}

/// Returns the decoded record, or an error if bytes remain after it.
fn reject_trailing_bytes<T>(
    body: &[u8],
    read: Result<(T, usize), bincode::error::DecodeError>,
) -> Result<T, DecodeError> {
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
