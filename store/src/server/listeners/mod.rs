//! Accepts and serves connections on a member's listeners.
//!
//! ```text
//! accept ──► connection_limits ──► TLS (certificates, client_certificates) ──► connection ──► write_buffer ──► transport ──► services
//!            admission             authentication                              first request  fewer writes     HTTP/1, /2
//!                                                                              timeout
//! ```

pub mod certificates;
mod client_certificates;
mod connection;
mod connection_limits;
mod transport;
mod write_buffer;

use std::io;
use std::net::{SocketAddr, TcpListener as StdListener};
use std::sync::Arc;
use std::time::Duration;

use rustix::net::sockopt;
use rustix::process::{Resource, getrlimit};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;
use tonic::transport::server::Connected;

use crate::Error;
use crate::limits::{
    ACCEPT_PAUSE, PEER_CONNECTIONS_MAX, PEER_FILES_DIVISOR, TCP_KEEPALIVE_IDLE, TCP_PROBE_INTERVAL,
};
use crate::member::background::Tasks;
use crate::options::Options;
use crate::process::log_throttle::LogThrottle;
use crate::service::Router;
use certificates::Certificates;
use connection::Connection;
use connection_limits::{ConnectionLimit, Slot};
use transport::{PeerInfo, Transport};
use write_buffer::WriteBuffer;

/// Bound listening sockets.
#[derive(Debug, Default)]
pub struct Listeners {
    /// Sockets for peer connections.
    pub peer: Vec<StdListener>,
    /// Sockets for etcd client connections.
    pub client: Vec<StdListener>,
}

impl Listeners {
    /// Binds the configured peer and client addresses.
    pub fn bind(options: &Options) -> Result<Self, Error> {
        Ok(Self { peer: bind(&options.listen_peer)?, client: bind(&options.listen_client)? })
    }
}

fn bind(addresses: &[SocketAddr]) -> Result<Vec<StdListener>, Error> {
    let bind = |&address| StdListener::bind(address).map_err(|source| Error::Listen { address, source });
    addresses.iter().map(bind).collect()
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
}

impl Setup<'_> {
    /// Serves on the given sockets, and binds and serves the remaining configured addresses.
    pub fn listen(self, tasks: &mut Tasks, listeners: Listeners) -> Result<(), Error> {
        let Self { options, peers, clients, metrics, peer_certificates, client_certificates, .. } = self;
        let (stop, peers_stop) = (self.stop, self.peers_stop);
        let limit = |max| Arc::new(ConnectionLimit::new(max));
        let files = getrlimit(Resource::Nofile).current.and_then(|files| usize::try_from(files).ok());
        let few = || limit(PEER_CONNECTIONS_MAX.min(files.unwrap_or(usize::MAX) / PEER_FILES_DIVISOR));
        // Clients with and without TLS share one limit.
        let many = limit(options.connections_max());
        let (client_plain, client_tls) = (bind(&options.listen_client_plain)?, listeners.client);
        let (metrics_plain, metrics_tls) =
            (bind(&options.listen_metrics)?, bind(&options.listen_metrics_tls)?);
        let kinds = [
            (listeners.peer, peers, peer_certificates, few(), peers_stop),
            (metrics_plain, metrics.clone(), None, few(), stop.clone()),
            (metrics_tls, metrics, client_certificates.clone(), few(), stop.clone()),
            (client_plain, clients.clone(), None, many.clone(), stop.clone()),
            (client_tls, clients, client_certificates, many, stop),
        ];
        let first_request_max = Duration::from_millis(options.first_request_timeout_ms);
        for (sockets, router, certificates, limit, stop) in kinds {
            for socket in sockets {
                let socket = to_tokio(socket)?;
                let (limit, stop) = (limit.clone(), stop.clone());
                let listener = Listener { socket, limit, first_request_max, stop };
                let (transport, router) = (Transport::new(options), router.clone());
                match certificates.clone() {
                    Some(certificates) => {
                        tasks.spawn(listener.serve(transport, router, Tls { certificates }))
                    }
                    None => tasks.spawn(listener.serve(transport, router, Plain)),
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

/// A listening socket.
struct Listener {
    socket: TcpListener,
    limit: Arc<ConnectionLimit>,
    /// The timeout for a connection's first request, including the handshake.
    first_request_max: Duration,
    stop: CancellationToken,
}

impl Listener {
    async fn serve<H: Handshake>(
        self,
        transport: Transport,
        router: Router,
        handshake: H,
    ) -> Result<(), Error> {
        // Drop connections rather than draining them, because watches never finish.
        tokio::select! {
            () = self.accept(transport, router, handshake) => {}
            () = self.stop.cancelled() => {}
        }
        Ok(())
    }

    /// Accepts connections, and serves each in a task.
    async fn accept<H: Handshake>(&self, transport: Transport, router: Router, handshake: H) {
        let mut connections = JoinSet::new();
        let refused = LogThrottle::default();
        loop {
            let accepted = tokio::select! {
                accepted = self.socket.accept() => accepted,
                // Reap the tasks of closed connections.
                Some(_) = connections.join_next() => continue,
            };
            let stream = match accepted {
                Ok((stream, _)) => stream,
                Err(error) => {
                    // Either the client has already disconnected or file descriptors are temporarily
                    // exhausted.
                    tracing::debug!(%error, "a connection could not be accepted");
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                    continue;
                }
            };
            let Some(slot) = self.limit.acquire(&self.stop).await else {
                if let Some(left_out) = refused.pass() {
                    tracing::warn!(left_out, "connection refused: too many connections");
                }
                continue;
            };
            // Nagle's algorithm would delay small responses.
            drop(stream.set_nodelay(true));
            // Use TCP keepalive to detect dead clients, because HTTP/1 has no pings and a watch through the
            // JSON gateway may stay idle forever.
            let _best_effort = enable_tcp_keepalive(&stream);
            let (transport, router, handshake) = (transport.clone(), router.clone(), handshake.clone());
            let deadline = Instant::now() + self.first_request_max;
            connections.spawn(async move {
                if let Some((stream, peer)) = accept_stream(&handshake, stream, slot, deadline).await {
                    transport.serve(stream, peer, router).await;
                }
            });
        }
    }
}

/// Enables TCP keepalive to detect dead peers.
fn enable_tcp_keepalive(stream: &TcpStream) -> Result<(), rustix::io::Errno> {
    sockopt::set_tcp_keepidle(stream, TCP_KEEPALIVE_IDLE)?;
    sockopt::set_tcp_keepintvl(stream, TCP_PROBE_INTERVAL)?;
    sockopt::set_socket_keepalive(stream, true)
}

/// Performs the handshake. Returns `None` on failure, timeout or eviction.
async fn accept_stream<H: Handshake>(
    handshake: &H,
    stream: TcpStream,
    slot: Slot,
    deadline: Instant,
) -> Option<(WriteBuffer<Connection<H::Stream>>, Option<PeerInfo>)> {
    let close = slot.close.clone();
    let accepted = tokio::select! {
        accepted = timeout_at(deadline, handshake.accept(stream)) => accepted,
        () = close.cancelled() => return None,
    };
    match accepted {
        Ok(Ok((stream, peer))) => Some((WriteBuffer::new(Connection::new(stream, slot, deadline)), peer)),
        Ok(Err(error)) => {
            tracing::debug!(%error, "a handshake failed");
            None
        }
        Err(_elapsed) => None,
    }
}
