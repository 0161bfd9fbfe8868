//! Serialization of commands and responses. The only module that calls bincode.
//!
//! | offset | |
//! |---|---|
//! | 0 | u8, version of the record format: 2 |
//! | 1.. | bincode, standard layout: little endian, with variable-length integers, lengths and variant numbers |
//!
//! Byte strings are borrowed from the encoded buffer, never copied, and callers convert them to slices of
//! that buffer. Recursive records are wrapped in [`Nested`], which limits the recursion depth that a peer can
//! cause.

use bincode::de::BorrowDecoder;
use bincode::enc::{Encoder, EncoderImpl, write::SizeWriter};
use bincode::error::{DecodeError, EncodeError};
use bincode::{BorrowDecode, Encode, config};
use bytes::Bytes;
use store_client::limits::TXN_DEPTH_MAX;

use crate::limits::RECORD_BYTES_MAX;

/// Version of the record format that this code writes.
const FORMAT: u8 = 2;

/// An encoding or decoding error.
#[derive(Clone, Debug, thiserror::Error)]
pub enum Error {
    /// The record exceeds the limit.
    #[error("a record exceeds {RECORD_BYTES_MAX} bytes")]
    TooLarge,
    /// The bytes are not a record of this format.
    #[error("not a record of format {FORMAT}: {0}")]
    Malformed(String),
}

/// The remaining nesting depth that a decoder accepts.
pub struct Nesting(usize);

/// A recursively nested record, decoded with a depth limit.
pub struct Nested<T>(pub T);

impl<T: Encode> Encode for Nested<T> {
    fn encode<E: Encoder>(&self, encoder: &mut E) -> Result<(), EncodeError> {
        self.0.encode(encoder)
    }
}

impl<'a, T: BorrowDecode<'a, Nesting>> BorrowDecode<'a, Nesting> for Nested<T> {
    fn borrow_decode<D: BorrowDecoder<'a, Context = Nesting>>(decoder: &mut D) -> Result<Self, DecodeError> {
        let Nesting(left) = decoder.context();
        *left = left.checked_sub(1).ok_or(DecodeError::Other("records are nested too deeply"))?;
        let inner = T::borrow_decode(decoder)?;
        decoder.context().0 += 1;
        Ok(Self(inner))
    }
}

/// Memory limit for a decoded record. A record with many short keys takes many times its encoded size.
const CLAIM_BYTES_MAX: usize = 16 * RECORD_BYTES_MAX;

/// Encodes a record. Fails if it exceeds the size limit.
pub fn encode(record: &impl Encode) -> Result<Bytes, Error> {
    let settings = config::standard().with_limit::<RECORD_BYTES_MAX>();
    let malformed = |error: EncodeError| Error::Malformed(error.to_string());
    // Compute the encoded size first. That is cheaper than growing the buffer, and an exact-size buffer
    // converts to `Bytes` without a copy.
    let mut counter = EncoderImpl::new(SizeWriter::default(), settings);
    record.encode(&mut counter).map_err(malformed)?;
    let length = 1 + counter.into_writer().bytes_written;
    if length > RECORD_BYTES_MAX {
        return Err(Error::TooLarge);
    }
    let mut out = Vec::with_capacity(length);
    out.push(FORMAT);
    bincode::encode_into_std_write(record, &mut out, settings).map_err(malformed)?;
    Ok(out.into())
}

/// Decodes a record that borrows from `bytes`.
pub fn decode<'a, T: BorrowDecode<'a, Nesting>>(bytes: &'a [u8]) -> Result<T, Error> {
    if bytes.len() > RECORD_BYTES_MAX {
        return Err(Error::TooLarge);
    }
    let Some((&FORMAT, record)) = bytes.split_first() else {
        return Err(Error::Malformed(format!("the first byte is {:?}", bytes.first())));
    };
    let settings = config::standard().with_limit::<CLAIM_BYTES_MAX>();
    let read = bincode::borrow_decode_from_slice_with_context(record, settings, Nesting(TXN_DEPTH_MAX));
    let (record, length) = read.map_err(|error| Error::Malformed(error.to_string()))?;
    if length + 1 != bytes.len() {
        return Err(Error::Malformed(format!("{} trailing bytes", bytes.len() - length - 1)));
    }
    Ok(record)
}
