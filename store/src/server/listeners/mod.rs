//! Accepts and serves connections on a member's listeners.
//!
//! ```text
//! listener ──► TLS (certificates, client_certificates) ──► connection ──► write_buffer ──► transport ──► services
//! admission    authentication                              first request  fewer writes     HTTP/1, /2
//!                                                          timeout
//! ```

pub mod certificates;
mod client_certificates;
mod connection;
mod transport;
mod write_buffer;

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener as StdListener};
use std::sync::Arc;
use std::time::Duration;

use listener::{Limits, Listener, Pool, WhenFull};
use rustix::io::{FdFlags, fcntl_setfd};
use rustix::net::{self, AddressFamily, SocketType, sockopt};
use rustix::process::{Resource, getrlimit};
use tasks::TaskSet;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Instant, timeout_at};
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;
use tonic::transport::server::Connected;

use crate::Error;
use crate::limits::{METRICS_STREAMS_MAX, PEER_CONNECTIONS_MAX, PEER_FILES_DIVISOR};
use crate::member::background::Tasks;
use crate::options::Options;
use crate::process::log_throttle::LogThrottle;
use crate::service::Router;
use certificates::Certificates;
use connection::Connection;
use transport::{PeerInfo, Transport};
use write_buffer::WriteBuffer;

static FAILED_HANDSHAKES: LogThrottle = LogThrottle::new();

/// Bound listening sockets.
#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Listeners {
    /// Sockets for peer connections.
    pub peer: Vec<StdListener>,
    /// Sockets for etcd client connections.
    pub client: Vec<StdListener>,
}

impl Listeners {
    /// Uses sockets that are already bound. Either list may be empty.
    pub fn new(peer: Vec<StdListener>, client: Vec<StdListener>) -> Self {
        Self { peer, client }
    }

    /// Binds the configured peer and client addresses.
    pub fn bind(options: &Options) -> Result<Self, Error> {
        Ok(Self { peer: bind(&options.listen_peer)?, client: bind(&options.listen_client)? })
    }
}

fn bind(addresses: &[SocketAddr]) -> Result<Vec<StdListener>, Error> {
    let bind = |&address| bind_one(address).map_err(|source| Error::Listen { address, source });
    addresses.iter().map(bind).collect()
}

/// Binds an address. `[::]` accepts both IP families whatever the system's default is, or only IPv4 on a
/// system without IPv6.
fn bind_one(address: SocketAddr) -> io::Result<StdListener> {
    if address.ip() != Ipv6Addr::UNSPECIFIED {
        return StdListener::bind(address);
    }
    let Ok(socket) = net::socket(AddressFamily::INET6, SocketType::STREAM, None) else {
        return StdListener::bind((Ipv4Addr::UNSPECIFIED, address.port()));
    };
    fcntl_setfd(&socket, FdFlags::CLOEXEC)?;
    sockopt::set_socket_reuseaddr(&socket, true)?;
    sockopt::set_ipv6_v6only(&socket, false)?;
    net::bind(&socket, &address)?;
    // The kernel reduces the backlog to its own limit.
    net::listen(&socket, i32::MAX)?;
    Ok(socket.into())
}

/// The services and configuration for all listeners.
pub struct Setup<'a> {
    /// The options of the member.
    pub options: &'a Options,
    /// Services for the other members.
    pub peers: Router,
    /// Services for clients.
    pub clients: Router,
    /// Only the metrics and health endpoints.
    pub metrics: Router,
    /// Certificates for the peer listeners.
    pub peer_certificates: Option<Arc<Certificates>>,
    /// Certificates for the client listeners.
    pub client_certificates: Option<Arc<Certificates>>,
    /// Closes peer connections, which outlive client connections during shutdown.
    pub peers_stop: CancellationToken,
    /// Closes all non-peer connections.
    pub stop: CancellationToken,
    /// Closes client connections gracefully, before `stop`.
    pub drain: Drain,
}

/// The graceful shutdown of a set of connections.
#[derive(Clone, Default)]
pub struct Drain {
    begun: CancellationToken,
    connections: TaskSet,
}

impl Drain {
    /// Creates a drain that begins when `begun` is canceled.
    pub fn new(begun: CancellationToken) -> Self {
        Self { begun, connections: TaskSet::new() }
    }

    /// Rejects new connections, and waits until the others have finished their calls.
    pub async fn run(&self) {
        self.begun.cancel();
        self.connections.wait().await;
    }
}

impl Setup<'_> {
    /// Serves on the given sockets, and binds and serves the remaining configured addresses.
    pub fn listen(self, tasks: &Tasks, listeners: Listeners) -> Result<(), Error> {
        let Self { options, peers, clients, metrics, peer_certificates, client_certificates, .. } = self;
        let (clients_stop, peers_stop) =
            ((self.stop.clone(), self.drain), (self.peers_stop, Drain::default()));
        let stop = (self.stop, Drain::default());
        // A connection can be evicted until it has sent a request.
        let limit = |max| Pool::new(Limits { when_full: WhenFull::Refuse, ..Limits::evicting(max) });
        let files = getrlimit(Resource::Nofile).current.and_then(|files| usize::try_from(files).ok());
        let few = || limit(PEER_CONNECTIONS_MAX.min(files.unwrap_or(usize::MAX) / PEER_FILES_DIVISOR));
        // Clients with and without TLS share one limit.
        let many = limit(options.connections_max());
        let (client_plain, client_tls) = (bind(&options.listen_client_plain)?, listeners.client);
        let (metrics_plain, metrics_tls) =
            (bind(&options.listen_metrics)?, bind(&options.listen_metrics_tls)?);
        let streams_max = options.streams_max;
        let (peer_plain, peer_pool) = (bind(&options.listen_peer_plain)?, few());
        let kinds = [
            (peer_plain, peers.clone(), None, peer_pool.clone(), streams_max, peers_stop.clone()),
            (listeners.peer, peers, peer_certificates, peer_pool, streams_max, peers_stop),
            (metrics_plain, metrics.clone(), None, few(), METRICS_STREAMS_MAX, stop.clone()),
            (metrics_tls, metrics, client_certificates.clone(), few(), METRICS_STREAMS_MAX, stop),
            (client_plain, clients.clone(), None, many.clone(), streams_max, clients_stop.clone()),
            (client_tls, clients, client_certificates, many, streams_max, clients_stop),
        ];
        let first_request_max = Duration::from_millis(options.first_request_timeout_ms);
        for (sockets, router, certificates, pool, streams_max, (stop, drain)) in kinds {
            for socket in sockets {
                let listener = Listener::with_pool(to_tokio(socket)?, pool.clone());
                let (transport, router) = (Transport::new(options, streams_max), router.clone());
                let port = Port {
                    listener,
                    transport,
                    router,
                    first_request_max,
                    stop: stop.clone(),
                    drain: drain.clone(),
                };
                match certificates.clone() {
                    Some(certificates) => tasks.spawn_essential("listener", port.serve(Tls { certificates })),
                    None => tasks.spawn_essential("listener", port.serve(Plain)),
                };
            }
        }
        Ok(())
    }
}

fn to_tokio(socket: StdListener) -> Result<TcpListener, Error> {
    let address = socket.local_addr();
    let failed = |source| match address {
        Ok(address) => Error::Listen { address, source },
        Err(_) => Error::Task { detail: source.to_string() },
    };
    socket.set_nonblocking(true).map_err(failed)?;
    TcpListener::from_std(socket).map_err(failed)
}

/// The connection setup that precedes HTTP.
trait Handshake: Clone + Send + Sync + 'static {
    type Stream: AsyncRead + AsyncWrite + Unpin + Send + 'static;

    fn accept(
        &self,
        stream: TcpStream,
    ) -> impl Future<Output = io::Result<(Self::Stream, Option<PeerInfo>)>> + Send;
}

/// The no-op handshake for plaintext connections.
#[derive(Clone)]
struct Plain;

impl Handshake for Plain {
    type Stream = TcpStream;

    async fn accept(&self, stream: TcpStream) -> io::Result<(TcpStream, Option<PeerInfo>)> {
        Ok((stream, None))
    }
}

#[derive(Clone)]
struct Tls {
    certificates: Arc<Certificates>,
}

impl Handshake for Tls {
    type Stream = tokio_rustls::server::TlsStream<TcpStream>;

    async fn accept(&self, stream: TcpStream) -> io::Result<(Self::Stream, Option<PeerInfo>)> {
        let config = self.certificates.for_handshake().await;
        let stream = TlsAcceptor::from(config).accept(stream).await?;
        let peer = stream.connect_info();
        Ok((stream, Some(peer)))
    }
}

/// A listener and the services behind it.
struct Port {
    listener: Listener<TcpListener>,
    transport: Transport,
    router: Router,
    /// The timeout for a connection's first request, including the handshake.
    first_request_max: Duration,
    stop: CancellationToken,
    drain: Drain,
}

impl Port {
    /// Serves until stopped. Then drops the connections that remain.
    async fn serve(self, handshake: impl Handshake) -> Result<(), Error> {
        let Self { listener, transport, router, first_request_max, stop, drain } = self;
        let serve = move |listener::Connection { stream, remote, permit }| {
            let (transport, router, handshake) = (transport.clone(), router.clone(), handshake.clone());
            let deadline = Instant::now() + first_request_max;
            // With a child token, connections do not contend for the lock inside the shared one.
            let (draining, open) = (drain.begun.child_token(), drain.connections.guard());
            async move {
                let _open = open;
                let accepting = draining.run_until_cancelled(timeout_at(deadline, handshake.accept(stream)));
                let (stream, peer) = match accepting.await {
                    Some(Ok(Ok(accepted))) => accepted,
                    Some(Ok(Err(error))) => return log_failed_handshake(remote, &error),
                    Some(Err(_)) | None => return,
                };
                let stream = WriteBuffer::new(Connection::new(stream, permit, deadline));
                transport.serve(stream, peer, router, draining).await;
            }
        };
        listener.serve(stop.cancelled(), serve).await;
        Ok(())
    }
}

/// Warns of a failed handshake, unless the client just closed the connection, as TCP health checks do.
fn log_failed_handshake(remote: SocketAddr, error: &io::Error) {
    let remote = SocketAddr::new(remote.ip().to_canonical(), remote.port());
    // rustls reports all protocol and certificate errors with this kind.
    if error.kind() == io::ErrorKind::InvalidData
        && let Some(left_out) = FAILED_HANDSHAKES.pass()
    {
        tracing::warn!(%remote, %error, left_out, "a TLS handshake failed");
    } else {
        tracing::debug!(%remote, %error, "a TLS handshake failed");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_ipv6_wildcard_accepts_ipv4() {
        let listener = bind_one((Ipv6Addr::UNSPECIFIED, 0).into()).unwrap();
        std::net::TcpStream::connect((Ipv4Addr::LOCALHOST, listener.local_addr().unwrap().port())).unwrap();
    }
}
