//! The listening server: accepts connections, learns who is at the other end, and hands requests to the gateway.

mod connection;
mod connection_limits;
mod gathered_writes;
mod local;
mod reload;
mod revocable;
mod shared_port;
mod tls;

use std::{net::SocketAddr, path::PathBuf, sync::Arc};

use api::Status;
use async_recursion::async_recursion as boxed;
use registry::{Caller, Registry};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpListener,
    sync::Semaphore,
};
use tokio_util::sync::CancellationToken;

pub use self::connection::Connection;
use self::{connection_limits::Connections, shared_port::SharedPort};
use crate::{
    aggregation,
    authn::{Authenticator, Identity, StaticTokens, jwt, revocation::Revocations, token, token_file},
    authz::{Authorizer, chain, policy},
    flow_control,
    gateway::Gateway,
    limits,
    membership::Membership,
    options::{Options, PemError},
    type_checking, webhook,
};

/// Why the server cannot start or stopped.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The options contradict themselves.
    #[error("options: {0}")]
    Options(String),
    /// A certificate, key or authority cannot be read.
    #[error(transparent)]
    Pem(#[from] PemError),
    /// A certificate, key or authority cannot be used.
    #[error("TLS: {0}")]
    Tls(#[from] tls::Error),
    /// A service account key cannot be used.
    #[error(transparent)]
    Key(#[from] token::KeyError),
    /// The file of tokens cannot be used.
    #[error(transparent)]
    Tokens(#[from] token_file::Error),
    /// The address is taken or not ours.
    #[error("listening on {address}")]
    Listen {
        /// Where.
        address: SocketAddr,
        /// Why not.
        #[source]
        source: std::io::Error,
    },
    /// The configuration of authentication cannot be used.
    #[error("authentication configuration {path}", path = .path.display())]
    Authentication {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        #[source]
        source: jwt::Fault,
    },
    /// The configuration of authorization cannot be used.
    #[error("authorization configuration {path}: {why}", path = .path.display())]
    Authorization {
        /// The file.
        path: PathBuf,
        /// What is wrong with it.
        why: String,
    },
    /// What is done cannot be recorded.
    #[error("audit: {0}")]
    Audit(#[from] crate::audit::Error),
    /// The registry did not become ready.
    #[error("waiting for the registry: {0}")]
    Registry(#[from] Status),
}

/// An API server that is bound to its address but does not answer yet.
pub struct Server {
    listener: Option<TcpListener>,
    shared: Option<SharedPort>,
    address: SocketAddr,
    handle: Handle,
}

/// The bytes of a connection, in both directions.
pub trait Transport: AsyncRead + AsyncWrite + Unpin + Send {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send> Transport for T {}

/// A way into a running server. Cheap to clone.
#[derive(Clone)]
pub struct Handle {
    gateway: Arc<Gateway>,
    tls: Arc<tls::Reloadable>,
    options: Arc<Options>,
}

impl Server {
    /// Reads certificates and keys, and listens.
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

    /// Like [`Server::bind`], but opens no socket: the caller brings connections to [`Handle::serve_connection`].
    pub fn without_listener(options: Options, registry: Registry) -> Result<Self, Error> {
        options.validate().map_err(Error::Options)?;
        let tls = Arc::new(tls::Reloadable::load(&options)?);
        let revocations = Revocations::default();
        let authenticator = Authenticator::new(
            registry.clone(),
            static_tokens(&options)?,
            issuer(&options)?,
            revocations.clone(),
        );
        let authenticator = authenticator.with(&options.delegated_authentication).map_err(Error::Options)?;
        if let Some(path) = &options.authentication_config {
            let read = jwt::Issuers::open(path, &options.service_account_issuer);
            authenticator.trust(read.map_err(|source| Error::Authentication { path: path.clone(), source })?);
        }
        let authorizer = Authorizer::new(registry.clone(), revocations);
        if let Some(path) = &options.authorization_config {
            let text = std::fs::read_to_string(path).map_err(|why| why.to_string());
            let read = text.and_then(|text| chain::read(&text));
            authorizer.consult(read.map_err(|why| Error::Authorization { path: path.clone(), why })?);
        }
        registry
            .lend(Arc::new(webhook::Caller::new(Arc::new(webhook::Endpoints::new(registry.downgrade())))));
        registry.lend_authorization(Arc::new(authorizer.for_expressions()));
        let nodes = tls::node_client(&options)?;
        let gateway = Arc::new(Gateway::new(registry, authenticator, authorizer, nodes, &options)?);
        let address = options.bind;
        let handle = Handle { gateway, tls, options: Arc::new(options) };
        Ok(Self { listener: None, shared: None, address, handle })
    }

    /// Lets servers join and leave through this one. The first call counts.
    pub fn serve_membership(&self, membership: Box<dyn Membership>) {
        self.handle.gateway.membership.get_or_init(|| membership);
    }

    /// Where the server listens; the port is known even if 0 was asked for.
    pub fn local_addr(&self) -> SocketAddr {
        self.address
    }

    /// A way in, also before [`Server::run`].
    pub fn handle(&self) -> Handle {
        self.handle.clone()
    }

    /// A gRPC channel with a fixed identity; see [`Handle::local_channel`].
    pub fn local_channel(&self, caller: Caller) -> tonic::transport::Channel {
        self.handle.local_channel(caller)
    }

    /// Serves until `shutdown`, then lets open requests finish for [`limits::DRAIN_TIMEOUT`].
    #[boxed]
    pub async fn run(self, shutdown: CancellationToken) -> Result<(), Error> {
        let Self { listener, shared, address, handle } = self;
        tracing::info!(%address, "the API server listens");
        let gateway = handle.gateway.clone();
        let rules = policy::follow(
            gateway.registry.clone(),
            gateway.authorizer.clone(),
            gateway.rules_filled.clone(),
            shutdown.clone(),
        );
        handle.gateway.tasks.spawn(rules);
        let (ours, ending) = (gateway.clone(), shutdown.clone());
        handle.gateway.tasks.spawn(async move {
            let revoked =
                ours.authenticator.revocations.follow(&ours.registry, || ours.authorizer.review_streams());
            ending.run_until_cancelled(revoked).await;
        });
        handle.gateway.tasks.spawn(flow_control::follow(gateway.clone(), shutdown.clone()));
        handle.gateway.tasks.spawn(type_checking::follow(gateway.registry.clone(), shutdown.clone()));
        let client_ca = handle.options.client_ca.read()?;
        handle.gateway.tasks.spawn(aggregation::follow(gateway.clone(), client_ca, shutdown.clone()));
        if let Some(path) = handle.options.authentication_config.clone() {
            let own = handle.options.service_account_issuer.clone();
            let ours = gateway.clone();
            handle.gateway.tasks.spawn(reload::follow(path, shutdown.clone(), move |text| {
                let issuers = jwt::Issuers::read(text, &own).map_err(|why| why.to_string())?;
                ours.authenticator.trust(issuers);
                Ok(())
            }));
        }
        if let Some(path) = handle.options.authorization_config.clone() {
            let authorizer = gateway.authorizer.clone();
            let apply = move |text: &str| chain::read(text).map(|chain| authorizer.consult(chain));
            handle.gateway.tasks.spawn(reload::follow(path, shutdown.clone(), apply));
        }
        let admission = Admission {
            connections: Connections::new(handle.options.strangers_max),
            sockets: Arc::new(Semaphore::new(limits::CONNECTIONS_MAX + limits::CLOSING_MAX)),
        };
        let sharing = async {
            if let Some(shared) = &shared {
                shared.serve(&handle, &admission, &shutdown).await;
            }
        };
        let accepting = async {
            match &listener {
                Some(listener) => accept(listener, &handle, &admission, &shutdown).await,
                None => shutdown.cancelled().await,
            }
        };
        tokio::join!(accepting, sharing);
        drop(listener);
        gateway.closing.cancel();
        handle.gateway.tasks.close();
        if tokio::time::timeout(limits::DRAIN_TIMEOUT, handle.gateway.tasks.wait()).await.is_err() {
            tracing::warn!("requests were still open when the time to drain was over");
        }
        gateway.closed.cancel();
        // What is cut off ends at once, and leaves a record.
        if tokio::time::timeout(limits::CUT_OFF_TIMEOUT, gateway.tasks.wait()).await.is_err() {
            tracing::warn!("requests did not end when they were cut off");
        }
        gateway.auditor.flush().await;
        Ok(())
    }
}

impl Handle {
    /// A channel that speaks `kontiki.objects.v1` to this server in memory, as `caller`. Every call is authorized
    /// as if it had come by network.
    pub fn local_channel(&self, caller: Caller) -> tonic::transport::Channel {
        let who = Identity { caller }.authenticated();
        local::channel(self.gateway.clone(), who)
    }

    /// Serves HTTP on a connection from `remote` that the embedding program has accepted, and has authenticated as `caller`.
    pub fn serve_connection(&self, stream: Box<dyn Transport>, remote: SocketAddr, caller: Caller) {
        let mut from = Connection::local(Identity { caller }.authenticated());
        from.remote = Some(remote);
        self.gateway.tasks.spawn(connection::serve(self.gateway.clone(), stream, from));
    }

    /// Reads certificates, keys and authorities again; connections made from now on use them.
    pub fn reload_certificates(&self) -> Result<(), Error> {
        if let Some(nodes) = tls::node_client(&self.options)? {
            self.gateway.nodes.renew(nodes);
        }
        self.tls.reload(&self.options)
    }

    /// Waits until requests can be authorized.
    #[boxed]
    pub async fn ready(&self) -> Result<(), Status> {
        self.gateway.ready().await
    }
}

fn static_tokens(options: &Options) -> Result<StaticTokens, Error> {
    let in_file = options.token_auth_file.as_deref().map(token_file::read).transpose()?;
    let given = options.tokens.iter().map(|token| token.identity());
    Ok(StaticTokens::new(given.chain(in_file.unwrap_or_default())))
}

fn issuer(options: &Options) -> Result<Option<token::Issuer>, Error> {
    if options.service_account_keys.is_empty() {
        return Ok(None);
    }
    let keys: Result<Vec<String>, PemError> =
        options.service_account_keys.iter().map(|pem| pem.read()).collect();
    Ok(Some(token::Issuer::new(&options.service_account_issuer, &options.api_audiences, &keys?)?))
}

/// The bounds on connections, which hold for all listeners together.
struct Admission {
    connections: Arc<Connections>,
    sockets: Arc<Semaphore>,
}

async fn accept(
    listener: &TcpListener,
    handle: &Handle,
    admission: &Admission,
    shutdown: &CancellationToken,
) {
    let Admission { connections, sockets } = admission;
    loop {
        let next = async {
            let slot = sockets.clone().acquire_owned().await.expect("the semaphore is never closed");
            (slot, listener.accept().await)
        };
        let (slot, accepted) = tokio::select! {
            () = shutdown.cancelled() => return,
            next = next => next,
        };
        match accepted {
            Ok((stream, remote)) => {
                let gateway = handle.gateway.clone();
                let tls = handle.tls.current();
                let place = connections.enter(remote.ip());
                handle.gateway.tasks.spawn(async move {
                    connection::serve_tls(gateway, tls, stream, remote, place).await;
                    drop(slot);
                });
            }
            Err(error) => {
                tracing::warn!(%error, "a connection was not accepted");
                tokio::time::sleep(std::time::Duration::from_millis(50)).await;
            }
        }
    }
}
