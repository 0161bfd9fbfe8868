//! Kubernetes' CBOR (RFC 8949) encoding, implemented by transcoding requests to JSON and responses from JSON.
//!
//! | JSON | written as | also read from |
//! |---|---|---|
//! | string or field name | byte string | text string |
//! | bytes (base64) | byte string of the base64 text | raw byte string with tag 22 |
//! | number | shortest integer, or 64-bit float | 16-bit and 32-bit floats |
//! | array, object | definite length | indefinite length |
//!
//! Transcoding needs no schema to tell binary fields from strings, because client-go base64-decodes an
//! untagged CBOR byte string if the target field holds bytes.

mod decode;
mod encode;
#[cfg(test)]
mod tests;

pub use decode::{Error, to_json};
pub use encode::from_json;
pub(super) use encode::{list_head, put_json, watch_event};

/// The media type of objects and lists.
pub const MEDIA_TYPE: &str = "application/cbor";
/// The media type of watches: a CBOR sequence of events (RFC 8742).
pub const SEQUENCE_MEDIA_TYPE: &str = "application/cbor-seq";

// CBOR major types, stored in the top three bits of an item's first byte.
const UNSIGNED: u8 = 0;
const NEGATIVE: u8 = 1;
const BYTES: u8 = 2;
const TEXT: u8 = 3;
const ARRAY: u8 = 4;
const MAP: u8 = 5;
const TAG: u8 = 6;

// Initial bytes of major type 7: simple values, floats and the break code.
const FALSE: u8 = 0xf4;
const TRUE: u8 = 0xf5;
const NULL: u8 = 0xf6;
const FLOAT_16: u8 = 0xf9;
const FLOAT_32: u8 = 0xfa;
const FLOAT_64: u8 = 0xfb;
const BREAK: u8 = 0xff;
