//! The subset of SPDY/3.1 that Kubernetes uses: the server side of client-initiated streams.
//!
//! | module | responsibility |
//! |---|---|
//! | [`frame`] | the layout of frames |
//! | [`headers`] | header blocks and their compression with the protocol's dictionary |
//! | [`connection`] | streams over one connection |
//!
//! Server-initiated streams, priorities, settings and credentials are not implemented.

pub mod connection;
pub mod frame;
pub mod headers;

pub use connection::{Incoming, Stream, connect, drive};
