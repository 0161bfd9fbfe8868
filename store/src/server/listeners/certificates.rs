//! A listener's certificate and key, reloaded when their files change.
//!
//! As in etcd, each handshake checks the files, so certificate rotation needs no restart. Open connections
//! keep their certificate. If the new files are invalid, the error is logged once and the old certificate
//! stays in use. A valid revocation list takes effect even then.

use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use http_client::tls::{ClientVerifier, Roots, resolver};
use parking_lot::Mutex;
use raft::PeerTls;
use rustls::ServerConfig;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer};
use store_client::remote::tls::identity;
use tokio::sync::watch;

use super::client_certificates::restrict;
use crate::Error;
use crate::limits::CERTIFICATE_RELOAD_TIMEOUT;
use crate::options::{Tls, TlsVersions};

/// The result of checking the certificate files.
#[derive(Debug, PartialEq, Eq)]
enum Renewal {
    Unchanged,
    Renewed,
}

/// The certificate and key in use. All listeners of one kind share them.
pub struct Certificates {
    /// The initial certificate and the files to reload.
    options: Tls,
    versions: TlsVersions,
    state: Mutex<State>,
    server: ArcSwap<ServerConfig>,
    peers: watch::Sender<PeerTls>,
}

struct State {
    /// The result of the last read of the certificate files, even if their content was invalid.
    last_read: Result<Tls, String>,
    /// The content from which the listeners' configuration was built.
    in_use: Tls,
}

impl Certificates {
    /// Loads the TLS configuration. Fails if a certificate or key is invalid.
    pub fn new(tls: &Tls, versions: &TlsVersions) -> Result<Arc<Self>, Error> {
        let server = server_config(tls, versions).map_err(|detail| Error::Tls { detail })?;
        Ok(Arc::new(Self {
            options: tls.clone(),
            versions: versions.clone(),
            state: Mutex::new(State { last_read: Ok(tls.clone()), in_use: tls.clone() }),
            server: ArcSwap::from(server),
            peers: watch::Sender::new(tls.for_peers()),
        }))
    }

    /// Returns the configuration for a new handshake, after checking the files for changes.
    pub async fn for_handshake(self: &Arc<Self>) -> Arc<ServerConfig> {
        self.check_files().await;
        self.server.load_full()
    }

    /// Reads the files again if they have changed.
    async fn check_files(self: &Arc<Self>) {
        if self.options.files.is_none() {
            return;
        }
        let certificates = self.clone();
        // Read the files on another thread with a timeout, so that the handshake continues with the old
        // certificate if the disk hangs.
        let checking = tokio::task::spawn_blocking(move || certificates.check_files_now());
        drop(tokio::time::timeout(CERTIFICATE_RELOAD_TIMEOUT, checking).await);
    }

    fn check_files_now(&self) {
        let Some(files) = &self.options.files else { return };
        let cert = files.cert.display();
        match self.renew() {
            Ok(Renewal::Unchanged) => {}
            Ok(Renewal::Renewed) => tracing::info!(%cert, "new connections use the new certificate"),
            Err(error) => {
                tracing::error!(%cert, %error, "the new certificate cannot be used; keeping the previous one");
            }
        }
    }

    /// Subscribes to the TLS configuration for outgoing peer connections.
    pub fn for_peers(&self) -> watch::Receiver<PeerTls> {
        self.peers.subscribe()
    }

    /// Reloads the certificate files. An error is reported only once until the files change.
    fn renew(&self) -> Result<Renewal, String> {
        let Some(mut state) = self.state.try_lock_for(CERTIFICATE_RELOAD_TIMEOUT) else {
            return Ok(Renewal::Unchanged);
        };
        let renewal = self.renew_all(&mut state);
        // An invalid certificate, key or CA file must not delay a revocation.
        if state.last_read.as_ref() != Ok(&state.in_use)
            && let Some(crl) =
                self.options.read_crl().filter(|crl| state.in_use.crl_pem.as_ref() != Some(crl))
        {
            let tls = Tls { crl_pem: Some(crl), ..state.in_use.clone() };
            if let Ok(config) = server_config(&tls, &self.versions) {
                self.server.store(config);
                state.in_use = tls;
            }
        }
        renewal
    }

    fn renew_all(&self, state: &mut State) -> Result<Renewal, String> {
        let found = self.options.read();
        if state.last_read == found {
            return Ok(Renewal::Unchanged);
        }
        state.last_read = found.clone();
        let tls = found?;
        self.server.store(server_config(&tls, &self.versions)?);
        self.peers.send_replace(tls.for_peers());
        state.in_use = tls;
        Ok(Renewal::Renewed)
    }

    /// Checks the files periodically, because a member with only outgoing connections has no handshakes to
    /// trigger a reload.
    pub async fn watch(self: Arc<Self>, period: Duration) -> Result<(), Error> {
        loop {
            tokio::time::sleep(period).await;
            self.check_files().await;
        }
    }
}

/// Builds the rustls configuration for a listener.
fn server_config(tls: &Tls, versions: &TlsVersions) -> Result<Arc<ServerConfig>, String> {
    let builder = ServerConfig::builder_with_provider(Arc::new(versions.provider()));
    let builder = builder.with_protocol_versions(&versions.versions()).map_err(|error| error.to_string())?;
    let builder = match &tls.ca_pem {
        None => builder.with_no_client_auth(),
        Some(ca) => {
            let verifier = authorities(ca).and_then(|roots| Ok(ClientVerifier::new(roots.into())?));
            let mut verifier = verifier.map_err(|error| format!("CA certificates: {error}"))?;
            if let Some(crl) = &tls.crl_pem {
                let lists: Result<Vec<_>, _> =
                    CertificateRevocationListDer::pem_slice_iter(crl.as_bytes()).collect();
                let lists = lists.map_err(|error| format!("revoked certificates: {error}"))?;
                if lists.is_empty() {
                    // A file without a CRL may still be being written. Accepting it would drop all
                    // revocations.
                    return Err("revoked certificates: the file contains no CRL".to_owned());
                }
                verifier = verifier
                    .with_revocation_lists(&lists)
                    .map_err(|error| format!("revoked certificates: {error}"))?;
            }
            builder.with_client_cert_verifier(Arc::new(restrict(verifier, &tls.allowed_clients)?))
        }
    };
    let load = |cert: &str, key: &str| {
        let (chain, key) = identity(cert.as_bytes(), key.as_bytes()).map_err(|error| error.to_string())?;
        resolver(chain, key).map_err(|error| format!("certificate and key: {error}"))
    };
    // The listener does not use this pair, but one that is half replaced must not be adopted either.
    if let Some((cert, key)) = &tls.outgoing_pem {
        load(cert, key).map_err(|error| format!("for outgoing connections: {error}"))?;
    }
    let mut config = builder.with_cert_resolver(load(&tls.cert_pem, &tls.key_pem)?);
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    // Disable session resumption, which would skip verifying a client certificate that may have expired.
    config.session_storage = Arc::new(rustls::server::NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Ok(Arc::new(config))
}

fn authorities(pem: &str) -> Result<Roots, http_client::BoxError> {
    let mut roots = Roots::default();
    for authority in CertificateDer::pem_slice_iter(pem.as_bytes()) {
        roots.add(authority?)?;
    }
    Ok(roots)
}

#[cfg(test)]
mod tests {
    use rcgen::CertifiedKey;
    use rustls::crypto::aws_lc_rs;
    use rustls::{ClientConfig, SupportedProtocolVersion, version};
    use tokio_rustls::{TlsAcceptor, TlsConnector};

    use super::*;
    use crate::options::{TlsFiles, TlsVersion};

    /// Returns the cipher suite negotiated with a client that supports one TLS version.
    async fn agreed(versions: &TlsVersions, version: &'static SupportedProtocolVersion) -> Option<String> {
        let CertifiedKey { cert, signing_key } = key_pair::self_signed("localhost").unwrap();
        let tls = Tls { cert_pem: cert.pem(), key_pem: signing_key.serialize_pem(), ..Tls::default() };
        let certificates = Certificates::new(&tls, versions).unwrap();
        let trust = http_client::tls::Trust::bundle(cert.pem().as_bytes()).unwrap();
        let config = ClientConfig::builder_with_provider(aws_lc_rs::default_provider().into())
            .with_protocol_versions(&[version])
            .unwrap()
            .dangerous()
            .with_custom_certificate_verifier(trust.verifier())
            .with_no_client_auth();
        let (here, there) = tokio::io::duplex(64 << 10);
        let greeting = TlsAcceptor::from(certificates.for_handshake().await).accept(there);
        let connector = TlsConnector::from(Arc::new(config));
        let (_, client) = tokio::join!(greeting, connector.connect("localhost".try_into().unwrap(), here));
        let suite = client.ok()?.get_ref().1.negotiated_cipher_suite().unwrap();
        Some(suite.suite().as_str().unwrap().to_owned())
    }

    #[tokio::test]
    async fn only_accepted_versions_and_suites_are_agreed_on() {
        let new = TlsVersions { min: TlsVersion::V13, ..TlsVersions::default() };
        assert_eq!(agreed(&new, &version::TLS12).await, None);
        assert!(agreed(&new, &version::TLS13).await.is_some());
        let suite = "TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256";
        let old = TlsVersions {
            max: TlsVersion::V12,
            cipher_suites: vec!["TLS_RSA_WITH_AES_128_CBC_SHA".to_owned(), suite.to_owned()],
            ..TlsVersions::default()
        };
        assert_eq!(agreed(&old, &version::TLS12).await.as_deref(), Some(suite));
        assert_eq!(agreed(&old, &version::TLS13).await, None);
    }

    #[test]
    fn invalid_files_are_reported_once_and_ignored() {
        let directory = tempfile::tempdir().unwrap();
        let path = |name: &str| directory.path().join(name);
        let files = TlsFiles { cert: path("cert"), key: path("key"), ..TlsFiles::default() };
        let write = || {
            let CertifiedKey { cert, signing_key } = key_pair::self_signed("localhost").unwrap();
            std::fs::write(path("cert"), cert.pem()).unwrap();
            std::fs::write(path("key"), signing_key.serialize_pem()).unwrap();
        };
        write();
        let certificates =
            Certificates::new(&Tls::from_files(files.clone()).unwrap(), &TlsVersions::default()).unwrap();
        let first = certificates.server.load_full();
        assert_eq!(certificates.renew(), Ok(Renewal::Unchanged));
        let stays = |break_it: &dyn Fn()| {
            break_it();
            assert!(certificates.renew().is_err(), "said");
            assert_eq!(certificates.renew(), Ok(Renewal::Unchanged), "said once");
            assert!(Arc::ptr_eq(&first, &certificates.server.load()));
        };
        let whole = std::fs::read_to_string(path("cert")).unwrap();
        stays(&|| std::fs::write(path("cert"), &whole[..whole.len() / 2]).unwrap());
        stays(&|| std::fs::write(path("cert"), "").unwrap());
        stays(&|| std::fs::remove_file(path("cert")).unwrap());
        let other_key = key_pair::generate().unwrap().serialize_pem();
        std::fs::write(path("cert"), &whole).unwrap();
        stays(&|| std::fs::write(path("key"), &other_key).unwrap());
        write();
        assert_eq!(certificates.renew(), Ok(Renewal::Renewed));
        assert!(!Arc::ptr_eq(&first, &certificates.server.load()));
    }

    #[test]
    fn an_outgoing_certificate_must_match_its_key() {
        let [own, other] = [(); 2].map(|()| Tls::insecure_self_signed().unwrap());
        let tls = Tls { outgoing_pem: Some((other.cert_pem, own.key_pem.clone())), ..own };
        assert!(Certificates::new(&tls, &TlsVersions::default()).is_err());
    }

    #[test]
    fn a_revocation_list_is_reloaded_while_the_key_is_missing() {
        let directory = tempfile::tempdir().unwrap();
        let [cert, key, crl] = ["cert", "key", "crl"].map(|name| directory.path().join(name));
        let own = key_pair::self_signed("localhost").unwrap();
        std::fs::write(&cert, own.cert.pem()).unwrap();
        std::fs::write(&key, own.signing_key.serialize_pem()).unwrap();
        let issuer = rcgen::Issuer::new(rcgen::CertificateParams::default(), own.signing_key);
        let publish = |number: u64| {
            let list = rcgen::CertificateRevocationListParams {
                this_update: rcgen::date_time_ymd(2020, 1, 1),
                next_update: rcgen::date_time_ymd(2040, 1, 1),
                crl_number: number.into(),
                issuing_distribution_point: None,
                revoked_certs: Vec::new(),
                key_identifier_method: rcgen::KeyIdMethod::Sha256,
            };
            std::fs::write(&crl, list.signed_by(&issuer).unwrap().der()).unwrap();
        };
        publish(1);
        let files =
            TlsFiles { crl: Some(crl.clone()), ..TlsFiles::new(cert.clone(), key.clone(), Some(cert)) };
        let certificates =
            Certificates::new(&Tls::from_files(files).unwrap(), &TlsVersions::default()).unwrap();
        let first = certificates.server.load_full();
        std::fs::remove_file(key).unwrap();
        assert!(certificates.renew().is_err());
        assert!(Arc::ptr_eq(&first, &certificates.server.load()));
        publish(2);
        assert_eq!(certificates.renew(), Ok(Renewal::Unchanged));
        assert!(!Arc::ptr_eq(&first, &certificates.server.load()));
    }

    #[tokio::test]
    async fn peers_connect_only_to_trusted_and_allowed_certificates() {
        let generated = || Tls::insecure_self_signed().unwrap();
        let server = generated();
        let certificates = Certificates::new(&server, &TlsVersions::default()).unwrap();
        let allowing = |host: &str| {
            let mut tls = Tls { ca_pem: Some(server.cert_pem.clone()), ..generated() };
            tls.allowed_clients.hosts = vec![host.to_owned()];
            tls
        };
        for (tls, expected) in [
            (generated(), true),
            (allowing("localhost"), true),
            (allowing("other.example"), false),
            (Tls { is_insecure: false, ..generated() }, false),
            (Tls { ca_pem: Some(generated().cert_pem), ..generated() }, false),
        ] {
            let (here, there) = tokio::io::duplex(64 << 10);
            let accept = TlsAcceptor::from(certificates.for_handshake().await).accept(there);
            let connector = TlsConnector::from(Arc::new(tls.for_peers().trust().anonymous()));
            let (_, client) = tokio::join!(accept, connector.connect("localhost".try_into().unwrap(), here));
            assert_eq!(client.is_ok(), expected);
        }
    }
}
