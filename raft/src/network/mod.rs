//! The peer transport: outbound connections and the inbound gRPC service.
//!
//! This module handles URLs, TLS, identities and deadlines. It must treat messages as opaque bytes.

mod identity;
pub(crate) mod incarnations;
mod peers;
mod service;
mod suspicion;

use parking_lot::Mutex;
use tls_verifier::{Roots, Trust};
use tokio::time::Instant;

use crate::limits::CERTIFICATE_WARNING_INTERVAL;
pub(crate) use identity::Identity;
pub(crate) use incarnations::Incarnations;
pub(crate) use peers::{CallContext, CallError, Lane, Peers};
pub use service::Service;
pub(crate) use service::{Chunks, Frames, OMIT_REPEATS, PeerHandler, Replies, WITHOUT_QUORUM};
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
    /// Accepts any certificate from a peer, so connections are encrypted but not authenticated.
    pub insecure_skip_verify: bool,
}

impl PeerTls {
    /// Returns the policy for a peer's certificate. It logs why it rejects one, because a cluster that cannot
    /// form has no leader to report unreachable peers.
    #[doc(hidden)]
    pub fn trust(&self) -> Trust {
        static LAST_WARNING: Mutex<Option<Instant>> = Mutex::new(None);
        if self.insecure_skip_verify {
            return Trust::insecure();
        }
        let roots = Roots::from_pem(&self.ca_pem);
        Trust::custom(move |presented| {
            presented.verify(&roots).inspect_err(|error| {
                let mut last = LAST_WARNING.lock();
                if last.is_none_or(|last| last.elapsed() >= CERTIFICATE_WARNING_INTERVAL) {
                    *last = Some(Instant::now());
                    tracing::warn!(host = %presented.name.to_str(), %error, "rejected a peer's TLS certificate");
                }
            })
        })
    }
}

impl std::fmt::Debug for PeerTls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("PeerTls")
    }
}
