//! Client certificate verification.

use std::{fmt, sync::Arc};

use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, SignatureScheme,
    client::danger::HandshakeSignatureValid,
    pki_types::{CertificateDer, CertificateRevocationListDer, UnixTime},
    server::danger::{ClientCertVerified, ClientCertVerifier},
};
use webpki::{CertRevocationList, OwnedCertRevocationList};

use crate::{
    Error, PROVIDER,
    chain::{Requirements, Usage},
    leaf::Leaf,
    roots::Roots,
};

type Filter = dyn Fn(&CertificateDer<'_>) -> bool + Send + Sync;

/// A policy for accepting client certificates.
pub struct ClientVerifier {
    roots: Arc<Roots>,
    /// The names of the roots, from which a client selects its certificate.
    subjects: Vec<DistinguishedName>,
    revocation_lists: Vec<CertRevocationList<'static>>,
    is_mandatory: bool,
    filter: Box<Filter>,
}

impl ClientVerifier {
    /// Requires a certificate that is in `roots` or leads to one of them. Fails if `roots` is empty.
    pub fn new(roots: Arc<Roots>) -> Result<Self, Error> {
        if roots.is_empty() {
            return Err(Error::Bundle);
        }
        let subjects =
            roots.anchors.iter().map(|root| DistinguishedName::in_sequence(&root.subject)).collect();
        Ok(Self {
            roots,
            subjects,
            revocation_lists: Vec::new(),
            is_mandatory: true,
            filter: Box::new(|_| true),
        })
    }

    /// Also accepts clients that present no certificate.
    pub fn optional(self) -> Self {
        Self { is_mandatory: false, ..self }
    }

    /// Rejects a chain that contains a revoked certificate. An issuer without a list has revoked nothing.
    pub fn with_revocation_lists(
        mut self,
        lists: &[CertificateRevocationListDer<'_>],
    ) -> Result<Self, Error> {
        for list in lists {
            let list = OwnedCertRevocationList::from_der(list);
            self.revocation_lists.push(list.map_err(|why| Error::RevocationList(why.to_string()))?.into());
        }
        Ok(self)
    }

    /// Accepts a valid certificate only if `filter` returns true for it.
    pub fn with_filter(self, filter: impl Fn(&CertificateDer<'_>) -> bool + Send + Sync + 'static) -> Self {
        Self { filter: Box::new(filter), ..self }
    }
}

impl fmt::Debug for ClientVerifier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClientVerifier").field("roots", &self.roots).finish_non_exhaustive()
    }
}

impl ClientCertVerifier for ClientVerifier {
    fn client_auth_mandatory(&self) -> bool {
        self.is_mandatory
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.subjects
    }

    fn verify_client_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        let Self { roots, revocation_lists, .. } = self;
        Requirements { roots, revocation_lists, usage: Usage::Client, now }
            .verify(certificate, intermediates)?;
        match (self.filter)(certificate) {
            true => Ok(ClientCertVerified::assertion()),
            false => Err(CertificateError::ApplicationVerificationFailure.into()),
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Leaf::parse(certificate)?.verify_tls12(message, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Leaf::parse(certificate)?.verify_tls13(message, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        PROVIDER.signature_verification_algorithms.supported_schemes()
    }
}
