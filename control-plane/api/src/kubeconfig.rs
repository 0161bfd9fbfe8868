//! Kubeconfig parsing. The caller performs the file I/O.
//!
//! ```
//! use kontiki_api::kubeconfig::Context;
//!
//! let text = "
//! current-context: a
//! contexts: [{name: a, context: {cluster: b}}]
//! clusters: [{name: b, cluster: {server: 'https://b.example'}}]";
//! let context = Context::parse(text, None, &|file| std::fs::read(file))?;
//! assert_eq!(context.server, "https://b.example");
//! # Ok::<(), kontiki_api::kubeconfig::Error>(())
//! ```

use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde::{Deserialize, de::IgnoredAny};

/// A kubeconfig context with its cluster and user. Certificates and keys are PEM-encoded.
#[derive(Clone, Default)]
#[non_exhaustive]
pub struct Context {
    /// The URL of the server.
    pub server: String,
    /// The CA used to verify the server's certificate.
    pub certificate_authority: Option<Vec<u8>>,
    /// The name to verify in the server's certificate, if it is not the host of the URL.
    pub tls_server_name: Option<String>,
    /// Whether to skip verification of the server's certificate.
    pub insecure_skip_tls_verify: bool,
    /// The client certificate chain.
    pub client_certificate: Option<Vec<u8>>,
    /// The private key of the client certificate.
    pub client_key: Option<Vec<u8>>,
    /// A bearer token.
    pub token: Option<String>,
    /// A file with a bearer token, relative to the kubeconfig. It may be rotated, so it is not read here.
    pub token_file: Option<String>,
    /// The user to impersonate.
    pub impersonate_user: Option<String>,
    /// The groups to impersonate.
    pub impersonate_groups: Vec<String>,
    /// The default namespace.
    pub namespace: Option<String>,
    /// An unsupported field that is set, such as `exec`. Ignoring it would change the client's identity or
    /// network path.
    pub unsupported: Option<&'static str>,
}

impl std::fmt::Debug for Context {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Context").field("server", &self.server).finish_non_exhaustive()
    }
}

/// An error loading a kubeconfig.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// Invalid syntax. The parser's message is omitted because it quotes the line, which may contain a token.
    #[error("not a valid kubeconfig")]
    Syntax,
    /// The named context does not exist.
    #[error("context {0:?} not found")]
    NoContext(String),
    /// The context's cluster is not defined.
    #[error("the context's cluster is not defined")]
    NoCluster,
    /// A field that ends in `-data` is malformed.
    #[error("a certificate is not valid base64")]
    Base64,
    /// A referenced file cannot be read.
    #[error("read {0}")]
    File(String, #[source] std::io::Error),
}

/// Reads a file referenced by a kubeconfig.
pub type ReadFile<'a> = &'a dyn Fn(&str) -> std::io::Result<Vec<u8>>;

impl Context {
    /// Parses a kubeconfig and returns the context called `name`, or the current context if `name` is `None`.
    pub fn parse(text: &str, name: Option<&str>, read: ReadFile<'_>) -> Result<Self, Error> {
        let file: File = crate::yaml::from_str(text).map_err(|_| Error::Syntax)?;
        let name = name.unwrap_or(&file.current_context);
        let context = named(file.contexts, name).ok_or_else(|| Error::NoContext(name.to_owned()))?.context;
        let cluster = named(file.clusters, &context.cluster).ok_or(Error::NoCluster)?.cluster;
        let user = named(file.users, &context.user).unwrap_or_default().user;
        let pem = |data: Option<String>, file: Option<String>| match (data, file) {
            (Some(data), _) => STANDARD.decode(data).map(Some).map_err(|_| Error::Base64),
            (None, Some(file)) => read(&file).map(Some).map_err(|why| Error::File(file, why)),
            (None, None) => Ok(None),
        };
        let unsupported = [
            ("proxy-url", cluster.proxy_url.is_some()),
            ("exec", user.exec.is_some()),
            ("auth-provider", user.auth_provider.is_some()),
            ("username", user.username.is_some()),
            ("as-uid", user.as_uid.is_some()),
            ("as-user-extra", user.as_user_extra.is_some()),
        ];
        Ok(Self {
            server: cluster.server,
            certificate_authority: pem(cluster.certificate_authority_data, cluster.certificate_authority)?,
            tls_server_name: cluster.tls_server_name,
            insecure_skip_tls_verify: cluster.insecure_skip_tls_verify,
            client_certificate: pem(user.client_certificate_data, user.client_certificate)?,
            client_key: pem(user.client_key_data, user.client_key)?,
            token: user.token,
            token_file: user.token_file,
            impersonate_user: user.as_user,
            impersonate_groups: user.as_groups,
            namespace: context.namespace,
            unsupported: unsupported.into_iter().find_map(|(field, is_set)| is_set.then_some(field)),
        })
    }
}

fn named(list: Vec<NamedEntry>, name: &str) -> Option<NamedEntry> {
    list.into_iter().find(|one| one.name == name)
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
struct File {
    clusters: Vec<NamedEntry>,
    users: Vec<NamedEntry>,
    contexts: Vec<NamedEntry>,
    current_context: String,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct NamedEntry {
    name: String,
    cluster: Cluster,
    user: User,
    context: References,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
struct Cluster {
    server: String,
    certificate_authority: Option<String>,
    certificate_authority_data: Option<String>,
    tls_server_name: Option<String>,
    insecure_skip_tls_verify: bool,
    proxy_url: Option<IgnoredAny>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
struct User {
    client_certificate: Option<String>,
    client_certificate_data: Option<String>,
    client_key: Option<String>,
    client_key_data: Option<String>,
    token: Option<String>,
    #[serde(rename = "tokenFile")]
    token_file: Option<String>,
    #[serde(rename = "as")]
    as_user: Option<String>,
    as_groups: Vec<String>,
    as_uid: Option<IgnoredAny>,
    as_user_extra: Option<IgnoredAny>,
    username: Option<IgnoredAny>,
    exec: Option<IgnoredAny>,
    auth_provider: Option<IgnoredAny>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct References {
    cluster: String,
    user: String,
    namespace: Option<String>,
}
