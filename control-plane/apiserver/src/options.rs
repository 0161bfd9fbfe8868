//! What can be set about the API server.

use std::{fmt, net::SocketAddr, path::PathBuf};

use serde::{Deserialize, Serialize};

use crate::{
    Error, audit,
    authn::{Identity, delegated},
    limits,
};

/// PEM text, given as such or by path. Paths are read again when certificates are reloaded.
#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Pem {
    /// The text.
    Inline(String),
    /// A file.
    Path(PathBuf),
}

impl fmt::Debug for Pem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Inline(_) => f.write_str("Inline(..)"),
            Self::Path(path) => f.debug_tuple("Path").field(path).finish(),
        }
    }
}

impl Pem {
    /// The text.
    pub fn read(&self) -> Result<String, PemError> {
        match self {
            Self::Inline(text) => Ok(text.clone()),
            Self::Path(path) => {
                std::fs::read_to_string(path).map_err(|source| PemError { path: path.clone(), source })
            }
        }
    }
}

impl Default for Pem {
    fn default() -> Self {
        Self::Inline(String::new())
    }
}

/// A PEM file that cannot be read.
#[derive(Debug, thiserror::Error)]
#[error("reading {path}", path = path.display())]
pub struct PemError {
    path: PathBuf,
    #[source]
    source: std::io::Error,
}

/// A bearer token that is known from the start, such as one for joining nodes.
#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct StaticToken {
    /// The secret.
    pub token: String,
    /// Its user.
    pub user: String,
    /// The user's groups; `system:authenticated` is added.
    #[serde(default)]
    pub groups: Vec<String>,
}

impl fmt::Debug for StaticToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StaticToken")
            .field("user", &self.user)
            .field("groups", &self.groups)
            .finish_non_exhaustive()
    }
}

impl StaticToken {
    /// The token with the identity it stands for.
    pub(crate) fn identity(&self) -> (String, Identity) {
        let groups: Vec<&str> = self.groups.iter().map(String::as_str).collect();
        (self.token.clone(), Identity::new(&self.user, &groups))
    }
}

/// A client certificate with its key.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct ClientCertificate {
    /// Certificate, with intermediates.
    pub certificate: Pem,
    /// Private key.
    pub key: Pem,
}

/// Options of the API server. Anonymous requests reach health and version only; that cannot be set.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
#[non_exhaustive]
pub struct Options {
    /// Where to listen; default all addresses, port 6443.
    pub bind: SocketAddr,
    /// Where to listen too, together with other servers of this machine and only while ready; default nowhere.
    pub bind_shared: Option<SocketAddr>,
    /// Server certificate, with intermediates.
    pub certificate: Pem,
    /// Its private key.
    pub key: Pem,
    /// CAs whose client certificates are trusted; also those of the node agents' certificates.
    pub client_ca: Pem,
    /// Private keys of service account tokens; the first signs, all verify. Without any there are no tokens.
    pub service_account_keys: Vec<Pem>,
    /// Name of the issuer of service account tokens; default `https://kubernetes.default.svc.cluster.local`.
    pub service_account_issuer: String,
    /// Other names of that issuer, which are accepted in tokens as issuer and as audience; default none.
    pub accepted_service_account_issuers: Vec<String>,
    /// Audiences that tokens for the API itself name; default the issuer.
    pub api_audiences: Vec<String>,
    /// The client certificate for node agents. Without it logs, exec, attach and port-forward are unavailable.
    pub node_client: Option<ClientCertificate>,
    /// Bearer tokens known from the start.
    pub tokens: Vec<StaticToken>,
    /// Whose tokens are taken besides our own: a file with an `AuthenticationConfiguration`, as upstream's
    /// `--authentication-config`. It is read again when it changes.
    pub authentication_config: Option<PathBuf>,
    /// The proxy through which the keys of its issuers are fetched; default none.
    pub http_proxy: crate::HttpProxy,
    /// A file with more of them, as kube-apiserver's `--token-auth-file`; it is read once.
    pub token_auth_file: Option<PathBuf>,
    /// Others that say who somebody is: a token webhook, and proxies.
    pub delegated_authentication: delegated::Options,
    /// Who is asked what somebody may do: a file with an `AuthorizationConfiguration`, as upstream's `--authorization-config`. It is read again
    /// when it changes. Without it, the rules for nodes and RBAC.
    pub authorization_config: Option<PathBuf>,
    /// Who did what: where it is recorded, and how much.
    pub audit: audit::Options,
    /// Connections open at once of clients that have not said who they are.
    pub strangers_max: usize,
    /// Seats that the priority levels share; default 600.
    pub concurrency_limit: usize,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            bind: SocketAddr::from(([0, 0, 0, 0], 6443)),
            bind_shared: None,
            certificate: Pem::default(),
            key: Pem::default(),
            client_ca: Pem::default(),
            service_account_keys: Vec::new(),
            service_account_issuer: "https://kubernetes.default.svc.cluster.local".into(),
            accepted_service_account_issuers: Vec::new(),
            api_audiences: Vec::new(),
            node_client: None,
            tokens: Vec::new(),
            authentication_config: None,
            http_proxy: crate::HttpProxy::default(),
            token_auth_file: None,
            delegated_authentication: delegated::Options::default(),
            authorization_config: None,
            audit: audit::Options::default(),
            strangers_max: limits::STRANGERS_MAX,
            concurrency_limit: limits::CONCURRENCY_LIMIT,
        }
    }
}

impl Options {
    /// Checks what can be checked without reading files.
    pub fn validate(&self) -> Result<(), Error> {
        self.check().map_err(Error::Options)
    }

    /// Returns every issuer that is accepted in service account tokens.
    pub(crate) fn service_account_issuers(&self) -> Vec<String> {
        std::iter::once(&self.service_account_issuer)
            .chain(&self.accepted_service_account_issuers)
            .cloned()
            .collect()
    }

    fn check(&self) -> Result<(), String> {
        if !(1..=limits::CONCURRENCY_LIMIT_MAX).contains(&self.concurrency_limit) {
            return Err(format!("concurrencyLimit must be from 1 to {}", limits::CONCURRENCY_LIMIT_MAX));
        }
        if self.strangers_max == 0 || self.strangers_max >= limits::CONNECTIONS_MAX {
            return Err(format!("strangersMax must be at least 1 and below {}", limits::CONNECTIONS_MAX));
        }
        if !self.service_account_issuer.starts_with("https://") {
            return Err("serviceAccountIssuer must be an https URL".into());
        }
        if self.tokens.iter().any(|t| t.token.len() < 16 || t.user.is_empty()) {
            return Err("tokens: each needs a user and at least 16 characters".into());
        }
        Ok(())
    }
}
