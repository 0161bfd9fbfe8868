//! The console's port: connections, their bounds, TLS and HTTP.

use std::{convert::Infallible, net::SocketAddr, sync::Arc};

use apiserver::frontend::{ConnectionPermit, Connections, Revocable};
use futures::FutureExt as _;
use hyper::{
    server::conn::{http1, http2},
    service::service_fn,
};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use tokio::{
    net::{TcpListener, TcpStream},
    sync::{OwnedSemaphorePermit, Semaphore},
};
use tokio_util::sync::CancellationToken;
use tracing::{debug, info, warn};

use crate::{
    limits,
    site::{Peer, Site},
};

/// Listens as soon as the address is free. So the servers of one machine can be given the same one: when one ends, the next takes over.
pub(crate) async fn bind(address: SocketAddr) -> TcpListener {
    let mut has_warned = false;
    loop {
        match TcpListener::bind(address).await {
            Ok(listener) => {
                info!(address = %listener.local_addr().unwrap_or(address), "the console listens");
                return listener;
            }
            Err(error) if !std::mem::replace(&mut has_warned, true) => {
                warn!(%address, %error, "the console cannot listen, and keeps trying");
            }
            Err(_) => {}
        }
        tokio::time::sleep(limits::LISTEN_RETRY).await;
    }
}

/// Accepts connections, and never ends. They are cut off at `stop`.
pub(crate) async fn accept(listener: TcpListener, site: Arc<Site>, stop: &CancellationToken) {
    let connections = Connections::with_limits(limits::STRANGERS_MAX, limits::USER_CONNECTIONS_MAX);
    let sockets = Arc::new(Semaphore::new(limits::SOCKETS_MAX));
    while let Ok(socket) = sockets.clone().acquire_owned().await {
        match listener.accept().await {
            Ok((stream, remote)) => {
                let permit = Arc::new(connections.enter(remote.ip()));
                let peer = Peer { remote, permit: permit.clone(), cut: stop.child_token() };
                let stream = bounded(stream, socket, permit, peer.cut.clone());
                tokio::spawn(serve(site.clone(), stream, Arc::new(peer)));
            }
            Err(error) => {
                warn!(%error, "a connection to the console was not accepted");
                tokio::time::sleep(limits::LISTEN_RETRY).await;
            }
        }
    }
}

/// A stream that holds its place, also after an upgrade, and breaks when it loses the place or at `cut`. Its end cancels `cut`.
fn bounded(
    stream: TcpStream,
    socket: OwnedSemaphorePermit,
    permit: Arc<ConnectionPermit>,
    cut: CancellationToken,
) -> Revocable<TcpStream> {
    // Only a connection that is gone already refuses this.
    _ = stream.set_nodelay(true);
    let held = (socket, cut.clone().drop_guard());
    let revoked = async move {
        let _held = held;
        cut.run_until_cancelled(permit.lost()).await;
    };
    Revocable::new(stream, revoked.boxed())
}

async fn serve(site: Arc<Site>, stream: Revocable<TcpStream>, peer: Arc<Peer>) {
    let remote = peer.remote;
    let handshake = tokio::time::timeout(limits::HANDSHAKE_TIMEOUT, site.frontend.acceptor().accept(stream));
    let Ok(Ok(stream)) = handshake.await else {
        return debug!(%remote, "a TLS handshake with the console failed");
    };
    let is_http2 = stream.get_ref().1.alpn_protocol() == Some(b"h2".as_slice());
    let service =
        service_fn(move |request| site.clone().answer(peer.clone(), request).map(Ok::<_, Infallible>));
    let serving = if is_http2 {
        http2::Builder::new(TokioExecutor::new())
            .timer(TokioTimer::new())
            .max_concurrent_streams(limits::STREAMS_MAX)
            .max_header_list_size(limits::HEAD_BYTES_MAX)
            .keep_alive_interval(limits::IDLE_TIMEOUT)
            .serve_connection(TokioIo::new(stream), service)
            .boxed()
    } else {
        http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(limits::IDLE_TIMEOUT)
            .max_buf_size(limits::HEAD_BYTES_MAX as usize)
            .serve_connection(TokioIo::new(stream), service)
            .with_upgrades()
            .boxed()
    };
    if let Err(error) = serving.await {
        debug!(%remote, %error, "a connection to the console ended");
    }
}
