//! Handles streaming HTTP requests: session lookup, protocol negotiation and connection upgrade.

use std::convert::Infallible;
use std::sync::Arc;

use bytes::Bytes;
use http::header::{CONNECTION, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_PROTOCOL, UPGRADE};
use http::{HeaderMap, HeaderName, HeaderValue, Request, Response, StatusCode};
use http_body_util::Full;
use hyper::body::Incoming;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use tokio::net::TcpStream;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::handshake::derive_accept_key;
use tokio_tungstenite::tungstenite::protocol::{Role, WebSocketConfig};
use tokio_util::sync::CancellationToken;

use super::channels::{self, Protocol};
use super::{Backend, Session, portforward, remotecommand, websocket};
use crate::limits::{WEBSOCKET_MESSAGE_BYTES_MAX, WEBSOCKET_READ_BYTES};

/// Stream protocols for exec and attach over SPDY.
const REMOTE_COMMAND_SPDY: &[&str] =
    &["v4.channel.k8s.io", "v3.channel.k8s.io", "v2.channel.k8s.io", "channel.k8s.io"];
/// The subprotocol that tunnels SPDY over WebSocket, for port forwarding.
const TUNNEL: &str = "SPDY/3.1+portforward.k8s.io";
/// Stream protocols for port-forward over SPDY.
const PORT_FORWARD_SPDY: &[&str] = &["portforward.k8s.io"];

const STREAM_PROTOCOL: HeaderName = HeaderName::from_static("x-stream-protocol-version");

type Reply = Response<Full<Bytes>>;

/// Responds to a request for a streaming URL, and serves the session on the upgraded connection.
pub type Handler = Arc<dyn Fn(Request<Incoming>) -> Response<Full<Bytes>> + Send + Sync>;

/// The protocol negotiated for an upgraded connection.
#[derive(Clone, Copy, Debug)]
enum Transport {
    /// SPDY streams.
    Spdy(&'static str),
    /// SPDY tunneled over WebSocket.
    Tunnel,
    /// Channels multiplexed over WebSocket.
    Channels(Protocol),
}

impl Transport {
    fn name(self) -> &'static str {
        match self {
            Self::Spdy(name) => name,
            Self::Tunnel => TUNNEL,
            Self::Channels(protocol) => protocol.name,
        }
    }

    /// Returns the supported protocols for a session, newest first.
    fn all(is_websocket: bool, is_port_forward: bool) -> Vec<Self> {
        let channels =
            |protocols: &[Protocol]| protocols.iter().copied().map(Self::Channels).collect::<Vec<_>>();
        let spdy = |names: &[&'static str]| names.iter().copied().map(Self::Spdy).collect::<Vec<_>>();
        match (is_websocket, is_port_forward) {
            (true, false) => channels(channels::REMOTE_COMMAND),
            (true, true) => [vec![Self::Tunnel], channels(channels::PORT_FORWARD)].concat(),
            (false, false) => spdy(REMOTE_COMMAND_SPDY),
            (false, true) => spdy(PORT_FORWARD_SPDY),
        }
    }
}

/// Returns a handler whose sessions end when `shutdown` is canceled.
pub(crate) fn handler(backend: Arc<dyn Backend>, shutdown: CancellationToken) -> Handler {
    Arc::new(move |request| handle(backend.clone(), request, shutdown.clone()))
}

/// Serves one connection until it is upgraded to a session.
pub async fn connection(backend: Arc<dyn Backend>, stream: TcpStream, shutdown: CancellationToken) {
    let service = hyper::service::service_fn(|request| {
        let (backend, shutdown) = (backend.clone(), shutdown.clone());
        async move { Ok::<_, Infallible>(handle(backend, request, shutdown)) }
    });
    let served = hyper::server::conn::http1::Builder::new()
        .serve_connection(TokioIo::new(stream), service)
        .with_upgrades();
    if let Err(error) = served.await {
        tracing::debug!(%error, "a streaming client disconnected early");
    }
}

fn handle(backend: Arc<dyn Backend>, mut request: Request<Incoming>, shutdown: CancellationToken) -> Reply {
    let Some(session) = backend.streaming().take(request.uri().path()) else {
        return refuse(StatusCode::NOT_FOUND, "this URL is invalid or has expired");
    };
    let upgrade = request.headers().get(UPGRADE).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let is_websocket = upgrade.eq_ignore_ascii_case("websocket");
    if !is_websocket && !upgrade.eq_ignore_ascii_case("SPDY/3.1") {
        return refuse(StatusCode::BAD_REQUEST, "upgrade to websocket or SPDY/3.1 is required");
    }
    let is_port_forward = matches!(session, Session::PortForward { .. });
    let header = if is_websocket { SEC_WEBSOCKET_PROTOCOL } else { STREAM_PROTOCOL };
    let supported = Transport::all(is_websocket, is_port_forward);
    let Some(transport) = choose(request.headers(), &header, &supported) else {
        let names: Vec<&str> = supported.iter().map(|transport| transport.name()).collect();
        return refuse(
            StatusCode::FORBIDDEN,
            &format!("no common protocol; supported: {}", names.join(", ")),
        );
    };
    let reply = accept(request.headers(), is_websocket, header, transport.name());
    if reply.status() == StatusCode::SWITCHING_PROTOCOLS {
        let upgraded = hyper::upgrade::on(&mut request);
        let running = run(backend.clone(), session, upgraded, transport);
        backend.tasks().spawn("streaming session", async move {
            tokio::select! {
                () = running => {}
                () = shutdown.cancelled() => {}
            }
        });
    }
    reply
}

/// Picks the first supported protocol that the client offers in any `name` header. An empty offer selects the
/// unnamed protocol, if supported.
fn choose(headers: &HeaderMap, name: &HeaderName, supported: &[Transport]) -> Option<Transport> {
    let values = headers.get_all(name).into_iter().filter_map(|value| value.to_str().ok());
    let mut offered: Vec<&str> =
        values.flat_map(|value| value.split(',')).map(str::trim).filter(|name| !name.is_empty()).collect();
    if offered.is_empty() {
        offered.push("");
    }
    let find = |name: &&str| supported.iter().find(|transport| transport.name() == *name).copied();
    // kube-apiserver handles these two itself, so their position in the offer does not matter.
    let preferred = ["v5.channel.k8s.io", TUNNEL].into_iter().filter(|name| offered.contains(name));
    preferred.chain(offered.iter().copied()).find_map(|name| find(&name))
}

fn accept(headers: &HeaderMap, is_websocket: bool, header: HeaderName, protocol: &'static str) -> Reply {
    let mut reply = Response::new(Full::default());
    *reply.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    let fields = reply.headers_mut();
    fields.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
    if !protocol.is_empty() {
        fields.insert(header, HeaderValue::from_static(protocol));
    }
    if !is_websocket {
        fields.insert(UPGRADE, HeaderValue::from_static("SPDY/3.1"));
        return reply;
    }
    fields.insert(UPGRADE, HeaderValue::from_static("websocket"));
    let key = headers.get(SEC_WEBSOCKET_KEY).map(|key| derive_accept_key(key.as_bytes()));
    match key.and_then(|key| HeaderValue::try_from(key).ok()) {
        Some(key) => {
            fields.insert(SEC_WEBSOCKET_ACCEPT, key);
            reply
        }
        None => refuse(StatusCode::BAD_REQUEST, "Sec-WebSocket-Key is missing"),
    }
}

fn refuse(status: StatusCode, reason: &str) -> Reply {
    let mut reply = Response::new(Full::from(format!("{reason}\n")));
    *reply.status_mut() = status;
    reply
}

async fn run(backend: Arc<dyn Backend>, session: Session, upgraded: OnUpgrade, transport: Transport) {
    let mut upgraded = match upgraded.await {
        Ok(upgraded) => TokioIo::new(upgraded),
        Err(error) => return tracing::debug!(%error, "a client disconnected before the upgrade"),
    };
    match (session, transport) {
        (Session::PortForward { sandbox, .. }, Transport::Spdy(_)) => {
            return portforward::serve(&*backend, &sandbox, upgraded).await;
        }
        (Session::PortForward { sandbox, .. }, Transport::Tunnel) => {
            let inner = websocket::tunnel(websocket_of(upgraded).await);
            return portforward::serve(&*backend, &sandbox, inner).await;
        }
        (Session::PortForward { sandbox, ports }, Transport::Channels(protocol)) => {
            let socket = websocket_of(&mut upgraded).await;
            portforward::serve_channels(&*backend, &sandbox, &ports, socket, protocol).await;
        }
        (session, Transport::Channels(protocol)) => {
            remotecommand::serve_websocket(&*backend, session, websocket_of(&mut upgraded).await, protocol)
                .await;
        }
        (session, Transport::Spdy(_) | Transport::Tunnel) => {
            return remotecommand::serve_spdy(&*backend, session, upgraded, transport.name()).await;
        }
    }
    http_client::relay::close(&mut upgraded).await;
}

async fn websocket_of<S: http_client::Stream>(upgraded: S) -> WebSocketStream<S> {
    let config = WebSocketConfig::default()
        .read_buffer_size(WEBSOCKET_READ_BYTES)
        .max_message_size(Some(WEBSOCKET_MESSAGE_BYTES_MAX))
        .max_frame_size(Some(WEBSOCKET_MESSAGE_BYTES_MAX));
    WebSocketStream::from_raw_socket(upgraded, Role::Server, Some(config)).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_order_of_the_offer_decides() {
        for (is_websocket, offer, expected) in [
            (true, "other, base64.channel.k8s.io, v4.channel.k8s.io", "base64.channel.k8s.io"),
            (true, "v4.channel.k8s.io, v5.channel.k8s.io", "v5.channel.k8s.io"),
            (false, "v5.channel.k8s.io, v4.channel.k8s.io", "v4.channel.k8s.io"),
            (false, "v2.channel.k8s.io, channel.k8s.io", "v2.channel.k8s.io"),
        ] {
            let mut headers = HeaderMap::new();
            headers.insert(STREAM_PROTOCOL, HeaderValue::from_static(offer));
            let chosen = choose(&headers, &STREAM_PROTOCOL, &Transport::all(is_websocket, false));
            assert_eq!(chosen.map(Transport::name), Some(expected));
        }
    }
}
