//! The agent's HTTPS server. Serves the kubelet API, which the API server calls on behalf of users.
//!
//! The API server and administrators (`system:masters`) have full access with a client certificate from the
//! cluster CA. Clients with another certificate or a bearer token can read the paths in the last row of the
//! table below, if their roles allow it. All other clients get a 401.
//!
//! | path | response |
//! |---|---|
//! | `/containerLogs/{ns}/{pod}/{container}` | a container log, optionally followed |
//! | `/keptLogs?search={JSON}` | a page of the lines that the [`LogArchive`](crate::LogArchive) finds |
//! | `/logs/{path}` | a file or a directory of the node's `/var/log` |
//! | `/diagnosis` | the faults that `kontiki doctor` finds on this machine |
//! | `/exec/...`, `/attach/...`, `/portForward/...` | an upgraded connection, proxied to the runtime |
//! | `/pods`, `/stats/summary`, `/metrics`, `/metrics/{resource,cadvisor,probes,node}`, other node components' metrics, `/configz`, `/healthz` | monitoring data |

mod bearer;
mod cadvisor;
mod configz;
mod diagnosis;
mod in_process;
pub mod logs;
mod lookup;
mod machine;
mod metrics;
mod node_logs;
mod route;
pub mod stats;
mod stream;
mod tls;
mod usage;

use std::{
    io,
    net::{Ipv4Addr, SocketAddr},
    sync::Arc,
};

use client::Informer;
use http_client::Stream;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use k8s_openapi::api::core::v1::Pod;
use listener::{Connection, Limits, Listener, Socket};
use rustls_pki_types::UnixTime;
use tasks::TaskSet;
use tokio::{io::AsyncWriteExt as _, net::TcpListener};
use tokio_util::sync::CancellationToken;
use tracing::{debug, warn};

pub use self::in_process::{LocalListener, StreamHandler};
use self::{route::Routes, tls::Identity};
use crate::{Error, limits, options::ServerTls, shared::Shared};

/// The HTTPS server, already bound to its port.
pub struct Server {
    listener: std::net::TcpListener,
    addr: SocketAddr,
    identity: Identity,
    pub(crate) local: LocalListener,
    pub(crate) stream_handler: Option<StreamHandler>,
}

impl Server {
    /// Binds `addr` and loads the certificates.
    pub fn bind(addr: SocketAddr, tls: &ServerTls) -> Result<Self, Error> {
        let listen = |source| Error::Listen { addr, source };
        let listener = std::net::TcpListener::bind(addr).map_err(listen)?;
        listener.set_nonblocking(true).map_err(listen)?;
        let addr = listener.local_addr().map_err(listen)?;
        let identity = Identity::load(tls)?;
        Ok(Self { listener, addr, identity, local: LocalListener::default(), stream_handler: None })
    }

    /// Returns the bound port.
    pub fn port(&self) -> u16 {
        self.addr.port()
    }

    /// Serves until shutdown, then closes all connections.
    pub async fn run(self, shared: Arc<Shared>, pods: Informer<Pod>, shutdown: CancellationToken) {
        let sockets = match TcpListener::from_std(self.listener) {
            Ok(tcp) => Sockets { tcp, local: self.local },
            Err(e) => {
                warn!(error = %e, "the server cannot listen");
                return;
            }
        };
        let tasks = TaskSet::stopped_by(shutdown.clone());
        let routes = Arc::new(Routes::new(shared, pods, self.stream_handler, tasks.clone()));
        let pending_max = limits::SERVER_UNVERIFIED_CONNECTIONS_MAX;
        let limits = Limits { pending_max, ..Limits::evicting(limits::SERVER_CONNECTIONS_MAX) };
        let identity = Arc::new(self.identity);
        let serve = move |client| serve(client, Arc::clone(&identity), Arc::clone(&routes));
        Listener::new(sockets, limits).serve(shutdown.cancelled(), serve).await;
        tasks.wait().await;
    }
}

/// The server's port, and the queue of connections from within the process.
struct Sockets {
    tcp: TcpListener,
    local: LocalListener,
}

impl Socket for Sockets {
    type Stream = Box<dyn Stream>;

    async fn try_accept(&self) -> io::Result<(Self::Stream, SocketAddr)> {
        tokio::select! {
            accepted = self.tcp.try_accept() => accepted.map(|(stream, peer)| (Box::new(stream) as _, peer)),
            stream = self.local.accept() => Ok((stream, (Ipv4Addr::LOCALHOST, 0).into())),
        }
    }
}

/// Serves one connection, which can be evicted unless the peer presents an authorized certificate.
async fn serve(client: Connection<Box<dyn Stream>>, identity: Arc<Identity>, routes: Arc<Routes>) {
    let Connection { stream, remote: peer, permit } = client;
    let handshake = identity.acceptor().accept(stream).into_fallible();
    let mut stream = match tokio::time::timeout(limits::HANDSHAKE_TIMEOUT, handshake).await {
        Ok(Ok(stream)) => stream,
        Ok(Err((e, mut stream))) => {
            debug!(%peer, error = %e, "a handshake failed");
            // A tunneled stream buffers the TLS alert that tells the client why.
            _ = tokio::time::timeout(limits::HANDSHAKE_TIMEOUT, stream.flush()).await;
            return;
        }
        Err(_) => {
            debug!(%peer, "TLS handshake timed out");
            return;
        }
    };
    let chain = stream.get_ref().1.peer_certificates().unwrap_or_default().to_vec();
    let authenticate = move || identity.caller(&chain, UnixTime::now());
    // Disable keep-alive for clients without an authorized certificate, so they cannot hold a connection
    // slot.
    let stays = authenticate().as_ref().is_some_and(tls::Caller::is_allowed);
    let service = service_fn(move |request| {
        let (routes, caller) = (Arc::clone(&routes), authenticate());
        async move { Ok::<_, std::convert::Infallible>(routes.handle(caller.as_ref(), request).await) }
    });
    // Setting a timer enables hyper's header read timeout.
    let mut builder = hyper::server::conn::http1::Builder::new();
    if stays {
        permit.establish();
        stream.get_mut().1.set_buffer_limit(Some(limits::SERVER_TLS_BUFFER_BYTES_MAX));
    } else {
        builder.max_buf_size(limits::SERVER_UNVERIFIED_HEAD_BYTES_MAX);
    }
    let connection =
        builder.timer(TokioTimer::new()).keep_alive(stays).serve_connection(TokioIo::new(stream), service);
    if let Err(e) = connection.with_upgrades().await {
        debug!(%peer, error = %e, "connection error");
    }
}
