//! The peer transport: outbound connections and the inbound gRPC service.
//!
//! This module handles URLs, TLS, identities and deadlines. It must treat messages as opaque bytes.

mod identity;
pub(crate) mod incarnations;
mod peers;
mod service;
mod suspicion;

use std::sync::Arc;

use parking_lot::Mutex;
use rustls::CertificateError;
use tls_verifier::{Roots, Trust};
use tokio::time::Instant;

use crate::limits::CERTIFICATE_WARNING_INTERVAL;
pub(crate) use identity::Identity;
pub(crate) use incarnations::Incarnations;
pub(crate) use peers::{CallContext, CallError, Lane, Peers};
pub use service::Service;
pub(crate) use service::{Chunks, DEFERRABLE, Frames, OMIT_REPEATS, PeerHandler, Replies, WITHOUT_QUORUM};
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
    /// Further restricts the peers that this member connects to. `None` accepts any valid certificate.
    pub filter: Option<CertificateFilter>,
}

/// Decides whether a valid certificate belongs to a member. A filter equals only its own clones.
#[derive(Clone)]
pub struct CertificateFilter(Arc<Accepts>);

type Accepts = dyn Fn(&[u8]) -> bool + Send + Sync;

impl CertificateFilter {
    /// Creates a filter from a function that receives the DER-encoded certificate.
    pub fn new(accepts: impl Fn(&[u8]) -> bool + Send + Sync + 'static) -> Self {
        Self(Arc::new(accepts))
    }
}

impl PartialEq for CertificateFilter {
    fn eq(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl Eq for CertificateFilter {}

impl std::fmt::Debug for CertificateFilter {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("CertificateFilter")
    }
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
        let (roots, filter) = (Roots::from_pem(&self.ca_pem), self.filter.clone());
        Trust::custom(move |presented| {
            let verified = presented.verify(&roots).and_then(|()| {
                match filter.as_ref().is_none_or(|filter| (filter.0)(presented.certificate)) {
                    true => Ok(()),
                    false => Err(CertificateError::ApplicationVerificationFailure.into()),
                }
            });
            verified.inspect_err(|error| {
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
