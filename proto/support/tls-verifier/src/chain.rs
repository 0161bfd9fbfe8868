//! Decides whether a certificate chain leads to a trusted certificate.

use std::{ptr, sync::Arc, time::Duration};

use rustls::{
    CertificateError, OtherError,
    pki_types::{CertificateDer, SignatureVerificationAlgorithm, UnixTime},
};
use webpki::{
    CertRevocationList, EndEntityCert, Error, ExtendedKeyUsageValidator, KeyPurposeIdIter, KeyUsage,
    RequiredEkuNotFoundContext, VerifiedPath,
};
use x509_parser::{certificate::X509Certificate, time::ASN1Time, x509::X509Version};

use crate::{leaf::Leaf, roots::Roots};

/// The extensions (2.5.29.N) that may be critical in a root: key usage, subject alternative name, basic and
/// name constraints, CRL distribution points, extended key usage, and the four policy extensions.
const ROOT_EXTENSIONS: [u8; 10] = [15, 17, 19, 30, 31, 37, 32, 33, 36, 54];

/// The role of the peer in the handshake.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Usage {
    Server,
    Client,
}

/// The requirements for a chain.
pub(crate) struct Requirements<'a> {
    pub roots: &'a Roots,
    pub revocation_lists: &'a [CertRevocationList<'a>],
    pub usage: Usage,
    pub now: UnixTime,
}

impl Requirements<'_> {
    /// Checks everything except the leaf's name and the peer's possession of the key.
    pub fn verify(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
    ) -> Result<(), rustls::Error> {
        self.verify_leaf(certificate, &Leaf::parse(certificate)?, intermediates).map_err(to_rustls)
    }

    fn verify_leaf(
        &self,
        original: &CertificateDer<'_>,
        leaf: &Leaf<'_>,
        intermediates: &[CertificateDer<'_>],
    ) -> Result<(), Error> {
        let end_entity = EndEntityCert::try_from(&leaf.normalized)?;
        self.check_revocation(end_entity.issuer(), end_entity.serial())?;
        if self.roots.certificates.iter().any(|trusted| trusted == original) {
            return self.check(original).map(drop);
        }
        let algorithms = leaf.algorithms();
        let algorithms: Vec<_> =
            algorithms.iter().map(|algorithm| algorithm as &dyn SignatureVerificationAlgorithm).collect();
        let path = end_entity.verify_for_usage(
            &algorithms,
            &self.roots.anchors,
            intermediates,
            self.now,
            CheckedWithPath,
            None,
            Some(&|path| self.check_path(original, path)),
        );
        path.map(drop)
    }

    /// Adds the checks that webpki omits. If they fail, webpki continues with the next candidate path.
    fn check_path(&self, leaf: &[u8], path: &VerifiedPath<'_>) -> Result<(), Error> {
        self.check(leaf)?;
        let mut depth = 0;
        for intermediate in path.intermediate_certificates() {
            self.check_revocation(intermediate.issuer(), intermediate.serial())?;
            check_issuer(&self.check(&intermediate.der())?, depth)?;
            depth += 1;
        }
        let mut roots = self.roots.anchors.iter().zip(&self.roots.certificates);
        let (_, root) =
            roots.find(|(anchor, _)| ptr::eq(*anchor, path.anchor())).ok_or(Error::UnknownIssuer)?;
        let root = self.check(root)?;
        let is_known = |id: &[u8]| matches!(id, [0x55, 29, last] if ROOT_EXTENSIONS.contains(last));
        if root.iter_extensions().any(|extension| extension.critical && !is_known(extension.oid.as_bytes())) {
            return Err(Error::UnsupportedCriticalExtension);
        }
        check_issuer(&root, depth)
    }

    /// Looks up a certificate in the lists that name its issuer. As in etcd, the lists are trusted like the
    /// roots. webpki would verify their signatures, and so reject all certificates of a new CA that has the
    /// name of the old one.
    fn check_revocation(&self, issuer: &[u8], serial: &[u8]) -> Result<(), Error> {
        for list in self.revocation_lists.iter().filter(|list| list.issuer() == issuer) {
            if list.find_serial(serial)?.is_some() {
                return Err(Error::CertRevoked);
            }
        }
        Ok(())
    }

    /// Parses a certificate at any position of the chain, and checks its validity period and usage.
    fn check<'c>(&self, der: &'c [u8]) -> Result<X509Certificate<'c>, Error> {
        let (_, certificate) = x509_parser::parse_x509_certificate(der).map_err(|_| Error::BadDer)?;
        certificate.extensions_map().map_err(|_| Error::MalformedExtensions)?;
        let (time, validity) = (self.now, certificate.validity());
        let (not_before, not_after) = (unix_time(validity.not_before), unix_time(validity.not_after));
        if time < not_before {
            return Err(Error::CertNotValidYet { time, not_before });
        }
        if time > not_after {
            return Err(Error::CertExpired { time, not_after });
        }
        if let Some(usages) = certificate.extended_key_usage().map_err(|_| Error::MalformedExtensions)? {
            let (is_listed, required) = match self.usage {
                Usage::Server => (usages.value.server_auth, KeyUsage::server_auth()),
                Usage::Client => (usages.value.client_auth, KeyUsage::client_auth()),
            };
            if !is_listed && !usages.value.any {
                let context = RequiredEkuNotFoundContext { required, present: Vec::new() };
                return Err(Error::RequiredEkuNotFoundContext(context));
            }
        }
        Ok(certificate)
    }
}

/// Checks that a certificate may sign a chain that has `depth` intermediate certificates below it.
fn check_issuer(issuer: &X509Certificate<'_>, depth: u32) -> Result<(), Error> {
    // Older versions cannot be marked as a CA. webpki accepts them only as a root.
    if issuer.version() == X509Version::V3 && !issuer.is_ca() {
        return Err(Error::EndEntityUsedAsCa);
    }
    let usage = issuer.key_usage().map_err(|_| Error::MalformedExtensions)?;
    if usage.is_some_and(|usage| usage.value.flags != 0 && !usage.value.key_cert_sign()) {
        return Err(Error::EndEntityUsedAsCa);
    }
    let constraints = issuer.basic_constraints().map_err(|_| Error::MalformedExtensions)?;
    match constraints.and_then(|constraints| constraints.value.path_len_constraint) {
        Some(depth_max) if depth > depth_max => Err(Error::PathLenConstraintViolated),
        _ => Ok(()),
    }
}

/// Leaves the extended key usage to [`Requirements::check_path`], which applies one rule to the whole chain.
struct CheckedWithPath;

impl ExtendedKeyUsageValidator for CheckedWithPath {
    fn validate(&self, _usages: KeyPurposeIdIter<'_, '_>) -> Result<(), Error> {
        Ok(())
    }
}

fn unix_time(time: ASN1Time) -> UnixTime {
    UnixTime::since_unix_epoch(Duration::from_secs(time.timestamp().try_into().unwrap_or(0)))
}

/// Converts an error. The variant selects the TLS alert, from which the peer recognizes a wrong clock.
fn to_rustls(error: Error) -> rustls::Error {
    rustls::Error::InvalidCertificate(match error {
        Error::BadDer | Error::BadDerTime | Error::TrailingData(_) => CertificateError::BadEncoding,
        Error::CertNotValidYet { time, not_before } => {
            CertificateError::NotValidYetContext { time, not_before }
        }
        Error::CertExpired { time, not_after } => CertificateError::ExpiredContext { time, not_after },
        Error::InvalidCertValidity => CertificateError::Expired,
        Error::UnknownIssuer => CertificateError::UnknownIssuer,
        Error::CertRevoked => CertificateError::Revoked,
        Error::InvalidSignatureForPublicKey => CertificateError::BadSignature,
        Error::RequiredEkuNotFoundContext(_) => CertificateError::InvalidPurpose,
        other => CertificateError::Other(OtherError(Arc::new(other))),
    })
}
