//! The peer transport: outbound connections and the inbound gRPC service.
//!
//! This module handles URLs, TLS, identities and deadlines. It must treat messages as opaque bytes.

mod identity;
pub(crate) mod incarnations;
mod peers;
mod service;
mod suspicion;

pub(crate) use identity::Identity;
pub(crate) use incarnations::Incarnations;
pub(crate) use peers::{CallContext, CallError, Lane, Peers};
pub use service::Service;
pub(crate) use service::{Chunks, Frames, OMIT_REPEATS, PeerHandler, Replies};
pub(crate) use suspicion::{Suspect, Suspicion};

/// PEM-encoded TLS credentials for peer connections.
#[derive(Clone, PartialEq, Eq)]
pub struct PeerTls {
    /// The CA certificates that sign member certificates.
    pub ca_pem: Vec<u8>,
    /// This member's certificate chain.
    pub cert_pem: Vec<u8>,
    /// This member's private key.
    pub key_pem: Vec<u8>,
}

impl std::fmt::Debug for PeerTls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("PeerTls")
    }
}
