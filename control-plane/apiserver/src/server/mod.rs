//! The listener: accepts connections, identifies peers, and passes requests to the handler chain.

pub(crate) mod access;
mod connection;
mod drain;
pub mod frontend;
mod handler_chain;
mod local;
mod reload;
mod service;
mod shared_port;
mod sni;
#[cfg(test)]
mod tests;
mod throttle;
mod tls;
mod write_coalescing;

use std::{net::SocketAddr, path::PathBuf, sync::Arc};

use api::Status;
use async_recursion::async_recursion as boxed;
use listener::{Limits, Listener, Pool};
use registry::{Caller, Registry};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpListener,
};
use tokio_util::sync::CancellationToken;

pub(crate) use self::handler_chain::HandlerChain;
pub use self::service::ApiService;
use self::{connection::Connection, shared_port::SharedPort};
use crate::{
    aggregation,
    authn::{Identity, custom::Authenticator, jwt, token, token_file},
    authz::policy,
    discovery, flow_control,
    lifecycle::STOPPED,
    limits,
    membership::{self, Membership},
    options::{Options, Pem, PemError},
    report::Report,
    type_checking,
};

/// An error starting or running the server.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The options are invalid.
    #[error("options: {0}")]
    Options(String),
    /// A certificate, key or CA cannot be read.
    #[error(transparent)]
    #[doc(hidden)]
    Pem(#[from] PemError),
    /// A certificate, key or CA cannot be used.
    #[error("TLS: {0}")]
    #[doc(hidden)]
    Tls(#[from] tls::Error),
    /// A service account key cannot be used.
    #[error(transparent)]
    #[doc(hidden)]
    Key(#[from] token::KeyError),
    /// The token file is unreadable or invalid.
    #[error(transparent)]
    #[doc(hidden)]
    Tokens(#[from] token_file::Error),
    /// Binding failed, for example because the address is in use or not local.
    #[error("listening on {address}")]
    Listen {
        /// The listen address.
        address: SocketAddr,
        /// The underlying I/O error.
        #[source]
        source: std::io::Error,
    },
    /// The authentication configuration is unreadable or invalid.
    #[error("authentication configuration {path}", path = .path.display())]
    #[doc(hidden)]
    Authentication {
        /// The file.
        path: PathBuf,
        /// The underlying error.
        #[source]
        source: jwt::ConfigError,
    },
    /// The authorization configuration is unreadable or invalid.
    #[error("authorization configuration {path}: {why}", path = .path.display())]
    Authorization {
        /// The file.
        path: PathBuf,
        /// A description of the problem.
        why: String,
    },
    /// Audit logging failed to initialize.
    #[error("audit: {0}")]
    #[doc(hidden)]
    Audit(#[from] crate::audit::Error),
    /// The registry did not become ready.
    #[error("waiting for the registry: {0}")]
    Registry(#[from] Status),
}

/// An API server that is bound to its address but not yet serving.
pub struct Server {
    listener: Option<TcpListener>,
    shared: Option<SharedPort>,
    address: SocketAddr,
    handle: Handle,
    /// Closes all connections when the server or the future of [`Server::run`] is dropped.
    _cut_off: tokio_util::sync::DropGuard,
}

/// A bidirectional byte stream.
pub trait Transport: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Transport for T {}

/// A handle to an API server. Cheap to clone.
#[derive(Clone)]
pub struct Handle {
    chain: Arc<HandlerChain>,
    tls: Arc<tls::Reloadable>,
    options: Arc<Options>,
}

impl Server {
    /// Loads the server's certificates and keys, and binds its listeners.
    #[boxed]
    pub async fn bind(options: Options, registry: Registry) -> Result<Self, Error> {
        let mut server = Self::without_listener(options, registry)?;
        let options = server.handle.options.clone();
        let listen = |source| Error::Listen { address: options.bind, source };
        let listener = shared_port::listen(options.bind, false).map_err(listen)?;
        server.address = listener.local_addr().map_err(listen)?;
        server.listener = Some(listener);
        let share = |address| SharedPort::bind(address).map_err(|source| Error::Listen { address, source });
        server.shared = options.bind_shared.map(share).transpose()?;
        Ok(server)
    }

    /// Like [`Server::bind`], but opens no socket. The caller passes connections to
    /// [`Handle::serve_connection`].
    pub fn without_listener(options: Options, registry: Registry) -> Result<Self, Error> {
        options.validate()?;
        let tls = Arc::new(tls::Reloadable::load(&options)?);
        let nodes = tls::node_client(&options)?;
        let chain = Arc::new(HandlerChain::new(registry, nodes, &options)?);
        let address = options.bind;
        let cut_off = chain.lifecycle.closed.clone().drop_guard();
        let handle = Handle { chain, tls, options: Arc::new(options) };
        Ok(Self { listener: None, shared: None, address, handle, _cut_off: cut_off })
    }

    /// Enables the membership endpoint, through which servers join and leave. Only the first call has an
    /// effect.
    pub fn serve_membership(&self, membership: Box<dyn Membership>) {
        self.handle.chain.discovery.membership.get_or_init(|| membership);
    }

    /// Adds an authenticator for bearer tokens. Only the first call has an effect.
    pub fn set_authenticator(&self, authenticator: Arc<dyn Authenticator>) {
        self.handle.chain.authenticator.custom.get_or_init(|| authenticator);
    }

    /// Returns the listen address, with the actual port if port 0 was configured.
    pub fn local_addr(&self) -> SocketAddr {
        self.address
    }

    /// Returns a handle to the server, usable before [`Server::run`].
    pub fn handle(&self) -> Handle {
        self.handle.clone()
    }

    /// A gRPC channel with a fixed identity; see [`Handle::local_channel`].
    pub fn local_channel(&self, caller: Caller) -> tonic::transport::Channel {
        self.handle.local_channel(caller)
    }

    /// Serves until `shutdown`, then drains in-flight requests for a limited time.
    #[boxed]
    pub async fn run(self, shutdown: CancellationToken) -> Result<(), Error> {
        let Self { listener, shared, address, handle, _cut_off } = self;
        tracing::info!(%address, "the API server is listening");
        let chain = handle.chain.clone();
        let (readiness, lifecycle) = (&chain.readiness, &chain.lifecycle);
        let rules = policy::follow(
            chain.registry.clone(),
            readiness.authorizer.clone(),
            readiness.rules_filled.clone(),
            shutdown.clone(),
        );
        lifecycle.tasks.spawn("RBAC policy", rules);
        let (ours, ending) = (readiness.clone(), shutdown.clone());
        lifecycle.tasks.spawn("revocations", async move {
            ending.run_until_cancelled(ours.revocations.follow(&ours.registry)).await;
        });
        lifecycle.tasks.spawn(
            "flow control",
            flow_control::follow(readiness.flow_control.clone(), chain.registry.clone(), shutdown.clone()),
        );
        lifecycle
            .tasks
            .spawn("policy type checks", type_checking::follow(chain.registry.clone(), shutdown.clone()));
        let client_ca = handle.options.client_ca.clone();
        lifecycle
            .tasks
            .spawn("aggregation", aggregation::follow(chain.aggregator.clone(), client_ca, shutdown.clone()));
        if let Some(path) = handle.options.authentication_config.clone() {
            let (own, proxy) = (handle.options.service_account_issuers(), handle.options.http_proxy.clone());
            let authenticator = chain.authenticator.clone();
            lifecycle.tasks.spawn(
                "authentication reload",
                reload::follow(path, shutdown.clone(), move |text| {
                    let issuers = jwt::Issuers::read(&text, &own, &proxy);
                    let authenticator = authenticator.clone();
                    async move { issuers?.with_keys().await.map(|issuers| authenticator.trust(issuers)) }
                }),
            );
        }
        if let Some(path) = handle.options.authorization_config.clone() {
            let authorizer = readiness.authorizer.clone();
            let apply = move |text: String| std::future::ready(authorizer.reload(&text));
            lifecycle.tasks.spawn("authorization reload", reload::follow(path, shutdown.clone(), apply));
        }
        let pool = Pool::new(Limits {
            pending_max: handle.options.unauthenticated_connections_max,
            reserves_files: true,
            ..Limits::evicting(limits::CONNECTIONS_MAX)
        });
        let sharing = async {
            if let Some(shared) = &shared {
                shared.serve(&handle, &pool, &shutdown).await;
            }
        };
        let accepting = async {
            match listener {
                Some(listener) => accept(listener, &handle, &pool, &shutdown).await,
                None => shutdown.cancelled().await,
            }
        };
        tokio::join!(accepting, sharing);
        lifecycle.closing.cancel();
        if !lifecycle.tasks.drain(limits::DRAIN_TIMEOUT).await {
            tracing::warn!("requests were still open at the drain timeout");
        }
        lifecycle.closed.cancel();
        // Canceled requests finish promptly. Wait for their audit events.
        if !lifecycle.tasks.drain(limits::CUT_OFF_TIMEOUT).await {
            tracing::warn!("requests did not finish after cancellation");
        }
        chain.auditor.close().await;
        Ok(())
    }
}

impl Handle {
    /// Returns an in-memory `kontiki.objects.v1` channel authenticated as `caller`. Calls are authorized like
    /// network requests.
    pub fn local_channel(&self, caller: Caller) -> tonic::transport::Channel {
        let requester = Identity { caller }.authenticated();
        local::channel(Arc::downgrade(&self.chain), requester)
    }

    /// Serves HTTP on a connection from `remote` that the embedding application has accepted, and has
    /// authenticated as `caller`.
    #[doc(hidden)]
    pub fn serve_connection(&self, stream: Box<dyn Transport>, remote: SocketAddr, caller: Caller) {
        let mut from = Connection::local(Identity { caller }.authenticated());
        from.remote = Some(remote);
        self.chain.lifecycle.tasks.spawn("connection", connection::serve(self.chain.clone(), stream, from));
    }

    /// Returns the API as a tower service, to mount in an axum or tonic server.
    pub fn service(&self) -> ApiService {
        ApiService::new(&self.chain)
    }

    /// Sets or renews an additional serving certificate. It is presented to new connections whose SNI name
    /// matches this certificate but not [`Options::certificate`]. On error, the previous certificate stays in
    /// use.
    pub fn set_serving_certificate(&self, certificate: &Pem, key: &Pem) -> Result<(), Error> {
        self.tls.set_custom(certificate, key)
    }

    /// Returns the handle used to register and implement custom services. See [`endpoint`](crate::endpoint).
    #[doc(hidden)]
    pub fn access(&self) -> access::Access {
        access::Access::new(&self.chain)
    }

    /// The paths of all endpoints and services, which discovery does not list.
    #[doc(hidden)]
    pub fn endpoint_paths(&self) -> Vec<String> {
        [vec![discovery::ENCRYPTION.into(), membership::PATH.into()], self.chain.services.paths()].concat()
    }

    /// Adds metrics to `/metrics` and health checks to `/healthz/plugins`, for as long as the server lives.
    #[doc(hidden)]
    pub fn add_report(&self, report: Arc<dyn Report>) {
        self.chain.discovery.reports.write().push(report);
    }

    /// Fails `/readyz` and `/healthz` while the caller has yet to create the default objects.
    #[doc(hidden)]
    pub fn set_lacks_defaults(&self, lacks_defaults: bool) {
        self.chain.readiness.lacks_defaults.store(lacks_defaults, std::sync::atomic::Ordering::Relaxed);
    }

    /// Reloads certificates, keys and CAs for new connections. Closes existing connections whose client
    /// certificate is no longer trusted.
    #[doc(hidden)]
    pub fn reload_certificates(&self) -> Result<(), Error> {
        if let Some(nodes) = tls::node_client(&self.options)? {
            self.chain.rest.nodes.renew(nodes);
        }
        self.tls.reload(&self.options)
    }

    /// Replaces the service account keys (PEM). The first key signs new tokens, and all keys are used for
    /// verification.
    #[doc(hidden)]
    pub fn replace_service_account_keys(&self, keys: &[String]) -> Result<(), Error> {
        Ok(self.chain.authenticator.issuer().ok_or(token::KeyError::None)?.replace_keys(keys)?)
    }

    /// Whether a service account token's key ID matches the current signing key. Does not verify the
    /// signature.
    #[doc(hidden)]
    pub fn names_signing_key(&self, token: &str) -> bool {
        self.chain.authenticator.issuer().is_some_and(|issuer| issuer.names_signing_key(token))
    }

    /// Waits until requests can be authorized. Fails once the server has stopped.
    #[boxed]
    pub async fn ready(&self) -> Result<(), Status> {
        let ready = self.chain.lifecycle.closed.run_until_cancelled(self.chain.readiness.ready()).await;
        ready.unwrap_or_else(|| Err(Status::unavailable(STOPPED)))
    }
}

/// Accepts connections until `shutdown`. A connection is pending until its client authenticates.
async fn accept(socket: TcpListener, handle: &Handle, pool: &Pool, shutdown: &CancellationToken) {
    let mut listener = Listener::with_pool(socket, pool.clone());
    while let Some(accepted) = shutdown.run_until_cancelled(listener.next()).await {
        let serving = connection::serve_tls(handle.chain.clone(), handle.tls.current(), accepted);
        handle.chain.lifecycle.tasks.spawn("connection", serving);
    }
}
