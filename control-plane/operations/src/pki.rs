//! The cluster's PKI.
//!
//! The cluster's keys on disk, shared by its servers.
//!
//! | file | content |
//! |---|---|
//! | `ca.crt`, `ca.key` | the cluster CA, for servers, nodes and users of the API |
//! | `store-ca.crt`, `store-ca.key` | the store CA, for direct access that bypasses the API |
//! | `sa.key` | signs service account tokens |
//! | `encryption.yaml` | the encryption-at-rest configuration and keys |
//! | `ca-cross.crt` | after a rotation: each CA signed by the one before, newest first, for clients that trust an earlier one |
//! | `sa-accepted.key` | during a rotation: the keys whose tokens are accepted |
//! | `generation` | after a rotation: the number of rotation phases applied to the directory |
//!
//! During a rotation, `ca.crt` and `store-ca.crt` each contain two certificates. The one that matches the key
//! is the signer.
//!
//! The cluster CA and the store CA are separate, because a certificate for the API must never grant access to
//! the store.
//!
//! All other certificates are issued on demand and renewed while in use.

use std::{
    net::IpAddr,
    path::{Path, PathBuf},
    sync::Arc,
};

use apiserver::pki::{self, Authority, Issued};
use aws_lc_rs::{
    encoding::{AsDer, EcPrivateKeyRfc5915Der},
    signature::{ECDSA_P256_SHA256_ASN1_SIGNING, EcdsaKeyPair},
};
use client::grpc::ClientTls;
use rustls::pki_types::{PrivateKeyDer, pem::PemObject as _};

use crate::{
    files::{FileError, read_or_empty, read_text, write_private},
    limits::CROSS_CERTIFICATES_MAX,
};

/// An error generating or loading keys.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A key or certificate operation failed.
    #[error(transparent)]
    #[doc(hidden)]
    Pki(#[from] pki::Error),
    /// A file operation failed.
    #[error(transparent)]
    File(#[from] FileError),
}

/// The keys of one cluster.
#[derive(Clone)]
pub struct Pki {
    authority: Arc<Authority>,
    store: Arc<Authority>,
    signing_key: String,
    trusted: String,
    store_trusted: String,
    cross: String,
    accepted_keys: String,
}

impl Pki {
    /// The key files that all servers share. The CA certificate is last, because its presence indicates that
    /// all the other files were written.
    #[doc(hidden)]
    pub const FILES: [&str; 10] = [
        "generation",
        "ca-cross.crt",
        "sa-accepted.key",
        "backup.key",
        "sa.key",
        "encryption.yaml",
        "store-ca.key",
        "store-ca.crt",
        "ca.key",
        "ca.crt",
    ];

    /// Generates new keys in memory.
    pub fn create() -> Result<Self, Error> {
        let (authority, store) = (Authority::create("kontiki")?, Authority::create("kontiki-store")?);
        Ok(Self {
            trusted: authority.certificate().to_owned(),
            store_trusted: store.certificate().to_owned(),
            authority: Arc::new(authority),
            store: Arc::new(store),
            signing_key: pki::signing_key()?,
            cross: String::new(),
            accepted_keys: String::new(),
        })
    }

    /// Loads the keys from `dir`, or generates and writes them if it has none.
    #[doc(hidden)]
    pub fn open(dir: &Path) -> Result<Self, Error> {
        let (certificate, key, signing) = (dir.join("ca.crt"), dir.join("ca.key"), dir.join("sa.key"));
        if certificate.exists() {
            return Self::load(dir);
        }
        let created = Self::create()?;
        // Write the CA certificate last, because its presence indicates that all the other key files were
        // written.
        write_private(&signing, created.signing_key.as_bytes())?;
        write_private(&Self::encryption_path(dir), registry::encryption::new_configuration().as_bytes())?;
        write_private(&dir.join("backup.key"), format!("{}\n", new_backup_key()).as_bytes())?;
        created.store.save(&Self::store_ca_path(dir), &dir.join("store-ca.key"))?;
        created.authority.save(&certificate, &key)?;
        Ok(created)
    }

    /// Loads the keys from `dir`. Fails if they are missing, because an existing cluster cannot switch to new
    /// keys.
    pub fn load(dir: &Path) -> Result<Self, Error> {
        let signing_key = read_text(&dir.join("sa.key"))?;
        Ok(Self {
            authority: Arc::new(Authority::load(&dir.join("ca.crt"), &dir.join("ca.key"))?),
            store: Arc::new(Authority::load(&Self::store_ca_path(dir), &dir.join("store-ca.key"))?),
            signing_key,
            trusted: read_or_empty(&dir.join("ca.crt"))?,
            store_trusted: read_or_empty(&Self::store_ca_path(dir))?,
            cross: read_or_empty(&dir.join("ca-cross.crt"))?,
            accepted_keys: read_or_empty(&dir.join("sa-accepted.key"))?,
        })
    }

    /// The trusted CA bundle, as PEM. During a rotation, it contains the old and the new CA.
    pub fn ca(&self) -> &str {
        &self.trusted
    }

    /// Adds PEM certificates to the bundle of trusted CAs, in memory only. Those CAs can then issue
    /// certificates for any user.
    #[doc(hidden)]
    pub fn trusting(self, certificates: &str) -> Self {
        Self { trusted: format!("{}\n{certificates}", self.trusted.trim_end()), ..self }
    }

    /// Returns the PEM certificate of the current signing CA.
    #[doc(hidden)]
    pub fn signer(&self) -> &str {
        self.authority.certificate()
    }

    pub(crate) fn cross_certificates(&self) -> &str {
        &self.cross
    }

    /// Returns the PEM keys that verify service account tokens. The first is the signing key.
    #[doc(hidden)]
    pub fn service_account_keys(&self) -> Vec<String> {
        let signing = api::pem::key_blocks(&self.signing_key).next();
        let others = api::pem::key_blocks(&self.accepted_keys).filter(|key| Some(key) != signing.as_ref());
        std::iter::once(self.signing_key.clone()).chain(others).collect()
    }

    /// The CA's private key, as PEM, for signing certificate requests.
    #[doc(hidden)]
    pub fn ca_key(&self) -> &str {
        self.authority.key()
    }

    /// The certificate of the store's CA, as PEM.
    pub fn store_ca(&self) -> &str {
        &self.store_trusted
    }

    /// Returns the path of the store CA certificate in `dir`.
    #[doc(hidden)]
    pub fn store_ca_path(dir: &Path) -> PathBuf {
        dir.join("store-ca.crt")
    }

    /// Returns the path of the encryption configuration in `dir`.
    #[doc(hidden)]
    pub fn encryption_path(dir: &Path) -> PathBuf {
        dir.join("encryption.yaml")
    }

    /// Issues a store member certificate, valid for server and client authentication.
    #[doc(hidden)]
    pub fn store_member(&self, name: &str, addresses: &[IpAddr]) -> Result<Issued, Error> {
        self.store_member_at(name, addresses, None)
    }

    /// Like [`store_member`](Self::store_member), and also valid for the DNS name `host`.
    pub(crate) fn store_member_at(
        &self,
        name: &str,
        addresses: &[IpAddr],
        host: Option<&str>,
    ) -> Result<Issued, Error> {
        let names: Vec<String> = ["localhost", name].into_iter().chain(host).map(str::to_owned).collect();
        Ok(self.store.issue_server(&format!("member:{name}"), &[], &names, addresses)?)
    }

    /// Issues a store client certificate, which grants full access to the data.
    pub fn store_client(&self, name: &str) -> Result<Issued, Error> {
        Ok(self.store.issue_client(name, &[])?)
    }

    /// Issues an API server's serving certificate.
    #[doc(hidden)]
    pub fn server(&self, name: &str, addresses: &[IpAddr], domain: &str) -> Result<Issued, Error> {
        self.server_with_names(name, addresses, domain, &[])
    }

    /// Issues an API server's serving certificate with additional DNS names.
    pub(crate) fn server_with_names(
        &self,
        name: &str,
        addresses: &[IpAddr],
        domain: &str,
        further: &[String],
    ) -> Result<Issued, Error> {
        let mut names: Vec<String> =
            ["localhost", "kubernetes", "kubernetes.default", "kubernetes.default.svc"]
                .map(str::to_owned)
                .to_vec();
        names.push(format!("kubernetes.default.svc.{domain}"));
        names.push(name.to_owned());
        names.extend_from_slice(further);
        Ok(self.authority.issue_server(&format!("kontiki-server:{name}"), &[], &names, addresses)?)
    }

    /// Issues a node agent's serving certificate.
    #[doc(hidden)]
    pub fn node_server(&self, node: &str, address: IpAddr) -> Result<Issued, Error> {
        let user = api::identity::node_user(node);
        Ok(self.authority.issue_server(&user, &["system:nodes"], &[node.to_owned()], &[address])?)
    }

    /// Issues an API client certificate.
    pub fn client(&self, user: &str, groups: &[&str]) -> Result<Issued, Error> {
        Ok(self.authority.issue_client(user, groups)?)
    }

    /// A new client certificate, with the CA that the client trusts.
    #[doc(hidden)]
    pub fn client_tls(&self, user: &str, groups: &[&str]) -> Result<ClientTls, Error> {
        let Issued { certificate, key } = self.client(user, groups)?;
        Ok(ClientTls::new(self.ca().into(), certificate.into(), key.into()))
    }

    /// Returns the credential files, as (name, contents), for a node that joins without a token. Each key
    /// precedes its certificate.
    #[doc(hidden)]
    pub fn node_files(&self, node: &str, address: IpAddr) -> Result<[(&'static str, String); 5], Error> {
        let client = self.client(&api::identity::node_user(node), &["system:nodes"])?;
        let server = self.node_server(node, address)?;
        Ok([
            ("ca.crt", self.ca().to_owned()),
            ("client.key", client.key),
            ("client.crt", client.certificate),
            ("server.key", server.key),
            ("server.crt", server.certificate),
        ])
    }

    /// Creates an administrator kubeconfig with one context per server. The first is the current context.
    pub fn admin_kubeconfig(&self, servers: &[(String, String)]) -> Result<String, Error> {
        let admin = self.client("kubernetes-admin", &["system:masters"])?;
        Ok(kubeconfig(self.ca(), &admin, servers))
    }
}

/// Generates an X25519 identity in the format of `age-keygen`. Builds without the `age` crate create one too,
/// because all servers share the keys.
pub fn new_backup_key() -> String {
    let prefix = bech32::Hrp::parse_unchecked("age-secret-key-");
    bech32::encode_upper::<bech32::Bech32>(prefix, &rand::random::<[u8; 32]>()).expect("32 bytes fit")
}

/// Builds a chain from the first certificate in `leaf` and the certificates in `cross` that link it to
/// earlier CAs.
pub(crate) fn with_cross_certificates(leaf: &str, cross: &str) -> String {
    let mut last = api::pem::certificate_blocks(leaf).next().unwrap_or_else(|| leaf.to_owned());
    let mut chain = last.clone();
    for certificate in api::pem::certificate_blocks(cross).take(CROSS_CERTIFICATES_MAX) {
        if pki::is_issued_by(&last, &certificate) {
            chain.push_str(&certificate);
            last = certificate;
        }
    }
    chain
}

/// Creates a kubeconfig for a client certificate, with one context per server. The first is the current
/// context.
pub fn kubeconfig(ca: &str, client: &Issued, servers: &[(String, String)]) -> String {
    use base64::{Engine as _, engine::general_purpose::STANDARD};
    let encoded = |text: &str| STANDARD.encode(text);
    let cluster = |(name, url): &(String, String)| serde_json::json!({"name": name, "cluster": {"server": url, "certificate-authority-data": encoded(ca)}});
    let context = |(name, _): &(String, String)| serde_json::json!({"name": name, "context": {"cluster": name, "user": "kontiki"}});
    let config = serde_json::json!({
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": servers.iter().map(cluster).collect::<Vec<_>>(),
        "contexts": servers.iter().map(context).collect::<Vec<_>>(),
        "current-context": servers.first().map(|(name, _)| name.as_str()).unwrap_or_default(),
        "users": [{"name": "kontiki", "user": {
            "client-certificate-data": encoded(&client.certificate),
            "client-key-data": encoded(&to_sec1(&client.key).unwrap_or_else(|| client.key.clone())),
        }}],
    });
    // JSON is valid YAML, so every client can parse it.
    serde_json::to_string_pretty(&config).expect("a kubeconfig is plain data") + "\n"
}

/// Converts a P-256 key to the format that Go programs write. The Fabric8 client for Java derives the algorithm
/// from the PEM label, and takes a PKCS #8 key for RSA.
fn to_sec1(pem: &str) -> Option<String> {
    let pkcs8 = PrivateKeyDer::from_pem_slice(pem.as_bytes()).ok()?;
    let pair = EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_ASN1_SIGNING, pkcs8.secret_der()).ok()?;
    let sec1: EcPrivateKeyRfc5915Der<'static> = AsDer::as_der(&pair.private_key()).ok()?;
    Some(api::pem::encode("EC PRIVATE KEY", sec1.as_ref()))
}

#[cfg(test)]
mod tests {
    use base64::{Engine as _, engine::general_purpose::STANDARD};

    use super::*;

    #[test]
    fn the_key_of_a_kubeconfig_names_its_algorithm_and_its_curve() {
        const P256_OID: &[u8] = b"\x06\x08\x2a\x86\x48\xce\x3d\x03\x01\x07";
        let pki = Pki::create().unwrap();
        let text = kubeconfig(pki.ca(), &pki.client("ann", &[]).unwrap(), &[]);
        let config: serde_json::Value = serde_json::from_str(&text).unwrap();
        let pem = STANDARD.decode(config["users"][0]["user"]["client-key-data"].as_str().unwrap()).unwrap();
        let key = PrivateKeyDer::from_pem_slice(&pem).unwrap();
        assert!(matches!(key, PrivateKeyDer::Sec1(_)));
        assert!(key.secret_der().windows(P256_OID.len()).any(|bytes| bytes == P256_OID));
    }
}
