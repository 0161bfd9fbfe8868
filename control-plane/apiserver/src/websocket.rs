//! WebSockets that only tell: logs and watches for clients that cannot read an endless answer, such as browsers.
//!
//! What the client sends is ignored. Exec, attach and port-forward are conversations, and those are between client and node
//! agent (see [`connect`](crate::connect)).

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
    audit::Conversation,
    connect::tunnel,
    context::Context,
    limits,
    reply::{self, Reply},
};

/// Sub-protocols of a stream of bytes, as upstream has them; none offered means binary messages.
const STREAM: [(&str, bool); 3] = [("", true), ("binary.k8s.io", true), ("base64.binary.k8s.io", false)];

/// Before a token in the list of sub-protocols.
pub const BEARER: &str = "base64url.bearer.authorization.k8s.io.";

/// Whether a client asks for a WebSocket.
pub fn is_wanted(headers: &HeaderMap) -> bool {
    let websocket =
        headers.get(header::UPGRADE).is_some_and(|v| v.as_bytes().eq_ignore_ascii_case(b"websocket"));
    websocket && tunnel::is_upgrade(headers)
}

/// The sub-protocols that a client offers, in its order, without the one that carries its token.
pub fn offered(headers: &HeaderMap) -> Vec<String> {
    let values = headers.get_all(header::SEC_WEBSOCKET_PROTOCOL).iter().filter_map(|v| v.to_str().ok());
    let all = values.flat_map(|value| value.split(',')).map(str::trim);
    all.filter(|protocol| !protocol.is_empty() && !protocol.starts_with(BEARER)).map(str::to_owned).collect()
}

/// The sub-protocol for a stream of bytes, and whether its messages are binary.
fn of_stream(headers: &HeaderMap) -> Result<(&'static str, bool), Status> {
    let mut offered = offered(headers);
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

/// One message.
pub fn message(bytes: Bytes, is_text: bool) -> Message {
    if is_text && let Ok(text) = std::str::from_utf8(&bytes) {
        return Message::Text(text.into());
    }
    Message::Binary(bytes)
}

/// Sends a stream of bytes, begun by an empty message that tells the client that the connection stands.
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

/// Accepts a WebSocket and sends `messages` until they or the client end.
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
    let conversation = Conversation::default();
    response.extensions_mut().insert(conversation.clone());
    let closed = context.lifecycle.closed.clone();
    context.lifecycle.tasks.spawn(async move {
        tokio::select! {
            () = closed.cancelled() => {}
            () = run(upgrade, messages) => {}
        }
        drop(conversation);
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
    let stream = match upgrade.await {
        Ok(stream) => TokioIo::new(stream),
        Err(error) => return tracing::debug!(%error, "an upgrade was not completed"),
    };
    let config = WebSocketConfig::default()
        .max_message_size(Some(limits::WEBSOCKET_MESSAGE_BYTES_MAX))
        .max_frame_size(Some(limits::WEBSOCKET_MESSAGE_BYTES_MAX));
    let socket = WebSocketStream::from_raw_socket(stream, Role::Server, Some(config)).await;
    let (mut to_client, mut from_client) = socket.split();
    let gone = async { while let Some(Ok(_ignored)) = from_client.next().await {} };
    let told = async {
        let mut messages = std::pin::pin!(messages);
        while let Some(message) = messages.next().await {
            if to_client.send(message).await.is_err() {
                return;
            }
        }
        let close = CloseFrame { code: CloseCode::Normal, reason: "".into() };
        // The client may be gone.
        let _ = to_client.send(Message::Close(Some(close))).await;
    };
    tokio::select! {
        () = gone => {}
        () = told => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(protocols: &str) -> HeaderMap {
        HeaderMap::from_iter([(header::SEC_WEBSOCKET_PROTOCOL, protocols.parse().unwrap())])
    }

    #[test]
    fn the_first_protocol_that_is_known_is_spoken() {
        assert_eq!(of_stream(&HeaderMap::new()).unwrap(), ("", true));
        assert_eq!(of_stream(&headers("binary.k8s.io")).unwrap(), ("binary.k8s.io", true));
        let with_token = format!("{BEARER}eA, other, base64.binary.k8s.io");
        assert_eq!(of_stream(&headers(&with_token)).unwrap(), ("base64.binary.k8s.io", false));
        assert_eq!(of_stream(&headers("channel.k8s.io")).unwrap_err().code, 403);
    }
}
