//! Server-to-client WebSockets: logs and watches for clients, such as browsers, that cannot read an unbounded
//! HTTP response.
//!
//! Client messages are ignored. Exec, attach and port-forward are bidirectional and are proxied to the node
//! agent instead (see [`connect`](crate::connect)).

use api::{Reason, Status};
use base64::{Engine, engine::general_purpose::STANDARD};
use bytes::Bytes;
use futures::{SinkExt, Stream, StreamExt};
use http::{HeaderMap, HeaderValue, Request, StatusCode, header};
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use tokio_tungstenite::{
    WebSocketStream,
    tungstenite::{
        Message,
        handshake::derive_accept_key,
        protocol::{CloseFrame, Role, WebSocketConfig, frame::coding::CloseCode},
    },
};
use tonic::body::Body as RequestBody;

use crate::{
    connect::tunnel,
    context::Context,
    limits,
    reply::{self, Reply},
};

/// Upstream's byte stream subprotocols, and whether each uses binary messages. The default is binary.
const STREAM: [(&str, bool); 3] = [("", true), ("binary.k8s.io", true), ("base64.binary.k8s.io", false)];

/// The prefix of the subprotocol that carries a bearer token.
pub const BEARER: &str = "base64url.bearer.authorization.k8s.io.";

/// Whether the headers request a WebSocket upgrade.
pub fn is_wanted(headers: &HeaderMap) -> bool {
    let websocket =
        headers.get(header::UPGRADE).is_some_and(|v| v.as_bytes().eq_ignore_ascii_case(b"websocket"));
    websocket && tunnel::is_upgrade(headers)
}

/// Returns the client's offered subprotocols in order, excluding the bearer token.
pub fn offered_subprotocols(headers: &HeaderMap) -> Vec<String> {
    let values = headers.get_all(header::SEC_WEBSOCKET_PROTOCOL).iter().filter_map(|v| v.to_str().ok());
    let all = values.flat_map(|value| value.split(',')).map(str::trim);
    all.filter(|protocol| !protocol.is_empty() && !protocol.starts_with(BEARER)).map(str::to_owned).collect()
}

/// Negotiates the subprotocol for a byte stream, and returns whether its messages are binary.
fn of_stream(headers: &HeaderMap) -> Result<(&'static str, bool), Status> {
    let mut offered = offered_subprotocols(headers);
    if offered.is_empty() {
        offered.push(String::new());
    }
    let known = |name: &String| STREAM.into_iter().find(|(known, _)| known == name);
    offered.iter().find_map(known).ok_or_else(|| {
        let known = STREAM.map(|(name, _)| name).join(" ");
        let message =
            format!("requested protocol(s) are not supported: [{}]; supports [{known}]", offered.join(" "));
        Status::failure(Reason::Forbidden, message)
    })
}

/// Builds a text message if `is_text` is set and the bytes are UTF-8, and a binary message otherwise.
pub fn message(bytes: Bytes, is_text: bool) -> Message {
    if is_text && let Ok(text) = std::str::from_utf8(&bytes) {
        return Message::Text(text.into());
    }
    Message::Binary(bytes)
}

/// Streams bytes over a WebSocket. An initial empty message tells the client that the connection is
/// established.
pub fn send_bytes<E: Send + 'static>(
    context: &Context,
    request: Request<RequestBody>,
    bytes: impl Stream<Item = Result<Bytes, E>> + Send + 'static,
) -> Reply {
    let (protocol, is_binary) = of_stream(&context.headers)?;
    let encode = move |piece: Bytes| match is_binary {
        true => Message::Binary(piece),
        false => Message::Text(STANDARD.encode(piece).into()),
    };
    let pieces = bytes
        .take_while(|piece| std::future::ready(piece.is_ok()))
        .filter_map(|piece| std::future::ready(piece.ok()));
    let all = futures::stream::iter([Bytes::new()]).chain(pieces).map(encode);
    send(context, request, protocol, all)
}

/// Accepts a WebSocket and sends `messages` until the stream ends or the client disconnects.
pub fn send(
    context: &Context,
    mut request: Request<RequestBody>,
    protocol: &str,
    messages: impl Stream<Item = Message> + Send + 'static,
) -> Reply {
    let key = request.headers().get(header::SEC_WEBSOCKET_KEY);
    let key = key.ok_or_else(|| Status::bad_request("Sec-WebSocket-Key is missing"))?;
    let accept = HeaderValue::try_from(derive_accept_key(key.as_bytes())).map_err(Status::internal)?;
    let upgrade = hyper::upgrade::on(&mut request);
    let mut response = reply::empty(StatusCode::SWITCHING_PROTOCOLS.as_u16());
    let upgrade_guard = reply::UpgradeGuard::default();
    response.extensions_mut().insert(upgrade_guard.clone());
    context.lifecycle.tasks.spawn_until_stopped("WebSocket", async move {
        run(upgrade, messages).await;
        drop(upgrade_guard);
    });
    let headers = response.headers_mut();
    headers.clear();
    headers.insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
    headers.insert(header::UPGRADE, HeaderValue::from_static("websocket"));
    headers.insert(header::SEC_WEBSOCKET_ACCEPT, accept);
    if let Ok(protocol) = HeaderValue::from_str(protocol)
        && !protocol.is_empty()
    {
        headers.insert(header::SEC_WEBSOCKET_PROTOCOL, protocol);
    }
    Ok(response)
}

async fn run(upgrade: OnUpgrade, messages: impl Stream<Item = Message> + Send) {
    let mut stream = match upgrade.await {
        Ok(stream) => TokioIo::new(stream),
        Err(error) => return tracing::debug!(%error, "an upgrade was not completed"),
    };
    let config = WebSocketConfig::default()
        .max_message_size(Some(limits::WEBSOCKET_MESSAGE_BYTES_MAX))
        .max_frame_size(Some(limits::WEBSOCKET_MESSAGE_BYTES_MAX));
    let socket = WebSocketStream::from_raw_socket(&mut stream, Role::Server, Some(config)).await;
    let (mut to_client, mut from_client) = socket.split();
    let gone = async { while let Some(Ok(_ignored)) = from_client.next().await {} };
    let sending = async {
        let mut messages = std::pin::pin!(messages);
        while let Some(message) = messages.next().await {
            if to_client.send(message).await.is_err() {
                return;
            }
        }
        let close = CloseFrame { code: CloseCode::Normal, reason: "".into() };
        // The client may have disconnected.
        let _ = to_client.send(Message::Close(Some(close))).await;
    };
    tokio::select! {
        () = gone => return,
        () = sending => {}
    }
    drop((to_client, from_client));
    http_client::relay::close(&mut stream).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(protocols: &str) -> HeaderMap {
        HeaderMap::from_iter([(header::SEC_WEBSOCKET_PROTOCOL, protocols.parse().unwrap())])
    }

    #[test]
    fn the_first_supported_subprotocol_is_selected() {
        assert_eq!(of_stream(&HeaderMap::new()).unwrap(), ("", true));
        assert_eq!(of_stream(&headers("binary.k8s.io")).unwrap(), ("binary.k8s.io", true));
        let with_token = format!("{BEARER}eA, other, base64.binary.k8s.io");
        assert_eq!(of_stream(&headers(&with_token)).unwrap(), ("base64.binary.k8s.io", false));
        assert_eq!(of_stream(&headers("channel.k8s.io")).unwrap_err().code, 403);
    }
}
