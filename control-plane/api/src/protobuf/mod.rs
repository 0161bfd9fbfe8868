//! Protobuf bodies (`application/vnd.kubernetes.protobuf`), transcoded by the schema table.
//!
//! client-go and controller-runtime use this encoding for built-in kinds by default. There is no generated
//! code: the table holds the field numbers, and the rules below match upstream.
//!
//! | value | encoding |
//! |---|---|
//! | a body | `k8s\0`, then `Unknown`: 1 type (1 apiVersion, 2 kind), 2 the object, 3 and 4 empty |
//! | a field present in JSON | written, even if zero |
//! | a field absent from JSON | omitted; decoders use the zero value |
//! | a list | one entry per item, never packed |
//! | a map | one entry per key: 1 key, 2 value |
//! | an embedded struct | a nested message (inlined in JSON), written in parts that decoders merge |
//! | time | 1 seconds, 2 nanoseconds; empty when zero |
//! | quantity | 1 text |
//! | int-or-string | 1 type (0 integer, 1 string), 2 integer, 3 string |
//! | raw JSON | 1 bytes of JSON |
//!
//! Decoding yields JSON that is not yet canonicalized. Pass it to [`schema::check`](crate::schema::check)
//! like any other body.

mod decode;
mod encode;
mod items;
mod special;
#[cfg(test)]
mod tests;
pub mod wire;

pub use decode::{DecodeError, decode};
pub use encode::{EncodeError, Encoder, list_envelope, watch_event};
pub use items::ItemWriter;

/// Media type for protobuf request and response bodies.
pub const MEDIA_TYPE: &str = "application/vnd.kubernetes.protobuf";

/// Media type for protobuf watch streams. Each event has a four-byte, big-endian length prefix.
pub const WATCH_MEDIA_TYPE: &str = "application/vnd.kubernetes.protobuf;stream=watch";

/// The magic number at the start of every Kubernetes protobuf body.
const MAGIC: &[u8] = b"k8s\0";

/// Maximum message nesting depth, the same as for JSON.
const DEPTH_MAX: usize = 128;
