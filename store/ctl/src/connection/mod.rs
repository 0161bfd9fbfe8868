//! Connects to a member with etcdctl's flags: endpoints, TLS, user and password, timeouts.

mod dns_discovery;
pub mod password_prompt;

use std::path::PathBuf;
use std::time::Duration;

use prost::Message;
use proto::etcd::etcdserverpb::kv_client::KvClient;
use proto::etcd::etcdserverpb::lease_client::LeaseClient;
use proto::etcd::etcdserverpb::watch_client::WatchClient;
use proto::etcd::etcdserverpb::{AuthenticateRequest, auth_client::AuthClient};
use store::limits::RANGE_BYTES_MAX;
use store_client::Denial;
use store_client::remote::{Tls, tls};
use tonic::metadata::{Ascii, MetadataValue};
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Status};

use crate::Error;

/// Connection and authentication flags.
#[derive(Clone, Debug, clap::Args)]
pub struct ConnectionFlags {
    /// Client URLs of the members, separated by commas; may be repeated.
    #[arg(long, env = "ETCDCTL_ENDPOINTS", default_value = "http://127.0.0.1:2379")]
    pub endpoints: Vec<String>,
    /// Domain whose SRV records list the members; replaces --endpoints.
    #[arg(long, value_name = "DOMAIN", env = "ETCDCTL_DISCOVERY_SRV", hide_short_help = true)]
    pub discovery_srv: Option<String>,
    /// Service name for --discovery-srv: the suffix after `etcd-client-` in the SRV records.
    #[arg(
        long,
        value_name = "NAME",
        env = "ETCDCTL_DISCOVERY_SRV_NAME",
        requires = "discovery_srv",
        hide_short_help = true
    )]
    pub discovery_srv_name: Option<String>,
    /// Accept plaintext endpoints from --discovery-srv.
    #[arg(
        long,
        env = "ETCDCTL_INSECURE_DISCOVERY",
        num_args = 0..=1,
        require_equals = true,
        default_value = "true",
        default_missing_value = "true",
        action = clap::ArgAction::Set,
        hide_short_help = true
    )]
    pub insecure_discovery: bool,
    /// TLS server name to verify, if it is not the host of the endpoint.
    #[arg(skip)]
    pub tls_server_name: Option<String>,
    /// CA certificate that verifies the members (PEM file). [default: the system's trust store]
    #[arg(long, env = "ETCDCTL_CACERT")]
    pub cacert: Option<PathBuf>,
    /// Client certificate (PEM file).
    #[arg(long, env = "ETCDCTL_CERT", requires = "key_file")]
    pub cert: Option<PathBuf>,
    /// Private key for --cert (PEM file).
    #[arg(long = "key", id = "key_file", env = "ETCDCTL_KEY")]
    pub key_file: Option<PathBuf>,
    /// Disable TLS for endpoints without http:// or https://. [default: true unless --cacert, --cert or
    /// --insecure-skip-tls-verify is set]
    #[arg(
        long,
        env = "ETCDCTL_INSECURE_TRANSPORT",
        num_args = 0..=1,
        require_equals = true,
        default_missing_value = "true",
        hide_short_help = true
    )]
    pub insecure_transport: Option<bool>,
    /// Do not verify the server certificate. This is insecure: use it only for debugging.
    #[arg(long, env = "ETCDCTL_INSECURE_SKIP_TLS_VERIFY", hide_short_help = true)]
    pub insecure_skip_tls_verify: bool,
    /// User, as NAME or NAME:PASSWORD; prompts for the password if none is given.
    #[arg(long = "user", id = "login", env = "ETCDCTL_USER", hide_env_values = true)]
    pub login: Option<String>,
    /// Password of --user; with this flag, a colon in --user is part of the name.
    #[arg(
        long = "password",
        id = "login_password",
        env = "ETCDCTL_PASSWORD",
        requires = "login",
        hide_env_values = true
    )]
    pub login_password: Option<String>,
    /// Timeout for connecting.
    #[arg(
        long,
        env = "ETCDCTL_DIAL_TIMEOUT",
        default_value = "2s",
        value_parser = go_duration::parse_with_days,
        hide_short_help = true
    )]
    pub dial_timeout: Duration,
    /// Timeout for short-running commands.
    #[arg(
        long,
        env = "ETCDCTL_COMMAND_TIMEOUT",
        default_value = "5s",
        value_parser = go_duration::parse_with_days,
        hide_short_help = true
    )]
    pub command_timeout: Duration,
    /// Idle time after which a keepalive ping is sent.
    #[arg(
        long,
        env = "ETCDCTL_KEEPALIVE_TIME",
        default_value = "2s",
        value_parser = go_duration::parse_with_days,
        hide_short_help = true
    )]
    pub keepalive_time: Duration,
    /// Timeout for the response to a keepalive ping.
    #[arg(
        long,
        env = "ETCDCTL_KEEPALIVE_TIMEOUT",
        default_value = "6s",
        value_parser = go_duration::parse_with_days,
        hide_short_help = true
    )]
    pub keepalive_timeout: Duration,
    /// Maximum request size in bytes; 0 for no client-side limit.
    #[arg(long, env = "ETCDCTL_MAX_REQUEST_BYTES", default_value_t = 0, hide_short_help = true)]
    pub max_request_bytes: usize,
    /// Maximum response size in bytes; 0 relies on the server's limit.
    #[arg(long, env = "ETCDCTL_MAX_RECV_BYTES", default_value_t = 0, hide_short_help = true)]
    pub max_recv_bytes: usize,
}

/// A channel that attaches the user's auth token, if any, to each request.
pub type AuthenticatedChannel = InterceptedService<Channel, TokenInterceptor>;

/// Adds the auth token to each request.
#[derive(Clone, Debug, Default)]
pub struct TokenInterceptor(Option<MetadataValue<Ascii>>);

impl Interceptor for TokenInterceptor {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some(token) = &self.0 {
            request.metadata_mut().insert("token", token.clone());
        }
        Ok(request)
    }
}

impl ConnectionFlags {
    /// Connects to the first reachable member and logs in if a user is set. Each response must start within
    /// `--command-timeout`.
    pub async fn connect(&self) -> Result<AuthenticatedChannel, Error> {
        self.connect_within(Some(self.command_timeout)).await
    }

    /// Connects without the command timeout, for long-running calls such as acquiring a lock.
    pub async fn connect_without_timeout(&self) -> Result<AuthenticatedChannel, Error> {
        self.connect_within(None).await
    }

    /// Connects a KV client that accepts responses up to `--max-recv-bytes`.
    pub async fn kv_client(&self) -> Result<KvClient<AuthenticatedChannel>, Error> {
        Ok(KvClient::new(self.connect().await?).max_decoding_message_size(self.response_bytes_max()))
    }

    /// Connects a Watch client that accepts responses up to `--max-recv-bytes`.
    pub async fn watch_client(&self) -> Result<WatchClient<AuthenticatedChannel>, Error> {
        Ok(WatchClient::new(self.connect().await?).max_decoding_message_size(self.response_bytes_max()))
    }

    /// Connects a Lease client that accepts responses up to `--max-recv-bytes`.
    pub async fn lease_client(&self) -> Result<LeaseClient<AuthenticatedChannel>, Error> {
        Ok(LeaseClient::new(self.connect().await?).max_decoding_message_size(self.response_bytes_max()))
    }

    /// The maximum response size in bytes.
    pub fn response_bytes_max(&self) -> usize {
        if self.max_recv_bytes == 0 { 2 * RANGE_BYTES_MAX } else { self.max_recv_bytes }
    }

    /// Returns the request, or an error if it exceeds `--max-request-bytes`. A transport-level limit would
    /// close the stream without explanation.
    pub fn within_size_limit<M: Message>(&self, request: M) -> Result<M, Error> {
        let (bytes, max) = (request.encoded_len(), self.max_request_bytes);
        if max != 0 && bytes > max {
            let words = format!("trying to send message larger than max ({bytes} vs. {max})");
            return Err(Status::resource_exhausted(words).into());
        }
        Ok(request)
    }

    /// Returns one copy of these flags per endpoint.
    pub async fn per_endpoint(&self) -> Result<Vec<Self>, Error> {
        Ok(self.endpoint_list().await?.into_iter().map(|endpoint| self.with_endpoint(endpoint)).collect())
    }

    /// Returns a copy of these flags that targets only `endpoint`.
    pub fn with_endpoint(&self, endpoint: String) -> Self {
        Self {
            endpoints: vec![endpoint],
            discovery_srv: None,
            tls_server_name: self.tls_server_name(),
            ..self.clone()
        }
    }

    /// Returns a copy with DNS discovery and the password prompt completed, so that reconnecting does not
    /// repeat them.
    pub async fn resolved(&self) -> Result<Self, Error> {
        let mut resolved =
            Self { endpoints: self.endpoint_list().await?, ..self.with_endpoint(String::new()) };
        if let Some((name, password)) = self.name_and_password()? {
            (resolved.login, resolved.login_password) = (Some(name), Some(password));
        }
        Ok(resolved)
    }

    /// Returns a channel for use after a long wait. Logs in again if a user is set, because tokens expire,
    /// and otherwise reuses `channel`.
    pub async fn renewed_channel(
        &self,
        channel: &AuthenticatedChannel,
    ) -> Result<AuthenticatedChannel, Error> {
        if self.login.is_some() { self.connect().await } else { Ok(channel.clone()) }
    }

    /// Rotates the endpoint list. Otherwise a hung member, which still accepts connections, would be retried
    /// forever.
    pub fn try_next_endpoint(&mut self) {
        let one = self.endpoints.len().min(1);
        self.endpoints.rotate_left(one);
    }

    /// The TLS server name to verify instead of the endpoint's host. With `--discovery-srv` and
    /// `--insecure-discovery=false` it is the discovery domain, because a host named in a forged DNS response
    /// has no certificate for that domain.
    fn tls_server_name(&self) -> Option<String> {
        let domain = self.discovery_srv.as_ref().filter(|_| !self.insecure_discovery);
        self.tls_server_name.as_ref().or(domain).cloned()
    }

    async fn connect_within(&self, timeout: Option<Duration>) -> Result<AuthenticatedChannel, Error> {
        let channel = self.channel(timeout).await?;
        let token = match self.name_and_password()? {
            Some((name, password)) => log_in(channel.clone(), name, password).await?,
            None => None,
        };
        Ok(InterceptedService::new(channel, TokenInterceptor(token)))
    }

    /// The endpoints in the order in which they are tried.
    async fn endpoint_list(&self) -> Result<Vec<String>, Error> {
        if let Some(domain) = &self.discovery_srv {
            let resolver = dns_discovery::resolver(self.dial_timeout)?;
            let found = dns_discovery::find(&resolver, domain, self.discovery_srv_name.as_deref()).await?;
            return dns_discovery::allowed(found, domain, self.insecure_discovery);
        }
        let names = self
            .endpoints
            .iter()
            .flat_map(|some| some.split(','))
            .map(str::trim)
            .filter(|endpoint| !endpoint.is_empty());
        Ok(names.map(ToOwned::to_owned).collect())
    }

    fn name_and_password(&self) -> Result<Option<(String, String)>, Error> {
        let Some(user) = &self.login else { return Ok(None) };
        Ok(Some(match (&self.login_password, user.split_once(':')) {
            (Some(password), _) => (user.clone(), password.clone()),
            (None, Some((name, password))) => (name.to_owned(), password.to_owned()),
            (None, None) => (user.clone(), password_prompt::read_password("Password: ")?),
        }))
    }

    /// Connects to the first reachable member, without logging in.
    pub async fn channel(&self, timeout: Option<Duration>) -> Result<Channel, Error> {
        let mut failed = None;
        for name in self.endpoint_list().await? {
            let (mut endpoint, tls) = self.endpoint(&name)?;
            if let Some(timeout) = timeout {
                endpoint = endpoint.timeout(timeout);
            }
            let connected = match tls {
                None => endpoint.connect().await,
                Some(tls) => {
                    let tls = tls::Current::new(tls);
                    let connector = tls::connector(tls, self.tls_server_name(), self.dial_timeout);
                    endpoint.connect_with_connector(connector).await
                }
            };
            match connected {
                Ok(channel) => return Ok(channel),
                Err(source) => failed = Some(Error::Connect { endpoint: name, source }),
            }
        }
        Err(failed.unwrap_or_else(|| Error::Usage("--endpoints must not be empty".to_owned())))
    }

    /// Builds a tonic [`Endpoint`]. For an `https` URL, also returns the TLS configuration.
    fn endpoint(&self, endpoint: &str) -> Result<(Endpoint, Option<rustls::ClientConfig>), Error> {
        let tls = self.cacert.is_some() || self.cert.is_some() || self.insecure_skip_tls_verify;
        let plain = self.insecure_transport.unwrap_or(!tls);
        let url = match (endpoint.contains("://"), plain) {
            (true, _) => endpoint.to_owned(),
            (false, true) => format!("http://{endpoint}"),
            (false, false) => format!("https://{endpoint}"),
        };
        let refused = |source| Error::Connect { endpoint: url.clone(), source };
        let built =
            if tls::is_https(&url) { tls::endpoint(&url) } else { Endpoint::from_shared(url.clone()) };
        let built = built
            .map_err(refused)?
            .connect_timeout(self.dial_timeout)
            .http2_keep_alive_interval(self.keepalive_time)
            .keep_alive_timeout(self.keepalive_timeout);
        if !tls::is_https(&url) {
            return Ok((built, None));
        }
        // Tolerate invalid UTF-8, because a PEM file may have comments in any encoding between its
        // certificates.
        let text =
            |path: &PathBuf| Ok::<_, Error>(String::from_utf8_lossy(&std::fs::read(path)?).into_owned());
        let own = match (&self.cert, &self.key_file) {
            (Some(cert), Some(key)) => Some((text(cert)?, text(key)?)),
            _ => None,
        };
        let config = match &self.cacert {
            Some(ca) if !self.insecure_skip_tls_verify => {
                let config = tls::config(&Tls { ca_pem: text(ca)?, identity_pem: own, server_name: None });
                config.map_err(|error| error.to_string())
            }
            _ => {
                let own = own.map(|(cert, key)| tls::identity(cert.as_bytes(), key.as_bytes())).transpose();
                let build =
                    if self.insecure_skip_tls_verify { tls::insecure_config } else { tls::system_config };
                own.and_then(build).map_err(|error| error.to_string())
            }
        };
        Ok((built, Some(config.map_err(Error::Failed)?)))
    }
}

/// Logs in and returns the token, or `None` if authentication is disabled.
async fn log_in(
    channel: Channel,
    name: String,
    password: String,
) -> Result<Option<MetadataValue<Ascii>>, Error> {
    let response = AuthClient::new(channel).authenticate(AuthenticateRequest { name, password }).await;
    match response {
        Ok(response) => {
            let token = MetadataValue::try_from(response.into_inner().token);
            Ok(Some(token.map_err(|_| {
                Error::Failed("the member returned a token that is not a valid header value".to_owned())
            })?))
        }
        Err(status) if Denial::of_status(status.message()) == Some(Denial::NotEnabled) => Ok(None),
        Err(status) => Err(status.into()),
    }
}

#[cfg(test)]
mod tests {
    use clap::{Args, Command, FromArgMatches};

    use super::*;

    fn parsed(words: &[&str]) -> ConnectionFlags {
        let command = ConnectionFlags::augment_args(Command::new("kontiki").no_binary_name(true));
        ConnectionFlags::from_arg_matches(&command.get_matches_from(words)).unwrap()
    }

    #[test]
    fn members_found_by_an_untrusted_dns_must_have_a_certificate_for_the_domain() {
        let trusting = parsed(&["--discovery-srv", "example.com"]);
        let careful = parsed(&["--discovery-srv", "example.com", "--insecure-discovery=false"]);
        for (connection, expected) in [(trusting, None), (careful, Some("example.com"))] {
            let alone = connection.with_endpoint("https://a.example.com:2379".to_owned());
            assert_eq!(connection.tls_server_name().as_deref(), expected);
            assert_eq!(alone.tls_server_name().as_deref(), expected);
            assert_eq!(alone.discovery_srv, None, "the DNS is not asked again");
        }
        let named = parsed(&["--endpoints", "https://example.com", "--insecure-discovery=false"]);
        assert_eq!(named.tls_server_name(), None);
    }
}
