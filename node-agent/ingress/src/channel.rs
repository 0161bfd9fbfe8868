//! Messages between the agent and the proxy, each prefixed by a four-byte big-endian length.
//!
//! The agent sends a JSON snapshot or an empty message. The proxy responds to each with its metrics as text.
//! The proxy cannot send requests, because a client may have compromised it.

use std::io;

use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::UnixStream,
};

pub async fn send(stream: &mut UnixStream, message: &[u8]) -> io::Result<()> {
    stream.write_u32(u32::try_from(message.len()).map_err(io::Error::other)?).await?;
    stream.write_all(message).await
}

pub async fn receive(stream: &mut UnixStream, bytes_max: u32) -> io::Result<Vec<u8>> {
    let length = stream.read_u32().await?;
    if length > bytes_max {
        return Err(io::Error::other(format!("a message of {length} bytes is too long")));
    }
    let mut message = vec![0; length as usize];
    stream.read_exact(&mut message).await?;
    Ok(message)
}
