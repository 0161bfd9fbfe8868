//! What a program supplies that runs a server on its own network and disks, as the simulation of the whole cluster does.

use std::{io, net::SocketAddr};

use apiserver::Transport;
use futures::future::BoxFuture;
use operations::{backup::probe::Dialer, presence::Connect};
use tokio::net::TcpStream;

/// The surroundings of a server that opens no socket and starts no thread; see
/// [`Builder::host`](crate::Builder::host).
#[derive(Clone)]
pub struct Host {
    /// Database, disk and outgoing connections of the store. Its members use no TLS: securing the network is up to the host.
    pub store: store::Seams,
    /// Connects to another API server, to learn whether it is alive. `ConnectionRefused` means that it has ended.
    pub connect: Connect,
}

impl Host {
    pub(crate) fn dialer(&self) -> Dialer {
        Dialer::Hosted { connect: self.connect, dial: self.store.raft.dial }
    }
}

/// The [`Connect`] of this machine's network.
pub(crate) fn connect(address: SocketAddr) -> BoxFuture<'static, io::Result<Box<dyn Transport>>> {
    Box::pin(async move { Ok(Box::new(TcpStream::connect(address).await?) as Box<dyn Transport>) })
}
