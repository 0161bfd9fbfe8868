//! CBOR (RFC 8949) as Kubernetes speaks it, by transcoding: a body becomes JSON before anybody reads it, and an answer is made from JSON.
//!
//! | JSON | written as | also read from |
//! |---|---|---|
//! | string, name of a field | byte string | text string |
//! | bytes, which are base64 | byte string of that base64 | byte string of the bytes under the tag 22 |
//! | number | shortest integer, or a float of 64 bits | floats of 16 and 32 bits |
//! | array, object | of definite length | of indefinite length |
//!
//! client-go decodes base64 in a byte string without a tag when its field holds bytes. So nothing here needs a schema.

mod decode;
mod encode;
#[cfg(test)]
mod tests;

pub use decode::{Error, to_json};
pub use encode::from_json;
pub(super) use encode::{list_head, put_json, watch_event};

/// The media type of objects and lists.
pub const MEDIA_TYPE: &str = "application/cbor";
/// The media type of watches: one event after the other (RFC 8742).
pub const SEQUENCE_MEDIA_TYPE: &str = "application/cbor-seq";

// The major types, which are the three high bits of the first byte of an item.
const UNSIGNED: u8 = 0;
const NEGATIVE: u8 = 1;
const BYTES: u8 = 2;
const TEXT: u8 = 3;
const ARRAY: u8 = 4;
const MAP: u8 = 5;
const TAG: u8 = 6;

// First bytes of the last major type.
const FALSE: u8 = 0xf4;
const TRUE: u8 = 0xf5;
const NULL: u8 = 0xf6;
const FLOAT_16: u8 = 0xf9;
const FLOAT_32: u8 = 0xfa;
const FLOAT_64: u8 = 0xfb;
const BREAK: u8 = 0xff;
