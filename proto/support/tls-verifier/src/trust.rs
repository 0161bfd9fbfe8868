//! Server certificate verification.

use std::{fmt, sync::Arc};

use rustls::{
    ClientConfig, ConfigBuilder, DigitallySignedStruct, SignatureScheme,
    client::{
        WantsClientCert,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    },
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime, pem::PemObject as _},
};

use crate::{
    Error, PROVIDER,
    chain::{Requirements, Usage},
    leaf::{Leaf, resolver},
    roots::Roots,
};

/// The certificates that a server presents in a handshake, and the server name that the client expects.
#[derive(Clone, Copy, Debug)]
pub struct Presented<'a> {
    /// The server's leaf certificate.
    pub certificate: &'a CertificateDer<'a>,
    /// The intermediate certificates that the server sent.
    pub intermediates: &'a [CertificateDer<'a>],
    /// The name that the client connects to.
    pub name: &'a ServerName<'a>,
    /// The time of the handshake.
    pub now: UnixTime,
}

impl Presented<'_> {
    /// Performs standard verification of the chain and the server name.
    pub fn verify(&self, roots: &Roots) -> Result<(), rustls::Error> {
        self.verify_chain(roots)?;
        self.verify_name(self.name)
    }

    /// Checks dates, key usage, and that the certificate is in `roots` or leads to one of them. Does not
    /// check the name.
    pub fn verify_chain(&self, roots: &Roots) -> Result<(), rustls::Error> {
        let requirements = Requirements { roots, revocation_lists: &[], usage: Usage::Server, now: self.now };
        requirements.verify(self.certificate, self.intermediates)
    }

    /// Checks only that the certificate is valid for `name`.
    pub fn verify_name(&self, name: &ServerName<'_>) -> Result<(), rustls::Error> {
        Leaf::parse(self.certificate)?.verify_name(name)
    }
}

type Check = dyn Fn(&Presented<'_>) -> Result<(), rustls::Error> + Send + Sync;

/// A policy for accepting server certificates.
pub struct Trust {
    check: Box<Check>,
    /// Whether the server must prove that it has the certificate's key.
    checks_signature: bool,
}

impl Trust {
    /// Trusts certificates that are in `roots` or lead to one of them.
    pub fn roots(roots: Arc<Roots>) -> Self {
        Self::custom(move |presented| presented.verify(&roots))
    }

    /// Trusts the operating system's CAs, which are read from disk.
    pub fn system() -> Self {
        Self::roots(Arc::new(Roots::system()))
    }

    /// Trusts no server. Intended for clients that only use plain HTTP.
    pub fn none() -> Self {
        Self::roots(Arc::default())
    }

    /// Trusts a PEM `caBundle`, which may contain CAs or the server's own certificate. Fails if it has no
    /// usable certificate.
    pub fn bundle(pem: &[u8]) -> Result<Self, Error> {
        let roots = Roots::from_pem(pem);
        if roots.is_empty() { Err(Error::Bundle) } else { Ok(Self::roots(Arc::new(roots))) }
    }

    /// Trusts any server that holds the key of its certificate. This gives no protection against
    /// impersonation.
    pub fn insecure() -> Self {
        Self::custom(|_| Ok(()))
    }

    /// Trusts any server, even if rustls cannot parse its certificate. Intended for probes, which only check
    /// for a response.
    pub fn insecure_unparsed() -> Self {
        Self { checks_signature: false, ..Self::insecure() }
    }

    /// Trusts servers that pass `check` and hold the key of their certificate.
    pub fn custom(
        check: impl Fn(&Presented<'_>) -> Result<(), rustls::Error> + Send + Sync + 'static,
    ) -> Self {
        Self { check: Box::new(check), checks_signature: true }
    }

    /// Builds a client configuration without a client certificate.
    pub fn anonymous(self) -> ClientConfig {
        self.builder().with_no_client_auth()
    }

    /// Builds a client configuration with a PEM-encoded client certificate chain and key.
    pub fn with_identity(self, certificates: &[u8], key: &[u8]) -> Result<ClientConfig, Error> {
        let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(certificates).collect();
        let chain = chain.map_err(Error::Certificate)?;
        let key = PrivateKeyDer::from_pem_slice(key).map_err(Error::Key)?;
        Ok(self.builder().with_client_cert_resolver(resolver(chain, key).map_err(Error::Identity)?))
    }

    /// Returns a rustls builder on which the client certificate must still be set. Intended for callers that
    /// have already parsed their certificate.
    pub fn builder(self) -> ConfigBuilder<ClientConfig, WantsClientCert> {
        ClientConfig::builder_with_provider(Arc::clone(&*PROVIDER))
            .with_safe_default_protocol_versions()
            .expect("the provider supports the default versions of TLS")
            .dangerous()
            .with_custom_certificate_verifier(self.verifier())
    }

    /// Returns the verifier, for a library that builds its own client configuration, such as tonic.
    pub fn verifier(self) -> Arc<dyn ServerCertVerifier> {
        Arc::new(Verifier(self))
    }
}

struct Verifier(Trust);

impl fmt::Debug for Verifier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Verifier").finish_non_exhaustive()
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        (self.0.check)(&Presented { certificate, intermediates, name, now })?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        if !self.0.checks_signature {
            return Ok(HandshakeSignatureValid::assertion());
        }
        Leaf::parse(certificate)?.verify_tls12(message, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        if !self.0.checks_signature {
            return Ok(HandshakeSignatureValid::assertion());
        }
        Leaf::parse(certificate)?.verify_tls13(message, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        PROVIDER.signature_verification_algorithms.supported_schemes()
    }
}
