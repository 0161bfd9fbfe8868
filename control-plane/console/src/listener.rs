//! The console listener: connection limits, TLS and HTTP.

use std::{convert::Infallible, net::SocketAddr, sync::Arc};

use apiserver::frontend::{Revocable, Throttle};
use futures::{FutureExt as _, TryFutureExt as _};
use hyper::{server::conn::http1, service::service_fn};
use hyper_util::rt::{TokioExecutor, TokioIo, TokioTimer};
use listener::{Connection, Limits, Listener, Permit};
use tokio::net::{TcpListener, TcpStream};
use tokio_util::sync::CancellationToken;
use tracing::{debug, info, warn};

use crate::{
    limits,
    site::{Peer, Site},
};

/// Binds the address, retrying until it is free. Servers on one machine can therefore share an address: when
/// one exits, another takes over.
pub(crate) async fn bind(address: SocketAddr) -> TcpListener {
    let (mut has_warned, mut backoff) = (false, retry::FAILOVER.backoff());
    loop {
        match TcpListener::bind(address).await {
            Ok(listener) => {
                info!(address = %listener.local_addr().unwrap_or(address), "console listening");
                return listener;
            }
            Err(error) if !std::mem::replace(&mut has_warned, true) => {
                warn!(%address, %error, "failed to bind the console address; retrying");
            }
            Err(_) => {}
        }
        backoff.wait().await;
    }
}

/// Accepts connections forever. Open connections are closed when `stop` is canceled.
pub(crate) async fn accept(socket: TcpListener, site: Arc<Site>, stop: &CancellationToken) {
    let pending_max = limits::UNAUTHENTICATED_CONNECTIONS_MAX;
    let all = Limits::evicting(pending_max + limits::USER_CONNECTIONS_MAX);
    let mut listener = Listener::new(socket, Limits { pending_max, reserves_files: true, ..all });
    loop {
        let Connection { stream, remote, permit } = listener.next().await;
        let throttle = Throttle::unauthenticated();
        let peer = Peer { remote, permit: permit.clone(), throttle, cut: stop.child_token() };
        let stream = bounded(stream, permit, peer.cut.clone());
        tasks::detach("console connection", serve(site.clone(), stream, Arc::new(peer)));
    }
}

/// Wraps a stream so that it counts toward the connection limits, even after a protocol upgrade. The stream
/// fails when the connection is evicted or `cut` is canceled. Dropping the stream cancels `cut`.
fn bounded(stream: TcpStream, permit: Permit, cut: CancellationToken) -> Revocable<TcpStream> {
    let guard = cut.clone().drop_guard();
    let revoked = async move {
        let _guard = guard;
        cut.run_until_cancelled(permit.evicted()).await;
    };
    Revocable::new(stream, revoked.boxed())
}

async fn serve(site: Arc<Site>, stream: Revocable<TcpStream>, peer: Arc<Peer>) {
    let remote = peer.remote;
    let handshake = tokio::time::timeout(limits::HANDSHAKE_TIMEOUT, site.frontend.acceptor().accept(stream));
    let Ok(Ok(stream)) = handshake.await else {
        return debug!(%remote, "console TLS handshake failed");
    };
    let is_http2 = stream.get_ref().1.alpn_protocol() == Some(b"h2".as_slice());
    let (throttle, permit) = (peer.throttle.clone(), peer.permit.clone());
    let service =
        service_fn(move |request| site.clone().handle(peer.clone(), request).map(Ok::<_, Infallible>));
    let serving = if is_http2 {
        let mut builder =
            http_client::server::builder(TokioExecutor::new(), Some(limits::STREAMS_MAX)).http2_only();
        builder
            .http2()
            .max_header_list_size(limits::HEAD_BYTES_MAX)
            .keep_alive_interval(limits::IDLE_TIMEOUT);
        builder.serve_connection(TokioIo::new(throttle.wrap(stream)), service).into_owned().boxed()
    } else {
        http1::Builder::new()
            .timer(TokioTimer::new())
            .header_read_timeout(limits::IDLE_TIMEOUT)
            .max_buf_size(limits::HEAD_BYTES_MAX as usize)
            .serve_connection(TokioIo::new(stream), service)
            .with_upgrades()
            .err_into()
            .boxed()
    };
    tokio::select! {
        served = serving => {
            if let Err(error) = served {
                debug!(%remote, %error, "console connection closed with an error");
            }
        }
        // The stream reports an eviction only when it is used, and a throttled stream is not read.
        () = permit.evicted() => {}
    }
}
