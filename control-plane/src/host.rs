//! Hooks for running a server on a caller-provided network and disks, as the cluster simulation does.

use std::{io, net::SocketAddr};

use apiserver::Transport;
use futures::future::BoxFuture;
use operations::presence::Connect;
use tokio::net::TcpStream;

/// The environment of a server that opens no sockets and starts no threads; see
/// [`Builder::host`](crate::Builder::host).
#[derive(Clone)]
pub struct Host {
    /// The store's database, disk and outgoing connections. Store members do not use TLS, so the embedding
    /// host must secure the network.
    pub store: store::Dependencies,
    /// Connects to another API server to probe its liveness. `ConnectionRefused` means that it has exited.
    pub connect: Connect,
}

/// The [`Connect`] implementation that opens real TCP connections.
pub(crate) fn connect(address: SocketAddr) -> BoxFuture<'static, io::Result<Box<dyn Transport>>> {
    Box::pin(async move { Ok(Box::new(TcpStream::connect(address).await?) as Box<dyn Transport>) })
}
