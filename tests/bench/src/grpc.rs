//! Minimal unary gRPC on top of [`crate::wire`]: framing and status only.

use anyhow::{Context, bail};
use bytes::{BufMut as _, Bytes, BytesMut};
use http::{HeaderMap, Method, header};
use http_body_util::{BodyExt as _, Full};
use prost::Message;

use crate::wire::Connection;

/// Size of the message prefix: a compression flag (1 byte) and the length (4 bytes, big-endian).
const PREFIX_BYTES: usize = 5;

/// Path of etcd's `Put` RPC.
pub const PUT: &str = "/etcdserverpb.KV/Put";
/// Path of etcd's `Range` RPC.
pub const RANGE: &str = "/etcdserverpb.KV/Range";
/// Path of etcd's `Txn` RPC.
pub const TXN: &str = "/etcdserverpb.KV/Txn";
/// Path of etcd's `Compact` RPC.
pub const COMPACT: &str = "/etcdserverpb.KV/Compact";
/// Path of etcd's `LeaseGrant` RPC.
pub const LEASE_GRANT: &str = "/etcdserverpb.Lease/LeaseGrant";

/// Encodes a message with the gRPC length prefix.
pub fn frame(message: &impl Message) -> Bytes {
    let length = message.encoded_len();
    let mut bytes = BytesMut::with_capacity(PREFIX_BYTES + length);
    bytes.put_u8(0);
    bytes.put_u32(u32::try_from(length).expect("our messages are small"));
    message.encode(&mut bytes).expect("the buffer grows");
    bytes.freeze()
}

/// Sends a framed request and returns the framed response. A status other than OK is an error.
pub async fn call(connection: &Connection, path: &str, message: Bytes) -> anyhow::Result<Bytes> {
    let request = connection.request(Method::POST, path).header(header::CONTENT_TYPE, "application/grpc");
    let request = request.header(header::TE, "trailers").body(Full::new(message))?;
    let response = connection.send(request).await?;
    let (head, body) = response.into_parts();
    anyhow::ensure!(head.status.is_success(), "{path}: {}", head.status);
    let body = body.collect().await.with_context(|| format!("reading {path}"))?;
    // A trailers-only response carries its status in the headers.
    check(body.trailers().unwrap_or(&head.headers)).with_context(|| path.to_owned())?;
    Ok(body.to_bytes())
}

/// Sends a request and decodes the response.
pub async fn unary<T: Message + Default>(
    connection: &Connection,
    path: &str,
    message: &impl Message,
) -> anyhow::Result<T> {
    let reply = call(connection, path, frame(message)).await?;
    let message = reply.get(PREFIX_BYTES..).context("the response is shorter than the gRPC prefix")?;
    Ok(T::decode(message)?)
}

fn check(trailers: &HeaderMap) -> anyhow::Result<()> {
    let text = |name: &str| trailers.get(name).and_then(|value| value.to_str().ok());
    match text("grpc-status") {
        Some("0") => Ok(()),
        Some(code) => bail!("gRPC status {code}: {}", text("grpc-message").unwrap_or_default()),
        None => bail!("no gRPC status"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_frame_has_a_length_prefix() {
        let message =
            proto::etcd::etcdserverpb::PutRequest { key: Bytes::from_static(b"k"), ..Default::default() };
        assert_eq!(frame(&message).as_ref(), [0, 0, 0, 0, 3, 10, 1, b'k']);
    }

    #[test]
    fn only_status_zero_is_a_success() {
        let mut trailers = HeaderMap::new();
        assert!(check(&trailers).is_err());
        trailers.insert("grpc-status", "14".parse().unwrap());
        assert!(check(&trailers).is_err());
        trailers.insert("grpc-status", "0".parse().unwrap());
        assert!(check(&trailers).is_ok());
    }
}
