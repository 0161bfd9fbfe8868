//! TLS certificates and verification settings for client and backend connections.
//!
//! Each type has a `version` that changes with its content. It is used to detect connections that were
//! established under outdated settings.

use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
};

use rustls::{server::danger::ClientCertVerifier, sign::CertifiedKey};
use rustls_pki_types::ServerName;
use tls_verifier::{ClientVerifier, Leaf, Roots};

use crate::{
    Key, limits,
    material::{self, Lookup, Material, Source},
    quota::Quota,
};

/// A certificate with its key.
#[derive(Clone, Debug)]
pub struct Identity {
    /// An identifier that changes with the certificate.
    pub version: Arc<str>,
    /// The certificate chain and private key.
    pub key: Arc<CertifiedKey>,
}

impl Identity {
    /// Loads the certificate and key from a Secret.
    pub(crate) fn read(lookup: Lookup<'_>, secret: Key) -> Result<Self, String> {
        let source = Source::Secret(secret);
        let material = material::read(lookup, &source)?;
        let key = material.certificate.clone().map_err(|why| format!("{source}: {why}"))?;
        Ok(Self { version: Arc::clone(&material.version), key })
    }

    /// Returns the certificate that a Secret had before an invalid update.
    pub(crate) fn read_earlier(lookup: Lookup<'_>, secret: Key) -> Option<Self> {
        let material = lookup(&Source::Secret(secret))?;
        Some(Self { version: Arc::clone(&material.version), key: material.earlier_certificate.clone()? })
    }

    /// How much checking one host counts toward the namespace's limit on copies of rules.
    pub(crate) fn cost(&self) -> usize {
        1 + self.key.cert.first().map_or(0, |leaf| leaf.len()) / limits::CERTIFICATE_CHECK_BYTES
    }

    /// Removes and returns the hosts that the certificate is valid for.
    pub(crate) fn take_valid_hosts(
        &self,
        hosts: &mut BTreeSet<String>,
    ) -> impl Iterator<Item = String> + use<> {
        let leaf = self.key.cert.first().and_then(|der| Leaf::parse(der).ok());
        let is_valid = |host: &String| {
            // Only a wildcard certificate is valid for an arbitrary label.
            let name = ServerName::try_from(host.replacen('*', "arbitrary-label", 1));
            name.is_ok_and(|name| leaf.as_ref().is_some_and(|leaf| leaf.verify_name(&name).is_ok()))
        };
        let (valid, others): (BTreeSet<_>, _) = std::mem::take(hosts).into_iter().partition(is_valid);
        *hosts = others;
        valid.into_iter()
    }
}

/// The merged CAs of a list of ConfigMaps.
#[derive(Clone, Debug)]
pub(crate) struct Bundle {
    pub roots: Arc<Roots>,
    /// Verifies clients against `roots`. It is shared too, because it copies the name of each CA.
    pub verifier: Arc<dyn ClientCertVerifier>,
}

/// The bundles of a routing plan. Listeners and policies that list the same ConfigMaps share one.
#[derive(Debug, Default)]
pub(crate) struct Bundles {
    by_version: HashMap<String, Bundle>,
    pub bytes: Quota<{ limits::NAMESPACE_CA_BYTES_MAX }>,
}

impl Bundles {
    /// Merges `parts`, which `version` identifies. Returns `None` if there are none, or if they exceed the
    /// namespace's limit.
    pub fn merge(&mut self, namespace: &str, version: &str, parts: &[Arc<Material>]) -> Option<Bundle> {
        if let Some(known) = self.by_version.get(version) {
            return Some(known.clone());
        }
        let bytes = parts.iter().filter_map(|part| part.data.get("ca.crt")).map(Vec::len).sum();
        if !self.bytes.spend(namespace, bytes) {
            return None;
        }
        let stores = parts.iter().flat_map(|part| &part.authorities);
        let roots = Arc::new(stores.flat_map(Roots::certificates).cloned().collect::<Roots>());
        let bundle = Bundle { verifier: Arc::new(ClientVerifier::new(Arc::clone(&roots)).ok()?), roots };
        self.by_version.insert(version.to_owned(), bundle.clone());
        Some(bundle)
    }
}

/// Client certificate validation against a set of CAs.
#[derive(Clone, Debug)]
pub struct ClientValidation {
    /// An identifier that changes with the CAs.
    pub version: Arc<str>,
    /// The certificate verifier.
    pub verifier: Arc<dyn ClientCertVerifier>,
    /// Whether to allow clients with a missing or invalid certificate.
    pub is_optional: bool,
}

/// TLS settings for backend connections.
#[derive(Clone, Debug)]
pub struct BackendTls {
    /// An identifier that changes with the settings.
    pub version: Arc<str>,
    /// The SNI name, also verified against the certificate unless `alternative_names` is set. Defaults to the
    /// pod's address.
    pub server_name: Option<ServerName<'static>>,
    /// If not empty, the certificate must contain one of these names.
    pub alternative_names: Vec<AlternativeName>,
    /// The trusted issuers.
    pub trust: Trust,
}

impl BackendTls {
    /// Creates settings with an optional server name and no alternative names.
    pub fn new(server_name: Option<ServerName<'static>>, trust: Trust) -> Self {
        let version = format!("{server_name:?} {trust:?}").into();
        Self { version, server_name, alternative_names: Vec::new(), trust }
    }
}

/// A subject alternative name of a certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AlternativeName {
    /// A DNS name.
    Hostname(String),
    /// A URI, such as a SPIFFE ID.
    Uri(String),
}

/// The trust roots for backend certificates.
#[derive(Clone, Debug)]
pub enum Trust {
    /// Trust these CAs.
    Authorities(Arc<Roots>),
    /// Trust the system's root CAs.
    System,
    /// Skip verification, as ingress-nginx does for `backend-protocol: HTTPS`.
    Insecure,
}
