//! API server configuration.

use std::{fmt, net::SocketAddr, path::PathBuf};

use serde::{Deserialize, Serialize};

use crate::{
    Error, audit,
    authn::{Identity, delegated},
    limits,
};

/// PEM data, inline or in a file. Files are reread when certificates are reloaded.
#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[non_exhaustive]
pub enum Pem {
    /// Inline PEM text.
    Inline(String),
    /// The path of a PEM file.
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
    /// Returns the PEM text. Fails if the file cannot be read.
    #[doc(hidden)]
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

/// An error reading a PEM file.
#[derive(Debug, thiserror::Error)]
#[error("reading {path}", path = path.display())]
pub struct PemError {
    path: PathBuf,
    #[source]
    source: std::io::Error,
}

/// A statically configured bearer token, such as one for joining nodes.
#[derive(Clone, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct StaticToken {
    /// The secret token value.
    pub token: String,
    /// The user that the token authenticates.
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
    /// Returns the token and the identity it authenticates.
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

/// API server options. Anonymous access is always limited to the health and version endpoints.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
#[non_exhaustive]
pub struct Options {
    /// The listen address. Defaults to `0.0.0.0:6443`.
    pub bind: SocketAddr,
    /// An additional listen address, shared with other servers on this machine and open only while this
    /// server is ready. Unset by default.
    pub bind_shared: Option<SocketAddr>,
    /// Server certificate, with intermediates.
    pub certificate: Pem,
    /// The private key of the server certificate.
    pub key: Pem,
    /// The CAs that verify client certificates and the certificates of node agents.
    pub client_ca: Pem,
    /// Private keys for service account tokens. The first key signs new tokens, and all keys are used for
    /// verification. If empty, service account tokens are disabled.
    pub service_account_keys: Vec<Pem>,
    /// The issuer of service account tokens. Defaults to `https://kubernetes.default.svc.cluster.local`.
    pub service_account_issuer: String,
    /// Additional issuer names accepted in service account tokens. Empty by default.
    pub accepted_service_account_issuers: Vec<String>,
    /// The API server's token audiences. Defaults to all issuers.
    pub api_audiences: Vec<String>,
    /// The client certificate for connecting to node agents. Required for logs, exec, attach and
    /// port-forward.
    pub node_client: Option<ClientCertificate>,
    /// Static bearer tokens.
    pub tokens: Vec<StaticToken>,
    /// An `AuthenticationConfiguration` file for external JWT issuers, like upstream's
    /// `--authentication-config`. Reloaded when it changes.
    pub authentication_config: Option<PathBuf>,
    /// The proxy for fetching the keys of external JWT issuers. None by default.
    pub http_proxy: crate::HttpProxy,
    /// A file of additional static tokens, like kube-apiserver's `--token-auth-file`. Read once, at startup.
    pub token_auth_file: Option<PathBuf>,
    /// Token webhook and front proxy authentication.
    pub delegated_authentication: delegated::Options,
    /// An `AuthorizationConfiguration` file, like upstream's `--authorization-config`. Reloaded when it
    /// changes. If unset, the Node and RBAC authorizers are used.
    pub authorization_config: Option<PathBuf>,
    /// The audit policy and backends.
    pub audit: audit::Options,
    /// Maximum open connections that have not authenticated yet.
    pub unauthenticated_connections_max: usize,
    /// Total number of priority and fairness seats, shared by all priority levels. Defaults to 600.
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
            unauthenticated_connections_max: limits::UNAUTHENTICATED_CONNECTIONS_MAX,
            concurrency_limit: limits::CONCURRENCY_LIMIT,
        }
    }
}

impl Options {
    /// Validates the options without reading any files.
    pub fn validate(&self) -> Result<(), Error> {
        self.check().map_err(Error::Options)
    }

    /// Returns the API server's token audiences.
    pub(crate) fn audiences(&self) -> Vec<String> {
        if !self.api_audiences.is_empty() {
            return self.api_audiences.clone();
        }
        let (mut issuers, mut seen) = (self.service_account_issuers(), std::collections::BTreeSet::new());
        issuers.retain(|issuer| seen.insert(issuer.clone()));
        issuers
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
        if self.unauthenticated_connections_max == 0
            || self.unauthenticated_connections_max >= limits::CONNECTIONS_MAX
        {
            return Err(format!(
                "unauthenticatedConnectionsMax must be at least 1 and below {}",
                limits::CONNECTIONS_MAX
            ));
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
