//! Serving certificates and client certificate authentication.

use std::{fs, path::Path, sync::Arc, time::SystemTime};

use api::{certificates::Certificate, identity, protected::REVOCATIONS, revocation};
use client::Informer;
use http_client::tls::{ClientVerifier, Roots, resolver};
use k8s_openapi::api::core::v1::ConfigMap;
use parking_lot::Mutex;
use rustls::{ServerConfig, server::danger::ClientCertVerifier};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, UnixTime, pem::PemObject};
use tokio_rustls::TlsAcceptor;
use tracing::{info, warn};

use crate::{Error, limits, options::ServerTls};

/// The group whose members may do anything.
const MASTERS: &str = "system:masters";
/// The common name of the API server's kubelet client certificate.
const API_SERVER: &str = "kube-apiserver-kubelet-client";

/// The server's TLS configuration, reloaded when its files change.
pub struct Identity {
    files: ServerTls,
    current: Mutex<(Stamp, Loaded)>,
}

/// The contents of the files.
#[derive(Clone)]
struct Loaded {
    acceptor: TlsAcceptor,
    verifier: Arc<ClientVerifier>,
}

type Stamp = [Option<SystemTime>; 3];

impl Identity {
    /// Loads the certificate, key and client CA.
    pub fn load(files: &ServerTls) -> Result<Self, Error> {
        let current = Mutex::new((stamp(files), load(files)?));
        Ok(Self { files: files.clone(), current })
    }

    /// Returns the acceptor for the next handshake.
    pub fn acceptor(&self) -> TlsAcceptor {
        self.current().acceptor
    }

    /// Authenticates the chain that a client presented in its handshake. Returns `None` if it is empty,
    /// ambiguous, or not valid at `now`: a connection or a resumed session can outlive a certificate.
    pub fn caller(&self, chain: &[CertificateDer<'_>], now: UnixTime) -> Option<Caller> {
        let (leaf, intermediates) = chain.split_first()?;
        self.current().verifier.verify_client_cert(leaf, intermediates, now).ok()?;
        Certificate::read(leaf).ok().filter(|read| !read.subject.common_name.is_empty()).map(Caller)
    }

    /// Reloads changed files, unless they are invalid or inconsistent.
    fn current(&self) -> Loaded {
        let mut current = self.current.lock();
        let now = stamp(&self.files);
        if now != current.0 {
            current.0 = now;
            match load(&self.files) {
                Ok(loaded) => {
                    info!("reloaded the serving certificates");
                    current.1 = loaded;
                }
                Err(e) => warn!(error = %e, "cannot load the new certificates; keeping the old ones"),
            }
        }
        current.1.clone()
    }
}

fn stamp(files: &ServerTls) -> Stamp {
    let modified = |path: &Path| fs::metadata(path).and_then(|m| m.modified()).ok();
    [modified(&files.certificate), modified(&files.key), modified(&files.client_ca)]
}

fn load(files: &ServerTls) -> Result<Loaded, Error> {
    let fault =
        |path: &Path, e: &dyn std::fmt::Display| Error::Certificates(format!("{}: {e}", path.display()));
    let certificates = |path: &Path| -> Result<Vec<CertificateDer<'static>>, Error> {
        let pem = fs::read(path).map_err(|e| fault(path, &e))?;
        CertificateDer::pem_slice_iter(&pem).collect::<Result<_, _>>().map_err(|e| fault(path, &e))
    };
    let mut roots = Roots::default();
    for root in certificates(&files.client_ca)? {
        roots.add(root).map_err(|e| fault(&files.client_ca, &e))?;
    }
    let pem = fs::read(&files.key).map_err(|e| fault(&files.key, &e))?;
    let key = PrivateKeyDer::from_pem_slice(&pem).map_err(|e| fault(&files.key, &e))?;
    let provider = Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    // Let clients without a certificate complete the handshake, so that they get an HTTP response.
    let verifier = ClientVerifier::new(Arc::new(roots)).map_err(|e| fault(&files.client_ca, &e))?.optional();
    let verifier = Arc::new(verifier);
    let own = resolver(certificates(&files.certificate)?, key).map_err(|e| fault(&files.certificate, &e))?;
    let mut config = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map_err(|e| fault(&files.certificate, &e))?
        .with_client_cert_verifier(Arc::<ClientVerifier>::clone(&verifier))
        .with_cert_resolver(own);
    // Upgrades (exec, attach, port-forward) exist in HTTP/1.1 only.
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    // A resumed session would keep its client certificate after the client has renewed it.
    config.session_storage = Arc::new(rustls::server::NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    Ok(Loaded { acceptor: TlsAcceptor::from(Arc::new(config)), verifier })
}

/// A client authenticated by its certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Caller(Certificate);

impl Caller {
    /// Whether the client has full access to this server.
    pub fn is_allowed(&self) -> bool {
        let subject = &self.0.subject;
        subject.common_name == API_SERVER || subject.organizations.iter().any(|g| g == MASTERS)
    }

    /// Returns the user and groups to authorize. Nodes have none, because only the API server knows which
    /// have been removed from the cluster.
    pub fn user(&self) -> Option<(String, Vec<String>)> {
        let (name, groups) = (&self.0.subject.common_name, &self.0.subject.organizations);
        let is_anonymous =
            name == "system:anonymous" || groups.iter().any(|group| group == "system:unauthenticated");
        let all = groups.iter().cloned().chain((!is_anonymous).then(|| "system:authenticated".to_owned()));
        identity::node_in(name).is_none().then(|| (name.clone(), all.collect()))
    }

    /// Whether the client's certificate is revoked. Until the revocation list has synced, all clients except
    /// the API server count as revoked.
    pub async fn is_revoked(&self, list: &Informer<ConfigMap>) -> bool {
        if self.0.subject.common_name != API_SERVER
            && tokio::time::timeout(limits::TOKEN_REVIEW_TIMEOUT, list.wait_synced()).await.is_err()
        {
            return true;
        }
        let stored = list.protected(&REVOCATIONS);
        stored.is_some_and(|stored| {
            stored.data.as_ref().is_some_and(|data| revocation::List::read(data).covers(&self.0))
        })
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, date_time_ymd};

    use super::*;

    #[test]
    fn only_ordinary_users_are_authorized_as_authenticated() {
        for (name, group, expected) in [
            ("prometheus", "a", Some("a system:authenticated")),
            ("prometheus", "system:unauthenticated", Some("system:unauthenticated")),
            ("system:anonymous", "a", Some("a")),
            ("system:node:n1", "system:nodes", None),
        ] {
            let subject = api::certificates::Subject {
                common_name: name.to_owned(),
                organizations: vec![group.to_owned()],
                descriptions: Vec::new(),
            };
            let caller =
                Caller(Certificate { subject, serial: String::new(), not_before: jiff::Timestamp::MIN });
            assert_eq!(caller.user().map(|(_, groups)| groups.join(" ")).as_deref(), expected, "{name}");
        }
    }

    #[test]
    fn a_certificate_authenticates_only_until_it_expires() {
        let (dir, ca_key) = (tempfile::tempdir().unwrap(), key_pair::generate().unwrap());
        let [certificate, key, client_ca] = ["crt", "key", "ca"].map(|name| dir.path().join(name));
        let mut ca = CertificateParams::default();
        ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        fs::write(&client_ca, ca.self_signed(&ca_key).unwrap().pem()).unwrap();
        let (mut leaf, leaf_key) = (CertificateParams::default(), key_pair::generate().unwrap());
        leaf.distinguished_name.push(DnType::CommonName, "admin");
        leaf.not_after = date_time_ymd(2000, 1, 1);
        let leaf = leaf.signed_by(&leaf_key, &Issuer::new(ca, ca_key)).unwrap();
        fs::write(&certificate, leaf.pem()).unwrap();
        fs::write(&key, leaf_key.serialize_pem()).unwrap();
        let identity = Identity::load(&ServerTls { certificate, key, client_ca }).unwrap();
        let is_authenticated = [900_000_000, 1_000_000_000].map(|now_s| {
            let now = UnixTime::since_unix_epoch(Duration::from_secs(now_s));
            identity.caller(std::slice::from_ref(leaf.der()), now).is_some()
        });
        assert_eq!(is_authenticated, [true, false]);
    }
}
