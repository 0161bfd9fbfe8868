//! Certificates and keys for TLS, as text or as files.

use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use http_client::tls::Leaf;
use raft::{CertificateFilter, PeerTls};
use rustls::pki_types::ServerName;
use serde::{Deserialize, Serialize};

use crate::x509::{common_name, has_dns_name};
use crate::{Error, data_dir, private_files};

/// Certificates and keys of one side of a connection, all as PEM.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct Tls {
    /// The certificate chain that this member presents.
    pub cert_pem: String,
    /// The private key for the certificate.
    pub key_pem: String,
    /// The certificate chain and key that this member presents when it connects to a peer, if its CA issues
    /// separate client certificates.
    pub outgoing_pem: Option<(String, String)>,
    /// The CA certificates for verifying the other side. On a client listener, setting this requires client
    /// certificates. Peers always need a certificate.
    pub ca_pem: Option<String>,
    /// Certificate revocation lists for client certificates.
    pub crl_pem: Option<String>,
    /// Further restricts which clients with a valid certificate may connect. For peers, it also applies to the
    /// connections that this member opens.
    pub allowed_clients: AllowedClients,
    /// The source files, which are reloaded when they change. `None` if the PEM data was provided directly.
    pub files: Option<TlsFiles>,
    /// Whether the other side is accepted without verification.
    #[serde(skip)]
    pub(crate) is_insecure: bool,
}

/// PEM files with certificates and keys.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct TlsFiles {
    /// The file with the certificate chain that this member presents.
    pub cert: PathBuf,
    /// The private key for the certificate.
    pub key: PathBuf,
    /// The certificate and key files for [`Tls::outgoing_pem`].
    pub outgoing: Option<(PathBuf, PathBuf)>,
    /// The file with the CA certificates for verifying clients or peers.
    pub ca: Option<PathBuf>,
    /// The certificate revocation list, in PEM or, as in etcd, DER format.
    pub crl: Option<PathBuf>,
}

impl TlsFiles {
    /// Names the files of a certificate, its key and the trusted CAs, without a revocation list.
    pub fn new(cert: PathBuf, key: PathBuf, ca: Option<PathBuf>) -> Self {
        Self { cert, key, outgoing: None, ca, crl: None }
    }
}

/// An allowlist of client certificate names. If both lists are empty, any valid certificate is accepted.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct AllowedClients {
    /// Allows clients whose certificate has one of these common names.
    pub common_names: Vec<String>,
    /// Allows clients whose certificate is valid for one of these host names or addresses.
    pub hosts: Vec<String>,
}

impl AllowedClients {
    /// Whether a DER-encoded certificate has an allowed name.
    pub(crate) fn allows(&self, certificate: &[u8]) -> bool {
        let has_host = |host: &String| match ServerName::try_from(host.as_str()) {
            Ok(host) => Leaf::parse(certificate).is_ok_and(|leaf| leaf.verify_name(&host).is_ok()),
            // As in Go, a wildcard is not expanded: it matches certificates that have the same wildcard.
            Err(_) => has_dns_name(certificate, host),
        };
        *self == Self::default()
            || common_name(certificate).is_some_and(|name| self.common_names.contains(&name))
            || self.hosts.iter().any(has_host)
    }
}

impl std::fmt::Debug for Tls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let mut debug = f.debug_struct("Tls");
        debug.field("client_certificates", &self.ca_pem.is_some()).field("files", &self.files);
        debug.finish_non_exhaustive()
    }
}

impl Tls {
    /// Reads the files now, and again whenever they change.
    pub fn from_files(files: TlsFiles) -> Result<Self, Error> {
        Self { files: Some(files), ..Self::default() }.read().map_err(|detail| Error::Tls { detail })
    }

    /// Generates a self-signed certificate, like etcd's `--auto-tls` and `--peer-auto-tls`. Connections are
    /// encrypted, but neither side is authenticated.
    pub fn insecure_self_signed() -> Result<Self, Error> {
        let own = key_pair::self_signed("localhost").map_err(|why| Error::Tls { detail: why.to_string() })?;
        let (cert_pem, key_pem) = (own.cert.pem(), own.signing_key.serialize_pem());
        Ok(Self { cert_pem, key_pem, is_insecure: true, ..Self::default() })
    }

    /// Uses the certificate in `fixtures/client` of a data directory, like etcd's `--auto-tls`. If there is
    /// none, generates a self-signed one for `hosts`.
    #[doc(hidden)]
    pub fn self_signed_in(data_dir: &Path, hosts: Vec<String>) -> Result<Self, Error> {
        let _lock = data_dir::lock(data_dir)?;
        let path = data_dir.join("fixtures/client");
        let (cert, key) = (path.join("cert.pem"), path.join("key.pem"));
        let generate = || -> Result<(), Box<dyn std::error::Error>> {
            if cert.try_exists()? {
                if key.try_exists()? {
                    return Ok(());
                }
                // A crash must not leave this certificate beside the new key.
                std::fs::remove_file(&cert)?;
            }
            let pair = key_pair::generate()?;
            let signed = rcgen::CertificateParams::new(hosts)?.self_signed(&pair)?;
            private_files::create_dir(&path)?;
            durable_file::Options::new().mode(0o600).write(&key, pair.serialize_pem())?;
            Ok(durable_file::write(&cert, signed.pem())?)
        };
        generate().map_err(|error| Error::Tls { detail: format!("{}: {error}", path.display()) })?;
        Self::from_files(TlsFiles::new(cert, key, None))
    }

    /// Reloads the files, falling back to the current values on error.
    pub(crate) fn newest(&self) -> Self {
        self.read().unwrap_or_else(|_| self.clone())
    }

    /// Reads the files again, if there are any.
    pub(crate) fn read(&self) -> Result<Self, String> {
        let Some(files) = &self.files else { return Ok(self.clone()) };
        let text = |path: &PathBuf| {
            std::fs::read_to_string(path).map_err(|error| format!("{}: {error}", path.display()))
        };
        Ok(Self {
            cert_pem: text(&files.cert)?,
            key_pem: text(&files.key)?,
            outgoing_pem: match &files.outgoing {
                Some((cert, key)) => Some((text(cert)?, text(key)?)),
                None => None,
            },
            ca_pem: files.ca.as_ref().map(text).transpose()?,
            crl_pem: files.crl.as_ref().map(revoked).transpose()?,
            allowed_clients: self.allowed_clients.clone(),
            files: self.files.clone(),
            is_insecure: self.is_insecure,
        })
    }

    /// Reads only the revocation list again. Returns `None` if there is none, or it is unreadable.
    pub(crate) fn read_crl(&self) -> Option<String> {
        revoked(self.files.as_ref()?.crl.as_ref()?).ok()
    }

    /// Converts this to Raft's peer TLS configuration.
    pub(crate) fn for_peers(&self) -> PeerTls {
        let own = || (self.cert_pem.clone(), self.key_pem.clone());
        let (cert_pem, key_pem) = self.outgoing_pem.clone().unwrap_or_else(own);
        let allowed = self.allowed_clients.clone();
        PeerTls {
            ca_pem: self.ca_pem.clone().unwrap_or_default().into_bytes(),
            cert_pem: cert_pem.into_bytes(),
            key_pem: key_pem.into_bytes(),
            insecure_skip_verify: self.is_insecure && self.ca_pem.is_none(),
            filter: Some(CertificateFilter::new(move |certificate| allowed.allows(certificate))),
        }
    }
}

/// Reads a CRL file and returns it as PEM. Also accepts DER, the only format that etcd reads.
fn revoked(path: &PathBuf) -> Result<String, String> {
    let bytes = std::fs::read(path).map_err(|error| format!("{}: {error}", path.display()))?;
    Ok(String::from_utf8(bytes).unwrap_or_else(|der| {
        let body = STANDARD.encode(der.as_bytes());
        format!("-----BEGIN X509 CRL-----\n{body}\n-----END X509 CRL-----\n")
    }))
}
