//! The TCP proxies of a test cluster: a load balancer for clients, and links between store members that can
//! be cut.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::{Ipv4Addr, SocketAddr},
};

use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::{
    io::{copy, copy_bidirectional, sink},
    net::{TcpListener, TcpSocket, TcpStream},
    sync::watch,
    task::JoinSet,
};
use tonic::transport::{Channel, Endpoint};

use super::limits;
use crate::limits::CLUSTER_SERVERS_MAX;

/// The indices of the servers that are cut off from the rest.
pub(super) type Partition = BTreeSet<usize>;

/// The function with which each server connects to its peers. Each server needs its own, because a function
/// pointer cannot capture the index.
pub(super) const DIALERS: [raft::Dial; CLUSTER_SERVERS_MAX] =
    [dial::<0>, dial::<1>, dial::<2>, dial::<3>, dial::<4>, dial::<5>, dial::<6>, dial::<7>, dial::<8>];

/// The server index for the source port of each connection that a [`link`] has yet to accept. Source
/// addresses cannot identify servers, because macOS has only one IPv4 loopback address.
static SOURCES: Mutex<BTreeMap<u16, usize>> = Mutex::new(BTreeMap::new());

fn dial<const INDEX: usize>(endpoint: Endpoint) -> Channel {
    dial_from(INDEX, &endpoint)
}

fn dial_from(index: usize, endpoint: &Endpoint) -> Channel {
    endpoint.connect_with_connector_lazy(tower::service_fn(move |peer: http::Uri| async move {
        let peer = peer.authority().map_or("", |peer| peer.as_str()).parse().map_err(io::Error::other)?;
        let socket = TcpSocket::new_v4()?;
        socket.set_nodelay(true)?;
        socket.bind((Ipv4Addr::LOCALHOST, 0).into())?;
        SOURCES.lock().insert(socket.local_addr()?.port(), index);
        socket.connect(peer).await.map(TokioIo::new)
    }))
}

/// A reserved port. A server can listen on it, and the kernel assigns it to no other socket while that server
/// is down. Only Linux allows that. macOS assigns ports sequentially, so it rarely reuses a released one.
pub(super) struct Port {
    pub(super) address: SocketAddr,
    _reservation: Option<TcpSocket>,
}

impl Port {
    pub(super) fn on_loopback() -> io::Result<Self> {
        Self::reserve((Ipv4Addr::LOCALHOST, 0).into())
    }

    pub(super) fn reserve(address: SocketAddr) -> io::Result<Self> {
        let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
        socket.set_reuseaddr(true)?;
        socket.bind(address)?;
        Ok(Self { address: socket.local_addr()?, _reservation: cfg!(target_os = "linux").then_some(socket) })
    }
}

/// Forwards new connections to the current backends, round robin.
pub(super) async fn balance(listener: TcpListener, backends: watch::Receiver<Vec<SocketAddr>>) {
    let mut connections = JoinSet::new();
    for turn in 0_usize.. {
        let (mut stream, _) = accept(&listener, &mut connections).await;
        let backends = backends.borrow();
        if let Some(backend) = turn.checked_rem(backends.len()).map(|index| backends[index]) {
            connections.spawn(async move { _ = forward(&mut stream, backend).await });
        }
    }
}

/// Forwards peer connections to the server with this index. Traffic that crosses the partition is silently
/// discarded.
pub(super) async fn link(
    listener: TcpListener,
    index: usize,
    target: SocketAddr,
    partition: watch::Receiver<Partition>,
) {
    let mut connections = JoinSet::new();
    loop {
        let (mut stream, from) = accept(&listener, &mut connections).await;
        // A client that is not a member counts as the first server.
        let source = SOURCES.lock().remove(&from.port()).unwrap_or(0);
        let is_cut = move |side: &Partition| side.contains(&source) != side.contains(&index);
        let mut partition = partition.clone();
        connections.spawn(async move {
            tokio::select! {
                biased;
                _ = partition.wait_for(is_cut) => {}
                _ = forward(&mut stream, target) => return,
            }
            // Discard this connection's traffic during the partition. Close it once the partition heals,
            // because its stream has lost data.
            let mut discarded = sink();
            tokio::select! {
                _ = partition.wait_for(|side| !is_cut(side)) => {}
                _ = copy(&mut stream, &mut discarded) => {}
            }
        });
    }
}

async fn accept(listener: &TcpListener, connections: &mut JoinSet<()>) -> (TcpStream, SocketAddr) {
    loop {
        while connections.try_join_next().is_some() {}
        if connections.len() < limits::CONNECTIONS_MAX
            && let Ok(accepted) = listener.accept().await
        {
            return accepted;
        }
        tokio::time::sleep(limits::POLL).await;
    }
}

async fn forward(client: &mut TcpStream, target: SocketAddr) -> io::Result<()> {
    let mut server = TcpStream::connect(target).await?;
    client.set_nodelay(true)?;
    server.set_nodelay(true)?;
    copy_bidirectional(client, &mut server).await.map(drop)
}
