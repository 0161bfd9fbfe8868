//! Whose certificates are believed: the authorities in a webhook's `caBundle`, or those of the system.

use std::sync::Arc;

use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
    client::{
        WebPkiServerVerifier,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
        verify_server_name,
    },
    crypto::{CryptoProvider, aws_lc_rs},
    server::ParsedCertificate,
};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime, pem::PemObject};
use x509_parser::prelude::{FromDer, X509Certificate};

fn provider() -> Arc<CryptoProvider> {
    Arc::new(aws_lc_rs::default_provider())
}

fn builder() -> rustls::ConfigBuilder<ClientConfig, rustls::WantsVerifier> {
    let builder = ClientConfig::builder_with_provider(provider()).with_safe_default_protocol_versions();
    builder.expect("the provider knows the versions of TLS that are on by default")
}

/// Settings that lack only what is shown of ourselves.
type Verified = rustls::ConfigBuilder<ClientConfig, rustls::client::WantsClientCert>;

/// TLS towards servers whose certificates come from an authority of the system.
pub fn system() -> ClientConfig {
    of_system().with_no_client_auth()
}

/// TLS towards servers whose certificates come from one of these authorities, in PEM.
pub fn bundle(pem: &[u8]) -> Result<ClientConfig, String> {
    of_bundle(pem).map(Verified::with_no_client_auth)
}

/// TLS that believes no server, for clients that speak plain HTTP.
pub fn nobody() -> ClientConfig {
    builder().with_root_certificates(RootCertStore::empty()).with_no_client_auth()
}

/// As [`system`], for connections that show a certificate.
pub fn of_system() -> Verified {
    let found = rustls_native_certs::load_native_certs();
    for error in &found.errors {
        tracing::warn!(%error, "an authority of the system cannot be read");
    }
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(found.certs);
    builder().with_root_certificates(roots)
}

/// As [`bundle`], for connections that show a certificate.
pub fn of_bundle(pem: &[u8]) -> Result<Verified, String> {
    const INVALID: &str = "unable to load root certificates: unable to parse bytes as PEM block";
    let certificates: Vec<CertificateDer<'static>> = CertificateDer::pem_slice_iter(pem).flatten().collect();
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(certificates.iter().cloned());
    let authorities = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider()).build();
    let authorities = authorities.map_err(|_| INVALID)?;
    let verifier = Arc::new(Bundle { authorities, certificates });
    Ok(builder().dangerous().with_custom_certificate_verifier(verifier))
}

/// Believes the authorities of a bundle, and certificates that are in it themselves.
///
/// Many webhooks sign their own certificate and name it as its authority. Ours would refuse that for a certificate that may also sign others; Go, and
/// therefore everybody who tested a webhook, accepts it.
#[derive(Debug)]
struct Bundle {
    authorities: Arc<WebPkiServerVerifier>,
    certificates: Vec<CertificateDer<'static>>,
}

impl ServerCertVerifier for Bundle {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let verdict = self.authorities.verify_server_cert(certificate, intermediates, name, ocsp, now);
        if verdict.is_ok() || !self.certificates.iter().any(|known| known == certificate) {
            return verdict;
        }
        verify_server_name(&ParsedCertificate::try_from(certificate)?, name)?;
        if !is_valid(certificate, now) {
            return Err(CertificateError::Expired.into());
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.authorities.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.authorities.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.authorities.supported_verify_schemes()
    }
}

fn is_valid(certificate: &[u8], now: UnixTime) -> bool {
    let Ok((_, parsed)) = X509Certificate::from_der(certificate) else { return false };
    let (from, to) = (parsed.validity().not_before.timestamp(), parsed.validity().not_after.timestamp());
    i64::try_from(now.as_secs()).is_ok_and(|now| (from..=to).contains(&now))
}
