//! Serves one connection: TLS handshake, peer identification, then HTTP/1.1 or HTTP/2 requests.

use std::{convert::Infallible, net::SocketAddr, sync::Arc};

use api::certificates::Certificate;
use futures::FutureExt as _;
use hyper::{body::Incoming, rt::Executor, service::service_fn};
use hyper_util::{
    rt::{TokioIo, TokioTimer},
    server::conn::auto::Builder,
};
use listener::Permit;
use rustls_pki_types::CertificateDer;
use tasks::TaskSet;
use tokio::{
    io::{AsyncRead, AsyncWrite, Interest},
    net::TcpStream,
    sync::Notify,
};

use super::{HandlerChain, drain::Drain, throttle::Throttle, tls::Settings, write_coalescing::buffer_writes};
use crate::{
    authn::{Identity, Peer},
    dialer::NodeCertificate,
    inflight, limits,
    revocable::Revocable,
};

/// Per-connection state.
#[derive(Debug)]
pub struct Connection {
    /// The client identity established by the connection.
    pub peer: Peer,
    /// The client certificate, if one was presented.
    pub certificate: Option<Certificate>,
    /// When the client certificate or one of its CAs expires.
    pub not_after: Option<jiff::Timestamp>,
    /// Set if the client presented a node certificate and the connection can be upgraded.
    pub node: Option<NodeCertificate>,
    /// The peer address, or `None` for in-memory connections.
    pub remote: Option<SocketAddr>,
    /// Whether requests are nested in an outer request that has already passed priority and fairness.
    pub is_nested: bool,
    /// The client certificate chain, if one was presented.
    pub chain: Option<Arc<[CertificateDer<'static>]>>,
    /// Whether the connection came through the browser-facing listener; see [`frontend`](super::frontend).
    pub is_browser: bool,
    pub(super) throttle: Throttle,
    permit: Option<Permit>,
    close: Notify,
}

impl Connection {
    /// Creates an in-memory connection with a fixed identity.
    pub fn local(requester: Identity) -> Self {
        Self {
            peer: Peer::Fixed(requester),
            certificate: None,
            not_after: None,
            node: None,
            remote: None,
            is_nested: false,
            chain: None,
            is_browser: false,
            throttle: Throttle::default(),
            permit: None,
            close: Notify::new(),
        }
    }

    /// Attributes the connection to an authenticated user, for connection limits.
    pub fn belongs_to(&self, requester: &Identity) {
        if requester.is_anonymous() {
            return;
        }
        self.throttle.lift();
        if let Some(permit) = &self.permit {
            permit.establish_for(|| inflight::tenant(&requester.caller));
        }
    }

    /// Stops accepting new requests and lets in-flight ones finish.
    pub fn close_gracefully(&self) {
        self.close.notify_one();
    }

    /// Resolves when the connection is evicted to make room for another.
    async fn lost(&self) {
        match &self.permit {
            Some(permit) => permit.evicted().await,
            None => std::future::pending().await,
        }
    }
}

/// Performs the TLS handshake and serves until the connection is closed or evicted. A node's callback goes to
/// the dialer instead.
pub async fn serve_tls(
    chain: Arc<HandlerChain>,
    tls: Arc<Settings>,
    accepted: listener::Connection<TcpStream>,
) {
    let listener::Connection { stream, remote, permit } = accepted;
    let handshake = async {
        if has_given_up(&stream).await {
            return Err(std::io::Error::from(std::io::ErrorKind::UnexpectedEof));
        }
        match chain.dialer.tunnels.callbacks().intercept(stream).await? {
            Some(stream) => tls.acceptor.accept(stream).await.map(Some),
            None => Ok(None),
        }
    };
    let shaken = tokio::select! {
        shaken = tokio::time::timeout(limits::HANDSHAKE_TIMEOUT, handshake) => shaken,
        () = permit.evicted() => return,
        () = chain.lifecycle.closing.cancelled() => return,
    };
    let mut stream = match shaken {
        Ok(Ok(Some(stream))) => stream,
        Ok(Ok(None)) => return,
        Ok(Err(error)) => return tracing::debug!(%remote, %error, "the TLS handshake failed"),
        Err(_) => return tracing::debug!(%remote, "the TLS handshake timed out"),
    };
    let (peer, certificate) = tls.peer(stream.get_ref().1.peer_certificates().unwrap_or_default());
    let revoked = match &certificate {
        Some(certificate) => {
            let withdrawn = chain.authenticator.revocations.until_revoked(certificate.clone()).boxed();
            let presented = stream.get_ref().1.peer_certificates().unwrap_or_default().to_vec();
            futures::future::select(withdrawn, tls.clone().until_distrusted(presented).boxed())
                .map(drop)
                .boxed()
        }
        None => std::future::pending().boxed(),
    };
    let is_http2 = stream.get_ref().1.alpn_protocol() == Some(b"h2".as_slice());
    if !is_http2 {
        stream.get_mut().1.set_buffer_limit(Some(limits::HTTP1_TLS_BUFFER_BYTES_MAX));
    }
    let trusted = stream.get_ref().1.peer_certificates().filter(|_| certificate.is_some());
    let not_after = trusted.and_then(|chain| tls.expiry(chain));
    let node = if is_http2 { None } else { node_certificate(&peer, not_after) };
    let connection = Connection {
        peer,
        certificate,
        not_after,
        node,
        remote: Some(remote),
        is_nested: false,
        chain: trusted.map(Arc::from),
        is_browser: false,
        throttle: Throttle::unauthenticated(),
        permit: Some(permit),
        close: Notify::new(),
    };
    if let Peer::Certificate(requester) = &connection.peer {
        connection.belongs_to(requester);
    }
    let stream = Revocable::new(stream, revoked);
    if !is_http2 {
        // No write coalescing for HTTP/1.1: an upgrade moves the stream to another task, where nothing would
        // flush the buffer.
        return Box::pin(serve(chain, stream, connection)).await;
    }
    let (stream, flusher) = buffer_writes(stream);
    let mut serving = Box::pin(serve(chain, stream, connection));
    flusher.drive(serving.as_mut()).await;
}

fn node_certificate(peer: &Peer, not_after: Option<jiff::Timestamp>) -> Option<NodeCertificate> {
    let Peer::Certificate(requester) = peer else { return None };
    Some(NodeCertificate { node: requester.node()?.to_owned(), not_after: not_after? })
}

/// Waits for the client's first bytes and returns whether the client has already disconnected. If an
/// overloaded server spent time on TLS handshakes for such clients, the clients queued behind them would time
/// out too.
async fn has_given_up(stream: &TcpStream) -> bool {
    stream.ready(Interest::READABLE).await.is_ok_and(|ready| ready.is_read_closed())
}

/// Serves requests on any transport.
pub async fn serve(
    chain: Arc<HandlerChain>,
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
    from: Connection,
) {
    let from = Arc::new(from);
    let service = service_fn(|request: http::Request<Incoming>| {
        let charge = from.throttle.charge_request(&request);
        let mut request = request.map(tonic::body::Body::new);
        let drain = Drain::new(&mut request);
        let (chain, from) = (chain.clone(), from.clone());
        // Box the future so that its memory is freed when it completes. Otherwise, a watch's task would
        // retain that memory for the lifetime of the watch.
        Box::pin(async move {
            let mut response = chain.handle(&from, request).await;
            let unsent = from.throttle.charge_stream();
            // Draining the body needs the connection to be read.
            drop(charge);
            drain.finish(&mut response).await;
            if let Some(charge) = unsent {
                response = charge.hold_until_sent(response);
            }
            Ok::<_, Infallible>(response)
        })
    });
    let builder = builder(&chain.lifecycle.tasks);
    let connection =
        builder.serve_connection_with_upgrades(TokioIo::new(from.throttle.wrap(stream)), service);
    tokio::pin!(connection);
    let mut closing = false;
    let ended = loop {
        tokio::select! {
            ended = connection.as_mut() => break ended,
            () = chain.lifecycle.closing.cancelled(), if !closing => {
                closing = true;
                connection.as_mut().graceful_shutdown();
            }
            () = from.close.notified(), if !closing => {
                closing = true;
                connection.as_mut().graceful_shutdown();
            }
            () = chain.lifecycle.closed.cancelled() => return,
            () = from.lost() => return,
        }
    };
    if let Err(error) = ended {
        tracing::debug!(remote = ?from.remote, %error, "a connection ended");
    }
}

/// An executor that tracks HTTP/2 request tasks, so that shutdown waits for even canceled requests to write
/// their audit events.
#[derive(Clone)]
struct Tracked(TaskSet);

impl<F: Future<Output: Send> + Send + 'static> Executor<F> for Tracked {
    fn execute(&self, request: F) {
        self.0.spawn("request", request.map(drop));
    }
}

fn builder(tasks: &TaskSet) -> Builder<Tracked> {
    let mut builder = http_client::server::builder(Tracked(tasks.clone()), Some(limits::HTTP2_STREAMS_MAX));
    builder.http1().timer(TokioTimer::new()).header_read_timeout(limits::HEADER_TIMEOUT);
    builder
        .http2()
        // Use fixed flow control windows, because adaptive windows would send an HTTP/2 ping for every node
        // heartbeat.
        .initial_connection_window_size(limits::HTTP2_CONNECTION_WINDOW_BYTES)
        .initial_stream_window_size(limits::HTTP2_STREAM_WINDOW_BYTES)
        .max_header_list_size(limits::HEADER_LIST_BYTES_MAX)
        .keep_alive_interval(limits::KEEP_ALIVE_INTERVAL)
        .keep_alive_timeout(limits::KEEP_ALIVE_TIMEOUT);
    builder
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;

    use super::*;

    #[tokio::test]
    async fn a_disconnect_after_the_client_hello_is_detected() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let mut client = std::net::TcpStream::connect(listener.local_addr().unwrap()).unwrap();
        client.write_all(b"hello").unwrap();
        let (stream, _) = listener.accept().await.unwrap();
        assert!(!has_given_up(&stream).await);
        drop(client);
        let noticed = async {
            while !has_given_up(&stream).await {
                tokio::task::yield_now().await;
            }
        };
        tokio::time::timeout(limits::HANDSHAKE_TIMEOUT, noticed).await.unwrap();
    }
}
