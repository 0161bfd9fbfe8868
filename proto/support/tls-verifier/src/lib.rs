//! Verifies TLS certificates by the rules of Go's `crypto/x509`, which Kubernetes and etcd use.
//!
//! **Internal to Kontiki:** this crate may change in any release.
//!
//! | use case | API |
//! |---|---|
//! | verifying a server | [`Trust`] |
//! | verifying a client | [`ClientVerifier`] |
//! | loading a certificate and its key | [`certified_key`], [`resolver`] |
//! | matching a certificate against a name | [`Leaf`] |
//!
//! webpki builds the chain and checks signatures and name constraints. It implements the rules of the
//! public web, so this crate adjusts it in both directions:
//!
//! 1. A leaf certificate may be version 1 or 2, or be marked as a CA. An intermediate certificate must be a
//!    version 3 CA certificate.
//! 2. A leaf certificate that is itself trusted needs no issuer. All other checks apply to it.
//! 3. `anyExtendedKeyUsage` allows every usage.
//! 4. The validity period, key usages, basic constraints and critical extensions of the root are checked too.
//!
//! Unlike Go, this crate rejects RSA keys below 2048 bits, more than six intermediate certificates, critical
//! policy constraints, critical policies in an intermediate certificate, and names that are subject to a URI,
//! email or directory name constraint. It does not evaluate policies.
//!
//! ```
//! use kontiki_tls_verifier::Trust;
//!
//! let config: rustls::ClientConfig = Trust::system().anonymous();
//! assert!(Trust::bundle(b"not PEM").is_err());
//! ```

mod chain;
mod clients;
mod leaf;
mod roots;
#[cfg(test)]
mod tests;
mod trust;

use std::sync::{Arc, LazyLock};

use rustls::{
    crypto::{CryptoProvider, aws_lc_rs},
    pki_types::pem,
};

pub use clients::ClientVerifier;
pub use leaf::{Leaf, certified_key, resolver};
pub use roots::Roots;
pub use trust::{Presented, Trust};

static PROVIDER: LazyLock<Arc<CryptoProvider>> = LazyLock::new(|| Arc::new(aws_lc_rs::default_provider()));

/// An error in the TLS configuration.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A CA bundle has no usable certificate. The message is client-go's.
    #[error("unable to load root certificates: unable to parse bytes as PEM block")]
    Bundle,
    /// A certificate revocation list is malformed or unsupported.
    #[error("invalid CRL: {0}")]
    RevocationList(String),
    /// The client certificate is not valid PEM.
    #[error("client certificate: {0}")]
    Certificate(pem::Error),
    /// The client key is not valid PEM.
    #[error("client key: {0}")]
    Key(pem::Error),
    /// The client certificate and key cannot be used together.
    #[error("client certificate and key: {0}")]
    Identity(rustls::Error),
}
