//! Kubernetes' CBOR (RFC 8949) encoding, implemented by transcoding requests to JSON and responses from JSON.
//!
//! | JSON | written as | also read from |
//! |---|---|---|
//! | string or field name | byte string | text string |
//! | bytes (base64) | byte string of the base64 text | raw byte string with tag 22 |
//! | number | shortest exact integer or float | longer encodings |
//! | array, object | definite length | indefinite length |
//!
//! Transcoding needs no schema to tell binary fields from strings, because client-go base64-decodes an
//! untagged CBOR byte string if the target field holds bytes.
//!
//! `ciborium-ll` encodes and decodes the data items. Its serde layer, `ciborium`, does not fit: it writes
//! strings as text, and leaves Kubernetes' byte strings and tags uninterpreted.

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
