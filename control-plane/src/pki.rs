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
//! | `backup.key` | encrypts backups |
//!
//! The two CAs are apart because a certificate for the API, with whatever few rights, must never open the store.
//!
//! Everything else is issued when it is needed and renewed while it is used.

use std::{
    net::IpAddr,
    path::{Path, PathBuf},
    sync::Arc,
};

use apiserver::{
    Pem,
    pki::{self, Authority, Issued},
};

use crate::files::{FileError, write_private};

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
}

impl Pki {
    /// The files that all servers share. The CA's certificate comes last: its presence says that the rest is complete.
    pub(crate) const FILES: [&str; 7] =
        ["backup.key", "sa.key", "encryption.yaml", "store-ca.key", "store-ca.crt", "ca.key", "ca.crt"];

    /// New keys, not on disk.
    pub fn create() -> Result<Self, Error> {
        Ok(Self {
            authority: Arc::new(Authority::create("kontiki")?),
            store: Arc::new(Authority::create("kontiki-store")?),
            signing_key: pki::signing_key()?,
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
        made.store.save(&Self::store_ca_path(dir), &dir.join("store-ca.key"))?;
        made.authority.save(&certificate, &key)?;
        Ok(made)
    }

    /// The keys of a directory that must hold them: a cluster that runs cannot go over to others.
    pub fn load(dir: &Path) -> Result<Self, Error> {
        let signing = dir.join("sa.key");
        let text = std::fs::read_to_string(&signing);
        let signing_key = text.map_err(|source| FileError { action: "read", path: signing, source })?;
        Ok(Self {
            authority: Arc::new(Authority::load(&dir.join("ca.crt"), &dir.join("ca.key"))?),
            store: Arc::new(Authority::load(&Self::store_ca_path(dir), &dir.join("store-ca.key"))?),
            signing_key,
        })
    }

    /// The CA's certificate, as PEM.
    pub fn ca(&self) -> &str {
        self.authority.certificate()
    }

    /// The CA's private key, as PEM: for who signs requests for certificates.
    pub fn ca_key(&self) -> &str {
        self.authority.key()
    }

    /// The key that signs service account tokens.
    pub fn signing_key(&self) -> Pem {
        Pem::Inline(self.signing_key.clone())
    }

    /// The certificate of the store's CA, as PEM.
    pub fn store_ca(&self) -> &str {
        self.store.certificate()
    }

    /// Where that certificate is among the files of a directory.
    pub fn store_ca_path(dir: &Path) -> PathBuf {
        dir.join("store-ca.crt")
    }

    /// Where it is said what is encrypted in the store. Clusters from before that have no such file.
    pub fn encryption_path(dir: &Path) -> PathBuf {
        dir.join("encryption.yaml")
    }

    /// A certificate for a member of the store, as a server and as a client of the others.
    pub fn store_member(&self, name: &str, addresses: &[IpAddr]) -> Result<Issued, Error> {
        let names = ["localhost".to_owned(), name.to_owned()];
        Ok(self.store.issue_server(&format!("member:{name}"), &[], &names, addresses)?)
    }

    /// A certificate for a client of the store: all rights over the data.
    pub fn store_client(&self, name: &str) -> Result<Issued, Error> {
        Ok(self.store.issue_client(name, &[])?)
    }

    /// A certificate for an API server.
    pub fn server(&self, name: &str, addresses: &[IpAddr], domain: &str) -> Result<Issued, Error> {
        let mut names: Vec<String> =
            ["localhost", "kubernetes", "kubernetes.default", "kubernetes.default.svc"]
                .map(str::to_owned)
                .to_vec();
        names.push(format!("kubernetes.default.svc.{domain}"));
        names.push(name.to_owned());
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

    /// A kubeconfig with all rights for people, one context per server, the first of them chosen.
    pub fn admin_kubeconfig(&self, servers: &[(String, String)]) -> Result<String, Error> {
        let admin = self.client("kubernetes-admin", &["system:masters"])?;
        Ok(kubeconfig(self.ca(), &admin, servers))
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
