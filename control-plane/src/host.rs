//! What a program supplies that runs a server on its own network and disks, as the simulation of the whole cluster does.

use std::net::SocketAddr;

use futures::future::BoxFuture;

/// Tries whether an address takes connections.
pub(crate) type Probe = fn(SocketAddr) -> BoxFuture<'static, bool>;

/// The surroundings of a server that opens no socket and starts no thread; see
/// [`ControlPlane::start_on`](crate::ControlPlane::start_on).
pub struct Host {
    /// Database, disk and outgoing connections of the store. Its members use no TLS: securing the network is up to the host.
    pub store: store::Seams,
    /// Tries whether another API server takes connections at this address.
    pub is_listening: Probe,
}
