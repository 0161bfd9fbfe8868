//! Certificates, keys and passwords parsed from Secrets and ConfigMaps.
//!
//! Parsing a key is slow, so callers should cache a [`Material`] until its object changes.

use std::{
    collections::BTreeMap,
    fmt,
    sync::{Arc, OnceLock},
};

use k8s_openapi::{
    api::core::v1::{ConfigMap, Secret},
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};
use rustls::{Error, sign::CertifiedKey};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject};
use tls_verifier::{Leaf, Roots, certified_key};

use crate::{Key, key};

/// A Secret or ConfigMap that a routing plan depends on.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Source {
    /// A Secret.
    Secret(Key),
    /// A ConfigMap.
    ConfigMap(Key),
}

impl fmt::Display for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Secret((namespace, name)) => write!(f, "Secret \"{namespace}/{name}\""),
            Self::ConfigMap((namespace, name)) => write!(f, "ConfigMap \"{namespace}/{name}\""),
        }
    }
}

/// Looks up the content of a Secret or ConfigMap. Called only for objects that the referring Ingress or
/// Gateway API object may use.
pub type Lookup<'a> = &'a dyn Fn(&Source) -> Option<Arc<Material>>;

/// The parsed content of one version of a Secret or ConfigMap.
pub struct Material {
    /// The object's resource version.
    pub resource_version: Option<String>,
    /// Uniquely identifies the object and its version.
    pub(crate) version: Arc<str>,
    /// The certificate and key from `tls.crt` and `tls.key`.
    pub(crate) certificate: Result<Arc<CertifiedKey>, String>,
    /// The most recent valid certificate of an earlier version of the Secret.
    pub(crate) earlier_certificate: Option<Arc<CertifiedKey>>,
    /// The CAs from `ca.crt`.
    pub(crate) authorities: Result<Roots, String>,
    pub(crate) data: BTreeMap<String, Vec<u8>>,
    /// The password hashes, parsed as an `auth-file` and as an `auth-map`. All Ingresses share them.
    pub(crate) users: [OnceLock<Arc<BTreeMap<String, String>>>; 2],
}

impl Material {
    /// Reads a Secret.
    pub fn of_secret(secret: &Secret) -> Self {
        let data = secret.data.iter().flatten().map(|(name, value)| (name.clone(), value.0.clone()));
        Self::new(&Source::Secret(key(&secret.metadata)), &secret.metadata, data.collect())
    }

    /// Reads a ConfigMap.
    pub fn of_config_map(map: &ConfigMap) -> Self {
        let data = map.data.iter().flatten().map(|(name, value)| (name.clone(), value.clone().into_bytes()));
        Self::new(&Source::ConfigMap(key(&map.metadata)), &map.metadata, data.collect())
    }

    /// Remembers the certificate of the version that this one replaces, in case this one has none.
    #[must_use]
    pub fn replacing(self, previous: Option<&Self>) -> Self {
        let earlier_certificate = previous
            .filter(|_| self.certificate.is_err())
            .and_then(|old| old.certificate.clone().ok().or_else(|| old.earlier_certificate.clone()));
        Self { earlier_certificate, ..self }
    }

    fn new(source: &Source, metadata: &ObjectMeta, data: BTreeMap<String, Vec<u8>>) -> Self {
        let resource_version = metadata.resource_version.clone();
        let version = format!("{source}@{}", resource_version.as_deref().unwrap_or_default()).into();
        Self {
            resource_version,
            version,
            certificate: certificate(&data),
            earlier_certificate: None,
            authorities: authorities(&data),
            data,
            users: Default::default(),
        }
    }
}

/// Looks up an object's content. Fails if the object does not exist.
pub(crate) fn read(lookup: Lookup<'_>, source: &Source) -> Result<Arc<Material>, String> {
    lookup(source).ok_or_else(|| format!("{source} does not exist"))
}

fn field<'a>(data: &'a BTreeMap<String, Vec<u8>>, name: &str) -> Result<&'a [u8], String> {
    data.get(name).map(Vec::as_slice).ok_or_else(|| format!("missing key {name}"))
}

fn chain(data: &BTreeMap<String, Vec<u8>>, name: &str) -> Result<Vec<CertificateDer<'static>>, String> {
    let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(field(data, name)?).collect();
    chain.ok().filter(|chain| !chain.is_empty()).ok_or_else(|| format!("{name} contains no PEM certificate"))
}

/// Parses the certificate and key. Errors appear in statuses and events, so they never quote the data.
fn certificate(data: &BTreeMap<String, Vec<u8>>) -> Result<Arc<CertifiedKey>, String> {
    let chain = chain(data, "tls.crt")?;
    Leaf::parse(&chain[0]).map_err(|_| "tls.crt is not a valid X.509 certificate")?;
    let key = PrivateKeyDer::from_pem_slice(field(data, "tls.key")?)
        .map_err(|_| "tls.key contains no PEM private key")?;
    match certified_key(chain, key) {
        Ok(certified) => Ok(Arc::new(certified)),
        Err(Error::InconsistentKeys(_)) => Err("tls.key does not match tls.crt".into()),
        Err(_) => Err("tls.key has an unsupported type or size".into()),
    }
}

fn authorities(data: &BTreeMap<String, Vec<u8>>) -> Result<Roots, String> {
    let roots: Roots = chain(data, "ca.crt")?.into_iter().collect();
    if roots.is_empty() { Err("ca.crt contains no valid certificate".into()) } else { Ok(roots) }
}
