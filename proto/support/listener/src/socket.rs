//! Sources of connections, and the handling of their errors.

use std::{
    io,
    net::{Ipv4Addr, SocketAddr},
    os::fd::{AsRawFd as _, RawFd},
};

use futures::Stream;
use rustix::net::sockopt;
use tokio::net::{TcpListener, TcpStream, UnixListener, UnixStream};

use crate::limits;

/// A source of connections.
pub trait Socket: Send + Sync {
    /// An accepted connection.
    type Stream: Send;

    /// Accepts one connection, and returns it with the client's address. Must be cancel-safe.
    fn try_accept(&self) -> impl Future<Output = io::Result<(Self::Stream, SocketAddr)>> + Send;

    /// Returns a connection's file descriptor, for [`Limits::reserves_files`](crate::Limits::reserves_files).
    fn descriptor(_stream: &Self::Stream) -> Option<RawFd> {
        None
    }
}

/// Connections have `TCP_NODELAY` and TCP keepalive enabled.
impl Socket for TcpListener {
    type Stream = TcpStream;

    async fn try_accept(&self) -> io::Result<(TcpStream, SocketAddr)> {
        let (stream, remote) = self.accept().await?;
        // This fails only if the connection is already closed.
        _ = configure(&stream);
        Ok((stream, remote))
    }

    fn descriptor(stream: &TcpStream) -> Option<RawFd> {
        Some(stream.as_raw_fd())
    }
}

/// All clients have the loopback address.
impl Socket for UnixListener {
    type Stream = UnixStream;

    async fn try_accept(&self) -> io::Result<(UnixStream, SocketAddr)> {
        Ok((self.accept().await?.0, (Ipv4Addr::LOCALHOST, 0).into()))
    }
}

/// Waits for a connection without counting it, for a socket that only root can reach or a server that has its
/// own admission control. Retries after errors. Cancel-safe.
pub async fn accept_unlimited<S: Socket>(socket: &S) -> (S::Stream, SocketAddr) {
    let (mut backoff, mut has_warned) = (retry::FAILOVER.backoff(), false);
    loop {
        match socket.try_accept().await {
            Ok(accepted) => return accepted,
            Err(error) if !std::mem::replace(&mut has_warned, true) => {
                tracing::warn!(%error, "failed to accept a connection; retrying");
            }
            Err(_) => {}
        }
        // File descriptors are probably exhausted, and the socket stays readable until some are closed.
        backoff.wait().await;
    }
}

/// Returns the connections of [`accept_unlimited`] as the incoming stream of a tonic server. The stream never
/// fails or ends.
pub fn incoming_unlimited<S: Socket>(socket: S) -> impl Stream<Item = io::Result<S::Stream>> + Send {
    futures::stream::unfold(socket, |socket| async move {
        let (stream, _) = accept_unlimited(&socket).await;
        Some((Ok(stream), socket))
    })
}

/// Disables Nagle's algorithm, which would delay small responses, and enables keepalive. Nothing else detects
/// that the client of an idle HTTP/1 watch or exec session has disappeared.
fn configure(stream: &TcpStream) -> io::Result<()> {
    stream.set_nodelay(true)?;
    sockopt::set_tcp_keepidle(stream, limits::TCP_KEEPALIVE_IDLE)?;
    sockopt::set_tcp_keepintvl(stream, limits::TCP_KEEPALIVE_INTERVAL)?;
    Ok(sockopt::set_socket_keepalive(stream, true)?)
}
