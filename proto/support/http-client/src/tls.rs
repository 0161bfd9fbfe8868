//! Server certificate verification. This module contains the project's only verifier.
//!
//! ```
//! use kontiki_http_client::tls::Trust;
//!
//! let config: rustls::ClientConfig = Trust::system().anonymous();
//! assert!(Trust::bundle(b"not PEM").is_err());
//! ```

use std::{
    fmt,
    sync::{Arc, LazyLock},
};

use rustls::{
    CertificateError, ClientConfig, ConfigBuilder, DigitallySignedStruct, RootCertStore, SignatureScheme,
    client::{
        WantsClientCert,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
        verify_server_cert_signed_by_trust_anchor, verify_server_name,
    },
    crypto::{CryptoProvider, aws_lc_rs, verify_tls12_signature, verify_tls13_signature},
    pki_types::{
        CertificateDer, PrivateKeyDer, ServerName, UnixTime,
        pem::{self, PemObject as _},
    },
    server::ParsedCertificate,
};

static PROVIDER: LazyLock<Arc<CryptoProvider>> = LazyLock::new(|| Arc::new(aws_lc_rs::default_provider()));

/// An error in the TLS client configuration.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A CA bundle has no usable certificate. The message is client-go's.
    #[error("unable to load root certificates: unable to parse bytes as PEM block")]
    Bundle,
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
    pub fn verify(&self, roots: &RootCertStore) -> Result<(), rustls::Error> {
        self.verify_chain(roots)?;
        self.verify_name(self.name)
    }

    /// Checks dates, key usage, and that the chain leads to one of `roots`. Does not check the name.
    pub fn verify_chain(&self, roots: &RootCertStore) -> Result<(), rustls::Error> {
        let parsed = ParsedCertificate::try_from(self.certificate)?;
        let algorithms = PROVIDER.signature_verification_algorithms.all;
        verify_server_cert_signed_by_trust_anchor(&parsed, roots, self.intermediates, self.now, algorithms)
    }

    /// Checks only that the certificate is valid for `name`.
    pub fn verify_name(&self, name: &ServerName<'_>) -> Result<(), rustls::Error> {
        verify_server_name(&ParsedCertificate::try_from(self.certificate)?, name)
    }

    fn verify_dates(&self) -> Result<(), rustls::Error> {
        let is_valid = x509_parser::parse_x509_certificate(self.certificate).is_ok_and(|(_, parsed)| {
            let validity = parsed.validity();
            let seconds = validity.not_before.timestamp()..=validity.not_after.timestamp();
            i64::try_from(self.now.as_secs()).is_ok_and(|now| seconds.contains(&now))
        });
        if is_valid { Ok(()) } else { Err(CertificateError::Expired.into()) }
    }
}

/// Which checks are relaxed for a server certificate that is itself in the trust list. The name and validity
/// period are always checked.
///
/// `openssl req -x509` creates a certificate that is both a CA and a server certificate. Go accepts it, but
/// rustls by default does not.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Listed {
    /// The certificate may be a CA certificate.
    MayBeCa,
    /// The certificate may be a CA certificate or have an unknown issuer.
    AnyIssuer,
    /// The certificate's chain and key usage are not checked.
    AnyChain,
}

type Check = dyn Fn(&Presented<'_>) -> Result<(), rustls::Error> + Send + Sync;

/// A policy for accepting server certificates.
pub struct Trust {
    check: Box<Check>,
    /// Whether the server must prove that it has the certificate's key.
    checks_signature: bool,
}

impl Trust {
    /// Trusts certificates issued by one of the CAs in `roots`.
    pub fn roots(roots: Arc<RootCertStore>) -> Self {
        Self::custom(move |presented| presented.verify(&roots))
    }

    /// Trusts the operating system's CAs, which are read from disk.
    pub fn system() -> Self {
        Self::roots(Arc::new(system_roots()))
    }

    /// Trusts no server. Intended for clients that only use plain HTTP.
    pub fn none() -> Self {
        Self::roots(Arc::new(RootCertStore::empty()))
    }

    /// Trusts a PEM `caBundle`, which may contain CAs or the server's own certificate ([`Listed::AnyChain`]).
    /// Fails if it has no usable certificate.
    pub fn bundle(pem: &[u8]) -> Result<Self, Error> {
        let listed: Vec<CertificateDer<'static>> = CertificateDer::pem_slice_iter(pem).flatten().collect();
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(listed.iter().cloned());
        if roots.is_empty() { Err(Error::Bundle) } else { Ok(Self::listed(roots, listed, Listed::AnyChain)) }
    }

    /// Trusts certificates issued by one of `roots`, and the certificates in `listed` themselves.
    pub fn listed(roots: RootCertStore, listed: Vec<CertificateDer<'static>>, rule: Listed) -> Self {
        Self::custom(move |presented| {
            if let Err(why) = presented.verify_chain(&roots) {
                let is_excused = match &why {
                    rustls::Error::InvalidCertificate(CertificateError::Other(_)) => true,
                    rustls::Error::InvalidCertificate(CertificateError::UnknownIssuer) => {
                        rule != Listed::MayBeCa
                    }
                    _ => rule == Listed::AnyChain,
                };
                if !is_excused || !listed.iter().any(|one| one[..] == presented.certificate[..]) {
                    return Err(why);
                }
                presented.verify_dates()?;
            }
            presented.verify_name(presented.name)
        })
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
        self.builder().with_client_auth_cert(chain, key).map_err(Error::Identity)
    }

    /// Returns a rustls builder on which the client certificate must still be set. Intended for callers that
    /// have already parsed their certificate.
    pub fn builder(self) -> ConfigBuilder<ClientConfig, WantsClientCert> {
        ClientConfig::builder_with_provider(Arc::clone(&*PROVIDER))
            .with_safe_default_protocol_versions()
            .expect("the provider supports the default versions of TLS")
            .dangerous()
            .with_custom_certificate_verifier(Arc::new(Verifier(self)))
    }
}

/// Loads the operating system's CA certificates from disk.
pub fn system_roots() -> RootCertStore {
    let found = rustls_native_certs::load_native_certs();
    for error in &found.errors {
        tracing::warn!(%error, "failed to load a system CA certificate");
    }
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(found.certs);
    roots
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
        verify_tls12_signature(message, certificate, signed, &PROVIDER.signature_verification_algorithms)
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
        verify_tls13_signature(message, certificate, signed, &PROVIDER.signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        PROVIDER.signature_verification_algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    use rcgen::{
        BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
        date_time_ymd,
    };
    use rustls::{
        ClientConnection, Connection, ServerConfig, ServerConnection,
        sign::{CertifiedKey, SingleCertAndKey},
    };

    use super::*;

    struct Server {
        certificate: CertificateDer<'static>,
        key: KeyPair,
    }

    fn params(subject: &str, is_ca: bool) -> CertificateParams {
        let mut params = CertificateParams::new(vec!["localhost".to_owned()]).unwrap();
        params.distinguished_name.push(DnType::CommonName, subject);
        if is_ca {
            params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        }
        params
    }

    fn self_signed(params: &CertificateParams) -> Server {
        let key = key_pair::generate().unwrap();
        Server { certificate: params.self_signed(&key).unwrap().der().clone(), key }
    }

    /// Returns a CA and a server whose certificate it issued.
    fn issued(server: &CertificateParams) -> (Server, Server) {
        let (of_ca, key) = (params("ca", true), key_pair::generate().unwrap());
        let ca = self_signed(&of_ca);
        let certificate =
            server.signed_by(&key, &Issuer::from_params(&of_ca, &ca.key)).unwrap().der().clone();
        (ca, Server { certificate, key })
    }

    fn roots(of: &Server) -> RootCertStore {
        let mut roots = RootCertStore::empty();
        roots.add(of.certificate.clone()).unwrap();
        roots
    }

    /// Whether a whole handshake succeeds.
    fn accepts(trust: Trust, server: &Server, name: &'static str) -> bool {
        let key = PrivateKeyDer::Pkcs8(server.key.serialize_der().into());
        let key = PROVIDER.key_provider.load_private_key(key).unwrap();
        let identity = SingleCertAndKey::from(CertifiedKey::new(vec![server.certificate.clone()], key));
        let config = ServerConfig::builder_with_provider(Arc::clone(&*PROVIDER))
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_no_client_auth()
            .with_cert_resolver(Arc::new(identity));
        let mut server = Connection::from(ServerConnection::new(Arc::new(config)).unwrap());
        let name = ServerName::try_from(name).unwrap();
        let mut client = Connection::from(ClientConnection::new(Arc::new(trust.anonymous()), name).unwrap());
        (0..2).all(|_| pass(&mut client, &mut server) && pass(&mut server, &mut client))
            && !client.is_handshaking()
    }

    fn pass(from: &mut Connection, to: &mut Connection) -> bool {
        let mut bytes: Vec<u8> = Vec::new();
        while from.wants_write() {
            from.write_tls(&mut bytes).unwrap();
        }
        let mut rest = bytes.as_slice();
        while !rest.is_empty() {
            to.read_tls(&mut rest).unwrap();
            if to.process_new_packets().is_err() {
                return false;
            }
        }
        true
    }

    #[test]
    fn a_certificate_needs_its_ca_and_its_name() {
        let (ca, server) = issued(&params("server", false));
        let (other, _) = issued(&params("server", false));
        let trust = |ca: &Server| Trust::roots(Arc::new(roots(ca)));
        assert!(accepts(trust(&ca), &server, "localhost"));
        assert!(!accepts(trust(&ca), &server, "example.com"));
        assert!(!accepts(trust(&other), &server, "localhost"));
        assert!(!accepts(trust(&ca), &ca, "localhost"));
        assert!(!accepts(Trust::none(), &server, "localhost"));
    }

    #[test]
    fn a_listed_certificate_gets_only_the_exemptions_of_its_rule() {
        let (mut expired, mut of_client) = (params("old", true), params("client", false));
        expired.not_after = date_time_ymd(2000, 1, 1);
        of_client.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        let stranger = self_signed(&params("own", true));
        for (server, expected) in [
            (self_signed(&params("own", true)), [true, true, true]),
            (issued(&params("server", false)).1, [false, true, true]),
            (self_signed(&expired), [false, false, false]),
        ] {
            let rules = [Listed::MayBeCa, Listed::AnyIssuer, Listed::AnyChain];
            for (rule, expected) in rules.into_iter().zip(expected) {
                let trust = || Trust::listed(roots(&server), vec![server.certificate.clone()], rule);
                assert_eq!(accepts(trust(), &server, "localhost"), expected, "{rule:?}");
                assert!(!accepts(trust(), &server, "example.com"), "{rule:?}");
                assert!(!accepts(trust(), &stranger, "localhost"), "{rule:?}");
            }
        }
        let client = self_signed(&of_client);
        let trust = |rule: Listed| Trust::listed(roots(&client), vec![client.certificate.clone()], rule);
        assert!(!accepts(trust(Listed::AnyIssuer), &client, "localhost"));
        assert!(accepts(trust(Listed::AnyChain), &client, "localhost"));
    }

    #[test]
    fn only_probes_accept_a_server_without_the_key_of_its_certificate() {
        let server = self_signed(&params("server", false));
        let thief = Server { certificate: server.certificate.clone(), key: key_pair::generate().unwrap() };
        assert!(accepts(Trust::insecure(), &server, "example.com"));
        assert!(!accepts(Trust::insecure(), &thief, "localhost"));
        assert!(accepts(Trust::insecure_unparsed(), &thief, "localhost"));
    }
}
