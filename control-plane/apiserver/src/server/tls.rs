//! TLS configuration for serving, with optional client certificates, and for connecting to node agents.

use std::{
    sync::{Arc, OnceLock},
    time::Duration,
};

use api::certificates::Certificate;
use arc_swap::{ArcSwap, ArcSwapOption};
use http_client::tls::{ClientVerifier, Roots, resolver};
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, DistinguishedName, ServerConfig, SignatureScheme,
    client::danger::HandshakeSignatureValid,
    crypto::{CryptoProvider, aws_lc_rs},
    server::{
        NoClientAuth,
        danger::{ClientCertVerified, ClientCertVerifier},
    },
    sign::CertifiedKey,
};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, UnixTime, pem::PemObject};
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;

use super::sni::Certificates;
use crate::{
    authn::{Identity, Peer, x509},
    options::{Options, Pem},
};

/// An error loading the TLS configuration.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The PEM data is invalid.
    #[error("the {what} is not valid PEM: {source}")]
    Pem {
        /// The certificate or key being parsed.
        what: &'static str,
        /// The parser's error.
        source: rustls_pki_types::pem::Error,
    },
    /// The PEM data contains no certificate.
    #[error("the {0} holds no certificate")]
    Empty(&'static str),
    /// The certificate and key do not match, or use an unsupported algorithm.
    #[error("the certificate cannot be used: {0}")]
    Certificate(#[from] rustls::Error),
    /// The CAs cannot be used.
    #[error("the client CAs cannot be used: {0}")]
    Authorities(#[from] http_client::tls::Error),
    /// The request header CA is also a client CA and no allowed names are set, so any user could impersonate
    /// any other.
    #[error("the request header CA also signs user certificates: set the allowed proxy names")]
    EverybodyIsProxy,
    /// The additional serving certificate has no distinct DNS name, so SNI would never select it.
    #[error(
        "the serving certificate needs a DNS name that is not in the certificate issued by the cluster CA"
    )]
    NoDistinctName,
}

/// The server's TLS settings, replaced atomically so that each connection sees a consistent certificate and
/// CA set.
pub struct Reloadable(ArcSwap<Settings>);

impl Reloadable {
    /// Loads the configured certificates, keys and CAs.
    pub fn load(options: &Options) -> Result<Self, super::Error> {
        Ok(Self(ArcSwap::new(settings(options, Arc::default())?)))
    }

    /// Reloads the settings. On failure, the previous ones stay in effect.
    pub fn reload(&self, options: &Options) -> Result<(), super::Error> {
        let new = settings(options, self.current().serving.custom.clone())?;
        let old = self.0.swap(new.clone());
        old.next.get_or_init(|| new);
        old.is_replaced.cancel();
        Ok(())
    }

    /// Replaces the embedding application's certificate.
    pub fn set_custom(&self, certificate: &Pem, key: &Pem) -> Result<(), super::Error> {
        let (custom, settings) = (certified_key(certificate, key)?, self.current());
        if !settings.serving.would_serve(&custom) {
            return Err(Error::NoDistinctName.into());
        }
        settings.serving.custom.store(Some(custom));
        Ok(())
    }

    /// Returns the settings for new connections.
    pub fn current(&self) -> Arc<Settings> {
        self.0.load_full()
    }
}

/// A snapshot of the server's TLS settings.
pub struct Settings {
    /// An acceptor that requests an optional client certificate.
    pub acceptor: TlsAcceptor,
    /// An acceptor that requests no client certificate.
    pub anonymous_acceptor: TlsAcceptor,
    serving: Arc<Certificates>,
    front_proxy: Option<FrontProxy>,
    verifier: Arc<dyn ClientCertVerifier>,
    /// When each trusted CA expires, in seconds since the Unix epoch.
    ca_expiries_s: Vec<i64>,
    /// The newer settings, set when a reload replaces this instance.
    next: OnceLock<Arc<Settings>>,
    is_replaced: CancellationToken,
}

/// Distinguishes user certificates from front proxy certificates after the handshake, which accepts both.
struct FrontProxy {
    of_users: Arc<dyn ClientCertVerifier>,
    of_proxies: Arc<dyn ClientCertVerifier>,
    /// The allowed common names of proxies. If empty, any name is allowed.
    allowed_names: Vec<String>,
}

/// Completes the handshake with an untrusted certificate, as kube-apiserver does, because the client may also
/// have a token. [`Settings::peer`] verifies the chain afterwards.
///
/// A certificate outside its validity period still fails the handshake. The alert is the client's only sign
/// that the clocks differ, and makes it try another server.
#[derive(Debug)]
struct Deferred(Arc<dyn ClientCertVerifier>);

impl ClientCertVerifier for Deferred {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.0.root_hint_subjects()
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_verify_schemes()
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        use CertificateError::{Expired, ExpiredContext, NotValidYet, NotValidYetContext};
        match self.0.verify_client_cert(leaf, intermediates, now) {
            Err(rustls::Error::InvalidCertificate(
                why @ (Expired | ExpiredContext { .. } | NotValidYet | NotValidYetContext { .. }),
            )) => Err(why.into()),
            Ok(_) | Err(_) => Ok(ClientCertVerified::assertion()),
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.0.verify_tls12_signature(message, leaf, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.0.verify_tls13_signature(message, leaf, signed)
    }
}

impl Settings {
    /// Verifies a certificate chain and identifies the peer. Returns the parsed leaf certificate if it is
    /// trusted.
    pub fn peer(&self, chain: &[CertificateDer<'_>]) -> (Peer, Option<Certificate>) {
        let Some((leaf, intermediates)) = chain.split_first() else { return (Peer::Unknown, None) };
        if self.verifier.verify_client_cert(leaf, intermediates, UnixTime::now()).is_err() {
            return (Peer::Untrusted, None);
        }
        let read = Certificate::read(leaf).and_then(|read| Ok((x509::identity(leaf, &read.subject)?, read)));
        match read {
            Ok((named, read)) => (self.identify_peer(named, leaf, intermediates), Some(read)),
            Err(_) => (Peer::Ambiguous, None),
        }
    }

    /// Returns when a trusted chain stops being valid, which is before its leaf expires if a CA expires first.
    pub fn expiry(&self, chain: &[CertificateDer<'_>]) -> Option<jiff::Timestamp> {
        let (leaf, intermediates) = chain.split_first()?;
        let (leaf_s, now_s) = (expiry_s(leaf)?, jiff::Timestamp::now().as_second());
        // The verifier does not report which CAs it used, and there may be several paths.
        let others_s = intermediates.iter().filter_map(expiry_s).chain(self.ca_expiries_s.iter().copied());
        let mut earlier_s: Vec<i64> = others_s.filter(|end_s| (now_s..leaf_s).contains(end_s)).collect();
        earlier_s.sort_unstable();
        let outlived = earlier_s.partition_point(|end_s| {
            let after = UnixTime::since_unix_epoch(Duration::from_secs(end_s.unsigned_abs() + 1));
            self.verifier.verify_client_cert(leaf, intermediates, after).is_ok()
        });
        let end_s = earlier_s.get(outlived).copied().unwrap_or(leaf_s);
        Some(jiff::Timestamp::from_second(end_s).unwrap_or(jiff::Timestamp::MAX))
    }

    /// Whether a serving certificate is valid for a DNS name or an IP address.
    pub fn has_name(&self, host: &str) -> bool {
        self.serving.find(host).is_some()
    }

    /// Resolves when a reload removes the CA that issued this certificate chain.
    pub async fn until_distrusted(self: Arc<Self>, chain: Vec<CertificateDer<'static>>) {
        let (mut settings, presented_at) = (self, UnixTime::now());
        while let Some((leaf, intermediates)) = chain.split_first() {
            settings.is_replaced.cancelled().await;
            let Some(next) = settings.next.get().cloned() else { break };
            if next.verifier.verify_client_cert(leaf, intermediates, presented_at).is_err() {
                return;
            }
            settings = next;
        }
        std::future::pending().await
    }

    fn identify_peer(
        &self,
        named: Option<Identity>,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
    ) -> Peer {
        let Some(proxy) = &self.front_proxy else { return named.map_or(Peer::Unknown, Peer::Certificate) };
        let is_of = |authority: &dyn ClientCertVerifier| {
            authority.verify_client_cert(leaf, intermediates, UnixTime::now()).is_ok()
        };
        let is_allowed = proxy.allowed_names.is_empty()
            || named.as_ref().is_some_and(|requester| proxy.allowed_names.contains(&requester.caller.user));
        let user = named.filter(|_| is_of(&*proxy.of_users));
        match is_allowed && is_of(&*proxy.of_proxies) {
            true => Peer::FrontProxy(user),
            false => user.map_or(Peer::Untrusted, Peer::Certificate),
        }
    }
}

fn expiry_s(certificate: &CertificateDer<'_>) -> Option<i64> {
    let (_, parsed) = x509_parser::parse_x509_certificate(certificate).ok()?;
    Some(parsed.validity().not_after.timestamp())
}

fn provider() -> Arc<CryptoProvider> {
    Arc::new(aws_lc_rs::default_provider())
}

fn certified_key(certificate: &Pem, key: &Pem) -> Result<Arc<CertifiedKey>, super::Error> {
    let chain = certificates("server certificate", &certificate.read()?)?;
    let key = private_key("server key", &key.read()?)?;
    Ok(Arc::new(http_client::tls::certified_key(chain, key).map_err(Error::from)?))
}

fn settings(
    options: &Options,
    custom: Arc<ArcSwapOption<CertifiedKey>>,
) -> Result<Arc<Settings>, super::Error> {
    let serving =
        Arc::new(Certificates { cluster: certified_key(&options.certificate, &options.key)?, custom });
    let (users, delegated) = (options.client_ca.read()?, &options.delegated_authentication);
    let proxies =
        delegated.requestheader_client_ca_file.clone().map(|path| Pem::Path(path).read()).transpose()?;
    let front_proxy = match &proxies {
        None => None,
        Some(proxies) => {
            let allowed_names = delegated.requestheader_allowed_names.clone();
            let signs_users = certificates("client CA", &users)?;
            let is_shared =
                certificates("request header CA", proxies)?.iter().any(|one| signs_users.contains(one));
            if is_shared && allowed_names.is_empty() {
                return Err(Error::EverybodyIsProxy.into());
            }
            Some(FrontProxy { of_users: verifier(&users)?, of_proxies: verifier(proxies)?, allowed_names })
        }
    };
    let authorities = format!("{users}\n{}", proxies.unwrap_or_default());
    let ca_expiries_s = certificates("client CA", &authorities)?.iter().filter_map(expiry_s).collect();
    let verifier = verifier(&authorities)?;
    let accepting = |verifier: Arc<dyn ClientCertVerifier>| -> Result<TlsAcceptor, Error> {
        let mut config = ServerConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()?
            .with_client_cert_verifier(verifier)
            .with_cert_resolver(serving.clone());
        config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        // A resumed session would keep its client certificate after the client has renewed it.
        config.session_storage = Arc::new(rustls::server::NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        Ok(TlsAcceptor::from(Arc::new(config)))
    };
    Ok(Arc::new(Settings {
        acceptor: accepting(Arc::new(Deferred(verifier.clone())))?,
        anonymous_acceptor: accepting(Arc::new(NoClientAuth))?,
        serving,
        front_proxy,
        verifier,
        ca_expiries_s,
        next: OnceLock::new(),
        is_replaced: CancellationToken::new(),
    }))
}

fn verifier(authorities: &str) -> Result<Arc<dyn ClientCertVerifier>, Error> {
    Ok(Arc::new(ClientVerifier::new(roots(authorities)?)?.optional()))
}

/// Builds the TLS configuration for node agents, whose certificates come from the cluster CA. Returns `None`
/// if no client certificate is configured.
pub fn node_client(options: &Options) -> Result<Option<Arc<ClientConfig>>, super::Error> {
    let Some(client) = &options.node_client else { return Ok(None) };
    let certificates = certificates("node client certificate", &client.certificate.read()?)?;
    let key = private_key("node client key", &client.key.read()?)?;
    let roots = roots(&options.client_ca.read()?)?;
    let own = resolver(certificates, key).map_err(Error::from)?;
    let mut config = crate::connect::node::trust(roots).builder().with_client_cert_resolver(own);
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(Some(Arc::new(config)))
}

fn certificates(what: &'static str, pem: &str) -> Result<Vec<CertificateDer<'static>>, Error> {
    let all: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(pem.as_bytes()).collect();
    let all = all.map_err(|source| Error::Pem { what, source })?;
    if all.is_empty() { Err(Error::Empty(what)) } else { Ok(all) }
}

fn private_key(what: &'static str, pem: &str) -> Result<PrivateKeyDer<'static>, Error> {
    PrivateKeyDer::from_pem_slice(pem.as_bytes()).map_err(|source| Error::Pem { what, source })
}

fn roots(pem: &str) -> Result<Arc<Roots>, Error> {
    let mut roots = Roots::default();
    for certificate in certificates("client CA", pem)? {
        roots.add(certificate)?;
    }
    Ok(Arc::new(roots))
}

#[cfg(test)]
mod tests {
    use rcgen::{BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, date_time_ymd};

    use super::*;

    fn params(name: &str, year: i32, is_ca: IsCa) -> CertificateParams {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, name);
        (params.not_after, params.is_ca) = (date_time_ymd(year, 1, 1), is_ca);
        params
    }

    #[test]
    fn a_chain_expires_with_its_first_certificate() {
        let ca = |name, year| params(name, year, IsCa::Ca(BasicConstraints::Unconstrained));
        let key = || key_pair::from_pem(&crate::pki::signing_key().unwrap()).unwrap();
        let unrelated = CertifiedIssuer::self_signed(ca("unrelated", 2100), key()).unwrap();
        for (root, middle, leaf) in [(2200, 2300, 2400), (2300, 2200, 2400), (2400, 2300, 2200)] {
            let root = CertifiedIssuer::self_signed(ca("root", root), key()).unwrap();
            let middle = CertifiedIssuer::signed_by(ca("middle", middle), key(), &root).unwrap();
            let leaf_key = key();
            let leaf = params("ann", leaf, IsCa::NoCa).signed_by(&leaf_key, &middle).unwrap();
            let options = Options {
                certificate: Pem::Inline(leaf.pem()),
                key: Pem::Inline(leaf_key.serialize_pem()),
                client_ca: Pem::Inline(root.pem() + &unrelated.pem()),
                ..Options::default()
            };
            let chain = [leaf.der().clone(), middle.der().clone()];
            let expiry = settings(&options, Arc::default()).unwrap().expiry(&chain).unwrap();
            assert_eq!(expiry.to_string(), "2200-01-01T00:00:00Z");
        }
    }
}
