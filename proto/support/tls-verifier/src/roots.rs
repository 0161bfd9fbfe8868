//! A set of trusted certificates.

use std::fmt;

use rustls::{
    CertificateError,
    pki_types::{CertificateDer, TrustAnchor, pem::PemObject as _},
};

/// Trusted certificates: CAs, or the certificates of servers and clients themselves.
///
/// Collecting an iterator into `Roots` skips malformed certificates, as Go does when it reads a bundle.
#[derive(Clone, Default)]
pub struct Roots {
    pub(crate) certificates: Vec<CertificateDer<'static>>,
    /// The name, key and name constraints of each certificate, in the same order.
    pub(crate) anchors: Vec<TrustAnchor<'static>>,
}

impl Roots {
    /// Reads a PEM bundle and skips malformed certificates. The result may be empty.
    pub fn from_pem(pem: &[u8]) -> Self {
        CertificateDer::pem_slice_iter(pem).flatten().collect()
    }

    /// Loads the operating system's CA certificates from disk.
    pub fn system() -> Self {
        let found = rustls_native_certs::load_native_certs();
        for error in &found.errors {
            tracing::warn!(%error, "failed to load a system CA certificate");
        }
        found.certs.into_iter().collect()
    }

    /// Adds a certificate. Fails if it is malformed.
    pub fn add(&mut self, certificate: CertificateDer<'_>) -> Result<(), rustls::Error> {
        let anchor = webpki::anchor_from_trusted_cert(&certificate);
        self.anchors.push(anchor.map_err(|_| CertificateError::BadEncoding)?.to_owned());
        self.certificates.push(certificate.into_owned());
        Ok(())
    }

    /// The trusted certificates.
    pub fn certificates(&self) -> &[CertificateDer<'static>] {
        &self.certificates
    }

    /// Whether no certificate is trusted.
    pub fn is_empty(&self) -> bool {
        self.certificates.is_empty()
    }
}

impl<'a> FromIterator<CertificateDer<'a>> for Roots {
    fn from_iter<I: IntoIterator<Item = CertificateDer<'a>>>(certificates: I) -> Self {
        let mut roots = Self::default();
        for certificate in certificates {
            drop(roots.add(certificate));
        }
        roots
    }
}

impl fmt::Debug for Roots {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Roots({})", self.certificates.len())
    }
}
