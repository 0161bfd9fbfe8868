//! Tunnels a byte stream through binary WebSocket messages, as kubectl does for SPDY.

use std::{future::ready, io};

use bytes::Bytes;
use futures::{SinkExt, StreamExt};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_util::io::{CopyToBytes, SinkWriter, StreamReader};

/// Returns the byte stream. Each write is one message, and a shutdown closes the WebSocket.
pub fn tunnel<S: AsyncRead + AsyncWrite + Unpin>(socket: WebSocketStream<S>) -> impl AsyncRead + AsyncWrite {
    let payloads = socket
        .sink_map_err(io::Error::other)
        .with(|bytes| ready(io::Result::Ok(Message::Binary(bytes))))
        .map(|message| message.map(payload).map_err(io::Error::other));
    SinkWriter::new(StreamReader::new(CopyToBytes::new(payloads)))
}

fn payload(message: Message) -> Bytes {
    if message.is_binary() { message.into_data() } else { Bytes::new() }
}
