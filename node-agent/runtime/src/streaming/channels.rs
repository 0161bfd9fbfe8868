//! Kubernetes channel multiplexing over WebSocket, for all upstream subprotocols.
//!
//! Each message is a channel number followed by the payload. The subprotocols differ in three ways:
//!
//! | subprotocol | messages | command result | client can close a channel |
//! |---|---|---|---|
//! | `v5.channel.k8s.io` | binary | a `Status` | yes |
//! | `v4.channel.k8s.io` | binary | a `Status` | no |
//! | `v4.base64.channel.k8s.io` | text: a digit, then base64 | a `Status` | no |
//! | `channel.k8s.io`, or none | binary | error text, on failure only | no |
//! | `base64.channel.k8s.io` | text: a digit, then base64 | error text, on failure only | no |

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use futures::{Sink, SinkExt};
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::protocol::CloseFrame;
use tokio_tungstenite::tungstenite::protocol::frame::coding::CloseCode;

/// The encoding and features of a WebSocket subprotocol.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Protocol {
    /// The subprotocol name. Empty if the client offers none.
    pub name: &'static str,
    is_text: bool,
    /// Whether the command's exit status is sent as a `Status` object, including on success.
    pub outcome_is_status: bool,
    /// Whether the client can close one channel without closing the connection.
    pub can_half_close: bool,
}

const fn protocol(name: &'static str, is_text: bool, outcome_is_status: bool) -> Protocol {
    Protocol { name, is_text, outcome_is_status, can_half_close: false }
}

/// The subprotocols for exec and attach, in order of preference.
pub const REMOTE_COMMAND: &[Protocol] = &[
    Protocol { can_half_close: true, ..protocol("v5.channel.k8s.io", false, true) },
    protocol("v4.channel.k8s.io", false, true),
    protocol("v4.base64.channel.k8s.io", true, true),
    protocol("channel.k8s.io", false, false),
    protocol("base64.channel.k8s.io", true, false),
    protocol("", false, false),
];

/// The subprotocols for port forwarding, which uses two channels per port.
pub const PORT_FORWARD: &[Protocol] = &[
    protocol("v4.channel.k8s.io", false, true),
    protocol("v4.base64.channel.k8s.io", true, true),
    protocol("", false, true),
];

impl Protocol {
    /// Encodes a payload for a channel.
    pub fn message(self, channel: u8, payload: &[u8]) -> Message {
        if self.is_text {
            let digit = char::from(b'0'.wrapping_add(channel));
            return Message::Text(format!("{digit}{}", STANDARD.encode(payload)).into());
        }
        Message::Binary([&[channel], payload].concat().into())
    }

    /// Decodes a message into its channel and payload. Returns `None` if it is empty or invalid.
    pub fn read(self, message: Message) -> Option<(u8, Bytes)> {
        let mut bytes: Bytes = match message {
            Message::Binary(bytes) => bytes,
            Message::Text(text) => text.into(),
            Message::Close(_) | Message::Ping(_) | Message::Pong(_) | Message::Frame(_) => return None,
        };
        if bytes.is_empty() {
            return None;
        }
        let payload = bytes.split_off(1);
        if self.is_text {
            return Some((bytes[0].checked_sub(b'0')?, STANDARD.decode(payload).ok()?.into()));
        }
        Some((bytes[0], payload))
    }
}

/// Closes a WebSocket normally. Ignores errors, because the client may have disconnected.
pub async fn close(to_client: &mut (impl Sink<Message> + Unpin)) {
    let frame = CloseFrame { code: CloseCode::Normal, reason: "".into() };
    let _ = to_client.send(Message::Close(Some(frame))).await;
    // If the client closed first, sending fails, and the reply to its frame is still queued.
    let _ = to_client.flush().await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_are_encoded_per_protocol() {
        let of = |name: &str| *REMOTE_COMMAND.iter().find(|p| p.name == name).unwrap();
        let text = of("base64.channel.k8s.io");
        assert_eq!(text.message(1, b"foo\n"), Message::Text("1Zm9vCg==".into()));
        assert_eq!(text.read(Message::Text("0Zm9vCg==".into())), Some((0, Bytes::from_static(b"foo\n"))));
        assert_eq!(text.read(Message::Text("0!".into())), None);
        let binary = of("");
        assert_eq!(binary.message(1, b"\xff"), Message::Binary(Bytes::from_static(b"\x01\xff")));
        assert_eq!(binary.read(Message::Binary(Bytes::from_static(&[0]))), Some((0, Bytes::new())));
        assert_eq!(binary.read(Message::Binary(Bytes::new())), None);
    }
}
