//! The cluster's PKI.
//!
//! The cluster's keys on disk, shared by its servers.
//!
//! | file | what |
//! |---|---|
//! | `ca.crt`, `ca.key` | the CA of servers, nodes and people: whom the API trusts |
//! | `store-ca.crt`, `store-ca.key` | the CA of the store: who may read and write it past the API |
//! | `sa.key` | signs service account tokens |
//! | `encryption.yaml` | what is encrypted in the store, and the keys for it |
//! | `ca-cross.crt` | after a rotation: each CA signed by the one before, newest first, for clients that trust an earlier one |
//! | `sa-accepted.key` | during a rotation: the keys whose tokens are accepted |
//! | `generation` | after a rotation: how many phases of rotations the directory has taken |
//!
//! During a rotation `ca.crt` and `store-ca.crt` hold two certificates, and the key says which of them signs.
//!
//! The two CAs are apart because a certificate for the API, with whatever few rights, must never open the store.
//!
//! Everything else is issued when it is needed and renewed while it is used.

use std::{
    net::IpAddr,
    path::{Path, PathBuf},
    sync::Arc,
};

use apiserver::pki::{self, Authority, Issued};
use client::grpc::ClientTls;

use crate::{
    files::{FileError, read_text, write_private},
    limits::CROSS_CERTIFICATES_MAX,
};

/// Why keys cannot be made or read.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// Something about a certificate.
    #[error(transparent)]
    Pki(#[from] pki::Error),
    /// A file.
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
    /// The files that all servers share. The CA's certificate comes last: its presence says that the rest is complete.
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

    /// New keys, not on disk.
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

    /// The keys of a directory; made there first if it holds none.
    pub fn open(dir: &Path) -> Result<Self, Error> {
        let (certificate, key, signing) = (dir.join("ca.crt"), dir.join("ca.key"), dir.join("sa.key"));
        if certificate.exists() {
            return Self::load(dir);
        }
        let made = Self::create()?;
        // The certificate comes last: its presence says that the rest is complete.
        write_private(&signing, made.signing_key.as_bytes())?;
        write_private(&Self::encryption_path(dir), registry::encryption::new_configuration().as_bytes())?;
        write_private(&dir.join("backup.key"), format!("{}\n", crate::backup::Key::generate()).as_bytes())?;
        made.store.save(&Self::store_ca_path(dir), &dir.join("store-ca.key"))?;
        made.authority.save(&certificate, &key)?;
        Ok(made)
    }

    /// The keys of a directory that must hold them: a cluster that runs cannot go over to others.
    pub fn load(dir: &Path) -> Result<Self, Error> {
        let signing_key = read_text(&dir.join("sa.key"))?;
        Ok(Self {
            authority: Arc::new(Authority::load(&dir.join("ca.crt"), &dir.join("ca.key"))?),
            store: Arc::new(Authority::load(&Self::store_ca_path(dir), &dir.join("store-ca.key"))?),
            signing_key,
            trusted: read_optional(&dir.join("ca.crt"))?,
            store_trusted: read_optional(&Self::store_ca_path(dir))?,
            cross: read_optional(&dir.join("ca-cross.crt"))?,
            accepted_keys: read_optional(&dir.join("sa-accepted.key"))?,
        })
    }

    /// The CA's certificate, as PEM. During a rotation, those of the old and the new CA.
    pub fn ca(&self) -> &str {
        &self.trusted
    }

    /// Adds PEM certificates to the bundle of trusted CAs, in memory only. Those CAs can then issue certificates for any user.
    pub fn trusting(self, certificates: &str) -> Self {
        Self { trusted: format!("{}\n{certificates}", self.trusted.trim_end()), ..self }
    }

    /// The certificate of the one CA that issues certificates, as PEM.
    pub fn signer(&self) -> &str {
        self.authority.certificate()
    }

    pub(crate) fn cross_certificates(&self) -> &str {
        &self.cross
    }

    /// The keys whose service account tokens are accepted, as PEM. The first one signs.
    pub fn service_account_keys(&self) -> Vec<String> {
        let signing = api::pem::key_blocks(&self.signing_key).next();
        let others = api::pem::key_blocks(&self.accepted_keys).filter(|key| Some(key) != signing.as_ref());
        std::iter::once(self.signing_key.clone()).chain(others).collect()
    }

    /// The CA's private key, as PEM: for who signs requests for certificates.
    pub fn ca_key(&self) -> &str {
        self.authority.key()
    }

    /// The certificate of the store's CA, as PEM.
    pub fn store_ca(&self) -> &str {
        &self.store_trusted
    }

    /// Where that certificate is among the files of a directory.
    pub fn store_ca_path(dir: &Path) -> PathBuf {
        dir.join("store-ca.crt")
    }

    /// Where it is said what is encrypted in the store.
    pub fn encryption_path(dir: &Path) -> PathBuf {
        dir.join("encryption.yaml")
    }

    /// A certificate for a member of the store, as a server and as a client of the others.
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

    /// A certificate for a client of the store: all rights over the data.
    pub fn store_client(&self, name: &str) -> Result<Issued, Error> {
        Ok(self.store.issue_client(name, &[])?)
    }

    /// A certificate for an API server.
    pub fn server(&self, name: &str, addresses: &[IpAddr], domain: &str) -> Result<Issued, Error> {
        self.server_with_names(name, addresses, domain, &[])
    }

    /// The same with further DNS names.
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

    /// A certificate for the HTTPS server of a node agent.
    pub fn node_server(&self, node: &str, address: IpAddr) -> Result<Issued, Error> {
        let user = api::identity::node_user(node);
        Ok(self.authority.issue_server(&user, &["system:nodes"], &[node.to_owned()], &[address])?)
    }

    /// A certificate for a client.
    pub fn client(&self, user: &str, groups: &[&str]) -> Result<Issued, Error> {
        Ok(self.authority.issue_client(user, groups)?)
    }

    /// A new client certificate, with the CA that the client trusts.
    pub fn client_tls(&self, user: &str, groups: &[&str]) -> Result<ClientTls, Error> {
        let Issued { certificate, key } = self.client(user, groups)?;
        Ok(ClientTls { ca: self.ca().into(), cert: certificate.into(), key: key.into() })
    }

    /// The names and contents of the files of a node that does not join with a token. Each key precedes its certificate.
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

    /// A kubeconfig with all rights for people, one context per server, the first of them chosen.
    pub fn admin_kubeconfig(&self, servers: &[(String, String)]) -> Result<String, Error> {
        let admin = self.client("kubernetes-admin", &["system:masters"])?;
        Ok(kubeconfig(self.ca(), &admin, servers))
    }
}

/// The first certificate of `leaf`, followed by those of `cross` that lead from it to earlier CAs.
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

/// The text of a file; empty if there is none.
pub(crate) fn read_optional(path: &Path) -> Result<String, FileError> {
    match std::fs::read_to_string(path) {
        Err(why) if why.kind() == std::io::ErrorKind::NotFound => Ok(String::new()),
        read => read.map_err(|source| FileError { action: "read", path: path.to_owned(), source }),
    }
}

/// A kubeconfig for a client certificate, with one context per server; the first is chosen.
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
            "client-key-data": encoded(&client.key),
        }}],
    });
    // JSON is YAML, and every client reads it.
    serde_json::to_string_pretty(&config).expect("a kubeconfig is plain data") + "\n"
}
