//! Client configuration from a kubeconfig or from the pod's service account.

use std::path::{Path, PathBuf};

use api::kubeconfig;

use super::{ClientTls, ConnectError, Token};

/// Where the kubelet mounts the credentials of a pod's service account.
const SERVICE_ACCOUNT: &str = "/var/run/secrets/kubernetes.io/serviceaccount";

/// API server addresses and client credentials.
///
/// ```no_run
/// use kontiki_client::grpc::{Config, Remote};
///
/// let mut config = Config::from_kubeconfig("admin.conf", None)?;
/// config.servers.push("https://10.0.0.2:6443".into());
/// let remote = Remote::from_config(&config)?;
/// # Ok::<(), kontiki_client::grpc::ConnectError>(())
/// ```
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Config {
    /// `https://host:port` of each API server.
    pub servers: Vec<String>,
    /// The cluster CA, and the client certificate if there is one.
    pub tls: ClientTls,
    /// The bearer token. As with kubectl, a client certificate takes precedence.
    pub token: Option<Token>,
    /// The user to impersonate.
    pub impersonate_user: Option<String>,
    /// The groups to impersonate.
    pub impersonate_groups: Vec<String>,
    /// The namespace of the kubeconfig context or the pod, or `default`. Provided for the caller's use.
    pub namespace: String,
}

impl Config {
    /// Creates a configuration without credentials. `ca` is the PEM-encoded cluster CA.
    pub fn new(servers: Vec<String>, ca: Vec<u8>) -> Self {
        Self {
            servers,
            tls: ClientTls { ca, cert: Vec::new(), key: Vec::new() },
            token: None,
            impersonate_user: None,
            impersonate_groups: Vec::new(),
            namespace: "default".into(),
        }
    }

    /// Loads the configuration from `$KUBECONFIG` if it is set. Otherwise uses the service account when
    /// running in a pod, and falls back to `~/.kube/config`.
    ///
    /// If `$KUBECONFIG` lists several files, only the first existing one is read. They are not merged.
    pub fn infer() -> Result<Self, ConnectError> {
        if let Some(paths) = std::env::var_os("KUBECONFIG").filter(|paths| !paths.is_empty()) {
            let path = std::env::split_paths(&paths).find(|path| path.exists());
            return Self::read(&path.unwrap_or_else(|| PathBuf::from(&paths)), None);
        }
        if std::env::var_os("KUBERNETES_SERVICE_HOST").is_some() {
            return Self::in_cluster();
        }
        let home = std::env::var_os("HOME").ok_or(ConnectError::Environment("KUBECONFIG"))?;
        Self::read(&Path::new(&home).join(".kube/config"), None)
    }

    /// Loads the in-cluster configuration. The pod's service account token is reloaded when it rotates.
    pub fn in_cluster() -> Result<Self, ConnectError> {
        let variable = |name: &'static str| std::env::var(name).map_err(|_| ConnectError::Environment(name));
        let (host, port) = (variable("KUBERNETES_SERVICE_HOST")?, variable("KUBERNETES_SERVICE_PORT")?);
        let host = if host.contains(':') { format!("[{host}]") } else { host };
        let dir = Path::new(SERVICE_ACCOUNT);
        let mut config = Self::new(vec![format!("https://{host}:{port}")], text(&dir.join("ca.crt"))?.into());
        config.namespace = text(&dir.join("namespace"))?.trim().to_owned();
        config.token = Some(Token::file(dir.join("token")));
        Ok(config)
    }

    /// Loads the named context from a kubeconfig file, or the current context if `context` is `None`.
    ///
    /// Credential plugins (`exec`), proxies, `tls-server-name` and `insecure-skip-tls-verify` are refused.
    pub fn from_kubeconfig(path: impl AsRef<Path>, context: Option<&str>) -> Result<Self, ConnectError> {
        Self::read(path.as_ref(), context)
    }

    fn read(path: &Path, context: Option<&str>) -> Result<Self, ConnectError> {
        let dir = path.parent().unwrap_or(Path::new("."));
        let context =
            kubeconfig::Context::parse(&text(path)?, context, &|file| std::fs::read(dir.join(file)))
                .map_err(|source| ConnectError::Kubeconfig { path: path.to_owned(), source })?;
        let unsupported = context
            .unsupported
            .or(context.insecure_skip_tls_verify.then_some("insecure-skip-tls-verify"))
            .or(context.tls_server_name.is_some().then_some("tls-server-name"));
        if let Some(field) = unsupported {
            return Err(ConnectError::Unsupported(field));
        }
        let ca = context
            .certificate_authority
            .ok_or(ConnectError::Unsupported("a cluster without certificate-authority"))?;
        let mut config = Self::new(vec![context.server], ca);
        config.tls.cert = context.client_certificate.unwrap_or_default();
        config.tls.key = context.client_key.unwrap_or_default();
        let file = context.token_file.map(|file| Token::file(dir.join(file)));
        config.token = file.or(context.token.as_deref().map(Token::fixed));
        config.impersonate_user = context.impersonate_user;
        config.impersonate_groups = context.impersonate_groups;
        if let Some(namespace) = context.namespace {
            config.namespace = namespace;
        }
        Ok(config)
    }
}

fn text(path: &Path) -> Result<String, ConnectError> {
    std::fs::read_to_string(path).map_err(|source| ConnectError::File { path: path.to_owned(), source })
}
