//! Implements [`Kv`] over the etcd v3 gRPC API.
//!
//! Requests are sent to the endpoints round-robin. Reads, and writes that were definitely not received, are
//! retried on the next endpoint. Other failures are returned, because only the caller knows whether a write
//! is idempotent.
//!
//! A disconnected watch transparently resumes on another endpoint after the last delivered revision. A
//! request rejected for an expired token had no effect and is retried with a new token.

mod convert;
mod endpoints;
mod login;
pub mod tls;
mod watch;

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use proto::etcd::etcdserverpb as pb;
use serde::{Deserialize, Serialize};
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Status};

use self::endpoints::Endpoints;
pub use self::login::Login;
use self::login::{AuthChannel, TokenCache};
use self::tls::Current;
use crate::limits::{REMOTE_LOGINS_MAX, REMOTE_RESPONSE_BYTES_MAX};
use crate::{
    Denial, Error, KeyRange, Kv, Lease, LeaseId, Range, RangeResult, Revision, Txn, TxnResult, Watch,
    WatchStream, validate,
};

/// The error metadata key for the oldest readable revision.
pub const OLDEST_REVISION: &str = "kontiki-oldest-revision";
/// The error metadata key for the latest revision.
pub const NEWEST_REVISION: &str = "kontiki-newest-revision";

/// A client's PEM-encoded TLS credentials.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tls {
    /// The CA certificates that sign the server certificates.
    pub ca_pem: String,
    /// The client certificate chain and key, if the servers require them.
    pub identity_pem: Option<(String, String)>,
    /// The name to verify in server certificates, if it differs from the endpoint's host.
    pub server_name: Option<String>,
}

impl std::fmt::Debug for Tls {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Tls").field("server_name", &self.server_name).finish_non_exhaustive()
    }
}

/// Options of a [`RemoteKv`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct Options {
    /// The members' client URLs: `http://host:port` or `https://host:port`.
    pub endpoints: Vec<String>,
    /// TLS credentials, required for `https` endpoints.
    pub tls: Option<Tls>,
    /// Credentials to use if authentication is enabled. Without them, the client is anonymous or identified
    /// by its certificate.
    pub login: Option<Login>,
    /// The connect timeout in milliseconds. Default: 2000.
    pub connect_timeout_ms: u64,
    /// The timeout per attempt in milliseconds. Default: 10,000, slightly more than a store may take to reach
    /// consensus.
    pub request_timeout_ms: u64,
    /// How long a disconnected watch tries to resume before failing, in milliseconds. Default: 30,000, enough
    /// for several elections.
    pub resume_timeout_ms: u64,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            endpoints: Vec::new(),
            tls: None,
            login: None,
            connect_timeout_ms: 2_000,
            request_timeout_ms: 10_000,
            resume_timeout_ms: 30_000,
        }
    }
}

impl Options {
    /// The default options for the members with these client URLs.
    pub fn new(endpoints: impl IntoIterator<Item = impl Into<String>>) -> Self {
        Self { endpoints: endpoints.into_iter().map(Into::into).collect(), ..Self::default() }
    }

    /// Applies `change` and returns the result, to set fields within an expression.
    #[must_use]
    pub fn configure(mut self, change: impl FnOnce(&mut Self)) -> Self {
        change(&mut self);
        self
    }
}

/// A [`Kv`] client for a remote store. Clones share the connections.
#[derive(Clone, Debug)]
pub struct RemoteKv {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    endpoints: Endpoints,
    token_cache: TokenCache,
    tls: Option<Current>,
    options: Options,
}

/// Whether a request has side effects, which decides whether it may be retried after an unknown outcome.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Effect {
    None,
    Write,
}

/// Why an attempt failed.
enum Failed {
    /// The login failed, so the request was not sent.
    Login(Status),
    /// The token was rejected. The request had no effect, and a retry uses a new token.
    TokenRejected,
    /// The server or the transport returned an error.
    Refused(Status),
    /// The attempt timed out.
    TimedOut,
}

impl RemoteKv {
    /// Creates a client that connects lazily. Fails if the endpoints or TLS credentials are invalid.
    pub fn new(options: Options) -> Result<Self, Error> {
        if options.endpoints.is_empty() {
            return Err(Error::Invalid("at least one endpoint is needed".to_owned()));
        }
        let tls = options.tls.as_ref().map(tls::config).transpose()?.map(Current::new);
        let channel = |url: &String| channel(url, &options, tls.as_ref());
        let endpoints = Endpoints::new(options.endpoints.iter().map(channel).collect::<Result<_, _>>()?);
        let token_cache = TokenCache::new(options.login.clone());
        Ok(Self { shared: Arc::new(Shared { endpoints, token_cache, tls, options }) })
    }

    /// Replaces the TLS credentials for new connections. Open connections and the server name are unaffected.
    pub fn renew_tls(&self, tls: &Tls) -> Result<(), Error> {
        let config = tls::config(tls)?;
        let current = self.shared.tls.as_ref();
        current.ok_or_else(|| Error::Invalid("this client does not use TLS".to_owned()))?.renew(config);
        Ok(())
    }

    /// Sends a request, retrying on other endpoints while that is safe.
    async fn call<T, F>(&self, effect: Effect, send: impl Fn(AuthChannel) -> F) -> Result<T, Error>
    where
        F: Future<Output = Result<T, Status>>,
    {
        let mut last = Error::Unavailable("no endpoint".to_owned());
        let mut logins = 0;
        // Try each endpoint twice, because a member that just lost its leader may know the new leader by the
        // second attempt.
        let mut attempts = self.shared.endpoints.count() * 2;
        while attempts > 0 {
            let failed = match self.attempt(&send).await {
                Ok(response) => return Ok(response),
                Err(failed) => failed,
            };
            let repeat = match failed {
                Failed::TokenRejected if logins < REMOTE_LOGINS_MAX => {
                    logins += 1;
                    continue;
                }
                Failed::TokenRejected => return Err(Denial::InvalidToken.into()),
                Failed::Login(ref status) => {
                    convert::was_not_received(status) || convert::was_cut_off(status)
                }
                Failed::Refused(ref status) => {
                    convert::was_not_received(status)
                        || (effect == Effect::None && convert::was_cut_off(status))
                }
                Failed::TimedOut => effect == Effect::None,
            };
            last = match failed {
                Failed::Login(status) | Failed::Refused(status) => convert::error(&status),
                Failed::TimedOut | Failed::TokenRejected => {
                    let time_limit = Duration::from_millis(self.shared.options.request_timeout_ms);
                    Error::Timeout(format!("no response within {time_limit:?}"))
                }
            };
            if !repeat {
                return Err(last);
            }
            attempts -= 1;
        }
        Err(last)
    }

    /// Runs a request once, on the next endpoint.
    async fn attempt<T, F>(&self, send: &impl Fn(AuthChannel) -> F) -> Result<T, Failed>
    where
        F: Future<Output = Result<T, Status>>,
    {
        let ((at, channel), token_cache) = (self.shared.endpoints.next(), &self.shared.token_cache);
        let time_limit = Duration::from_millis(self.shared.options.request_timeout_ms);
        let result = tokio::time::timeout(time_limit, async {
            let credentials = token_cache.credentials(&channel).await.map_err(Failed::Login)?;
            match send(AuthChannel::new(channel, credentials.clone())).await {
                Ok(response) => Ok(response),
                Err(status) if token_cache.renew(&credentials, status.message()).await => {
                    Err(Failed::TokenRejected)
                }
                Err(status) => Err(Failed::Refused(status)),
            }
        });
        let outcome = result.await.unwrap_or(Err(Failed::TimedOut));
        let is_unhealthy = match &outcome {
            Err(Failed::TimedOut) => true,
            Err(Failed::Login(status)) => convert::was_not_received(status) || convert::was_cut_off(status),
            Err(Failed::Refused(status)) => convert::was_not_received(status),
            Err(Failed::TokenRejected) | Ok(_) => false,
        };
        self.shared.endpoints.set_healthy(at, !is_unhealthy);
        outcome
    }

    async fn renew(line: AuthChannel, id: LeaseId) -> Result<pb::LeaseKeepAliveResponse, Status> {
        let request = futures::stream::iter([pb::LeaseKeepAliveRequest { id: id.0 }]);
        let mut responses = pb::lease_client::LeaseClient::new(line)
            .lease_keep_alive(Request::new(request))
            .await?
            .into_inner();
        responses.message().await?.ok_or_else(|| Status::unavailable("the stream ended without a response"))
    }
}

fn channel(url: &str, options: &Options, tls: Option<&Current>) -> Result<Channel, Error> {
    let wrong = |error: tonic::transport::Error| Error::Invalid(format!("endpoint {url}: {error}"));
    let time_limit = Duration::from_millis(options.connect_timeout_ms);
    let tls = tls.filter(|_| tls::is_https(url));
    let endpoint = if tls.is_some() { tls::endpoint(url) } else { Endpoint::from_shared(url.to_owned()) }
        .map_err(wrong)?
        .http2_keep_alive_interval(Duration::from_secs(10))
        .keep_alive_while_idle(true)
        .tcp_nodelay(true);
    Ok(match tls {
        None => endpoint.connect_timeout(time_limit).connect_lazy(),
        Some(current) => {
            let server_name = options.tls.as_ref().and_then(|tls| tls.server_name.clone());
            endpoint.connect_with_connector_lazy(tls::connector(current.clone(), server_name, time_limit))
        }
    })
}

fn kv(line: AuthChannel) -> pb::kv_client::KvClient<AuthChannel> {
    pb::kv_client::KvClient::new(line).max_decoding_message_size(REMOTE_RESPONSE_BYTES_MAX)
}

#[async_trait]
impl Kv for RemoteKv {
    async fn range(&self, range: Range) -> Result<RangeResult, Error> {
        validate::range(&range)?;
        let request = convert::range_request(&range);
        let send = |line| {
            let request = request.clone();
            async move { Ok(kv(line).range(request).await?.into_inner()) }
        };
        Ok(convert::range_result(self.call(Effect::None, send).await?))
    }

    async fn txn(&self, txn: Txn) -> Result<TxnResult, Error> {
        validate::txn(&txn)?;
        let effect = if txn.is_read_only() { Effect::None } else { Effect::Write };
        let request = convert::txn_request(&txn);
        let send = |line| {
            let request = request.clone();
            async move { Ok(kv(line).txn(request).await?.into_inner()) }
        };
        convert::txn_result(self.call(effect, send).await?)
    }

    async fn watch(&self, watch: Watch) -> Result<WatchStream, Error> {
        validate::keys(&watch.keys)?;
        Ok(watch::stream(self.clone(), watch))
    }

    async fn read_revision(&self) -> Result<Revision, Error> {
        let probe = Range { count_only: true, ..Range::new(KeyRange::Key(Bytes::from_static(b"\0"))) };
        Ok(self.range(probe).await?.revision)
    }

    async fn lease_grant(&self, id: LeaseId, ttl_s: i64) -> Result<Lease, Error> {
        validate::lease_grant(ttl_s)?;
        let send = |line| async move {
            let request = pb::LeaseGrantRequest { ttl: ttl_s, id: id.0 };
            Ok(pb::lease_client::LeaseClient::new(line).lease_grant(request).await?.into_inner())
        };
        let granted = self.call(Effect::Write, send).await?;
        let id = LeaseId(granted.id);
        Ok(Lease { id, granted_ttl_s: granted.ttl, ttl_s: granted.ttl, keys: Vec::new() })
    }

    async fn lease_revoke(&self, id: LeaseId) -> Result<Revision, Error> {
        let send = |line| async move {
            let request = pb::LeaseRevokeRequest { id: id.0 };
            Ok(pb::lease_client::LeaseClient::new(line).lease_revoke(request).await?.into_inner())
        };
        Ok(convert::revision(&self.call(Effect::Write, send).await?.header))
    }

    async fn lease_keep_alive(&self, id: LeaseId) -> Result<Lease, Error> {
        // Lease renewal is idempotent, so it can be retried like a read.
        let renewed = self.call(Effect::None, |line| Self::renew(line, id)).await?;
        if renewed.ttl <= 0 {
            return Err(Error::LeaseNotFound);
        }
        Ok(Lease { id, granted_ttl_s: renewed.ttl, ttl_s: renewed.ttl, keys: Vec::new() })
    }

    async fn lease_time_to_live(&self, id: LeaseId, keys: bool) -> Result<Lease, Error> {
        let send = |line| async move {
            let request = pb::LeaseTimeToLiveRequest { id: id.0, keys };
            Ok(pb::lease_client::LeaseClient::new(line).lease_time_to_live(request).await?.into_inner())
        };
        let lease = self.call(Effect::None, send).await?;
        Ok(Lease { id, granted_ttl_s: lease.granted_ttl, ttl_s: lease.ttl, keys: lease.keys })
    }

    async fn compact(&self, revision: Revision) -> Result<(), Error> {
        let send = |line| async move {
            let request = pb::CompactionRequest { revision: revision.0, physical: false };
            Ok(kv(line).compact(request).await?.into_inner())
        };
        self.call(Effect::Write, send).await.map(drop)
    }
}
