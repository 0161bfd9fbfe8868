//! Protobuf bodies (`application/vnd.kubernetes.protobuf`), transcoded by the schema table.
//!
//! client-go and controller-runtime send and ask for built-in kinds so by default. Nothing is generated: the table knows
//! every field's number, and the rules below are those of the reference implementation.
//!
//! | what | bytes |
//! |---|---|
//! | a body | `k8s\0`, then `Unknown`: 1 type (1 apiVersion, 2 kind), 2 the object, 3 and 4 empty |
//! | a field that JSON has | written, zero or not |
//! | a field that JSON leaves out | left out: readers take the zero value |
//! | a list | one entry per item, never packed |
//! | a map | one entry per key: 1 key, 2 value |
//! | an embedded struct | a message of its own, although JSON shows its fields in place; in parts, which readers merge |
//! | time | 1 seconds, 2 nanoseconds; empty when zero |
//! | quantity | 1 text |
//! | int-or-string | 1 type (0 integer, 1 string), 2 integer, 3 string |
//! | raw JSON | 1 bytes of JSON |
//!
//! Decoding gives what JSON would have given before canonicalization: hand the result to
//! [`schema::check`](crate::schema::check) like any other body.

mod decode;
mod encode;
mod items;
mod special;
#[cfg(test)]
mod tests;
pub mod wire;

pub use decode::{DecodeError, decode};
pub use encode::{EncodeError, Encoder, around_items, watch_event};
pub use items::ItemWriter;

/// Media type of bodies.
pub const MEDIA_TYPE: &str = "application/vnd.kubernetes.protobuf";

/// Media type of watches: each event is preceded by its length in four bytes, big-endian.
pub const WATCH_MEDIA_TYPE: &str = "application/vnd.kubernetes.protobuf;stream=watch";

/// How every body begins.
const MAGIC: &[u8] = b"k8s\0";

/// Nesting of messages: the same bound as for JSON.
const DEPTH_MAX: usize = 128;
