//! What is read from Secrets and ConfigMaps: certificates, keys and passwords.
//!
//! Reading a key takes long, so whoever plans keeps a [`Material`] until its object changes.

use std::{collections::BTreeMap, fmt, sync::Arc};

use k8s_openapi::{
    api::core::v1::{ConfigMap, Secret},
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};
use rustls::{
    RootCertStore, crypto::aws_lc_rs::sign::any_supported_type, server::ParsedCertificate, sign::CertifiedKey,
};
use rustls_pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject};

use crate::{Key, key};

/// An object that a plan reads.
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

/// Finds what an object holds. It is asked only for objects that the plan may read.
pub type Lookup<'a> = &'a dyn Fn(&Source) -> Option<Arc<Material>>;

/// What one version of a Secret or ConfigMap holds.
pub struct Material {
    /// The object's resource version.
    pub resource_version: Option<String>,
    /// Differs between any two objects, and between versions of one.
    pub(crate) version: Arc<str>,
    /// From `tls.crt` and `tls.key`.
    pub(crate) certificate: Result<Arc<CertifiedKey>, String>,
    /// From `ca.crt`.
    pub(crate) authorities: Result<RootCertStore, String>,
    pub(crate) data: BTreeMap<String, Vec<u8>>,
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

    fn new(source: &Source, metadata: &ObjectMeta, data: BTreeMap<String, Vec<u8>>) -> Self {
        let resource_version = metadata.resource_version.clone();
        let version = format!("{source}@{}", resource_version.as_deref().unwrap_or_default()).into();
        Self {
            resource_version,
            version,
            certificate: certificate(&data),
            authorities: authorities(&data),
            data,
        }
    }
}

/// What an object holds, or that it is missing.
pub(crate) fn read(lookup: Lookup<'_>, source: &Source) -> Result<Arc<Material>, String> {
    lookup(source).ok_or_else(|| format!("{source} does not exist"))
}

fn field<'a>(data: &'a BTreeMap<String, Vec<u8>>, name: &str) -> Result<&'a [u8], String> {
    data.get(name).map(Vec::as_slice).ok_or_else(|| format!("it has no {name}"))
}

fn chain(data: &BTreeMap<String, Vec<u8>>, name: &str) -> Result<Vec<CertificateDer<'static>>, String> {
    let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(field(data, name)?).collect();
    chain.ok().filter(|chain| !chain.is_empty()).ok_or_else(|| format!("{name} has no certificate in PEM"))
}

/// The messages end up in statuses and events, so they never quote what was read.
fn certificate(data: &BTreeMap<String, Vec<u8>>) -> Result<Arc<CertifiedKey>, String> {
    let chain = chain(data, "tls.crt")?;
    ParsedCertificate::try_from(&chain[0]).map_err(|_| "tls.crt is no certificate of X.509 version 3")?;
    let key =
        PrivateKeyDer::from_pem_slice(field(data, "tls.key")?).map_err(|_| "tls.key has no key in PEM")?;
    let key = any_supported_type(&key).map_err(|_| "tls.key is of a type or size that is not supported")?;
    let certified = CertifiedKey::new(chain, key);
    certified.keys_match().map_err(|_| "tls.key is not the key of tls.crt")?;
    Ok(Arc::new(certified))
}

fn authorities(data: &BTreeMap<String, Vec<u8>>) -> Result<RootCertStore, String> {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(chain(data, "ca.crt")?);
    if roots.is_empty() { Err("ca.crt has no certificate that can be read".into()) } else { Ok(roots) }
}
