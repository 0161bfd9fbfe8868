//! Accepts gRPC clients that send the socket path as `:authority`, as many device plugins and exporters do.
//!
//! The HTTP/2 library resets any request whose `:authority` is a socket path, because a path is not a valid
//! host name. The authority is unused on a Unix socket, so it is rewritten in the HPACK-encoded headers
//! (RFC 7541) before the library sees it. The replacement is never longer than the original, so the server's
//! HPACK dynamic table never evicts an entry that the client still refers to, and the indexes stay in sync.

use std::{
    io,
    ops::Range,
    pin::Pin,
    task::{Context, Poll},
};

use bytes::{Bytes, BytesMut};
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    net::{
        UnixStream,
        unix::{OwnedReadHalf, OwnedWriteHalf},
    },
};
use tokio_util::{
    codec::{Decoder, FramedRead},
    io::StreamReader,
};
use tonic::transport::server::Connected;

/// Length of the HTTP/2 client connection preface.
const PREFACE_BYTES: usize = 24;
/// Length of a frame header: length (3 bytes), type, flags and stream ID (4 bytes).
const HEAD_BYTES: usize = 9;
/// Maximum frame payload. This is the protocol default, which the agent's servers do not change.
const PAYLOAD_BYTES_MAX: usize = 16_384;
/// The HTTP/2 HEADERS frame type, which starts a request.
const HEADERS: u8 = 1;
/// The PADDED and PRIORITY flags, each with the number of bytes it adds before the header block.
const PREFIXES: [(u8, usize); 2] = [(0x08, 1), (0x20, 5)];
/// The HPACK-encoded value that replaces `:authority`: a length byte and one letter.
const REPLACEMENT: &[u8] = b"\x01a";

/// A client connection that rewrites `:authority` to a valid value.
pub struct Connection {
    reader: StreamReader<FramedRead<OwnedReadHalf, Frames>, Bytes>,
    writer: OwnedWriteHalf,
}

impl Connection {
    /// Wraps a connection that has not been read from.
    pub fn new(stream: UnixStream) -> Self {
        let (reader, writer) = stream.into_split();
        Self { reader: StreamReader::new(FramedRead::new(reader, Frames { has_begun: false })), writer }
    }
}

struct Frames {
    has_begun: bool,
}

impl Decoder for Frames {
    type Item = Bytes;
    type Error = io::Error;

    fn decode(&mut self, bytes: &mut BytesMut) -> io::Result<Option<Bytes>> {
        if !self.has_begun {
            self.has_begun = bytes.len() >= PREFACE_BYTES;
            return Ok(self.has_begun.then(|| bytes.split_to(PREFACE_BYTES).freeze()));
        }
        let Some(&[high, middle, low]) = bytes.first_chunk::<3>() else { return Ok(None) };
        let length = usize::from(high) << 16 | usize::from(middle) << 8 | usize::from(low);
        if length > PAYLOAD_BYTES_MAX {
            return Err(io::Error::new(io::ErrorKind::InvalidData, "an HTTP/2 frame is too long"));
        }
        if bytes.len() < HEAD_BYTES + length {
            return Ok(None);
        }
        let frame = bytes.split_to(HEAD_BYTES + length).freeze();
        Ok(Some(replace_authority(&frame).map_or(frame, Bytes::from)))
    }
}

/// Returns the frame with its authority replaced, or `None` if it has no literal authority.
fn replace_authority(frame: &[u8]) -> Option<Vec<u8>> {
    let (kind, flags) = (frame[3], frame[4]);
    if kind != HEADERS {
        return None;
    }
    let prefix: usize = PREFIXES.iter().filter(|(flag, _)| flags & flag != 0).map(|(_, bytes)| bytes).sum();
    let value = Fields { frame, at: HEAD_BYTES + prefix }.authority()?;
    if value.len() < REPLACEMENT.len() {
        return None;
    }
    let mut new = [&frame[..value.start], REPLACEMENT, &frame[value.end..]].concat();
    let length = u32::try_from(new.len() - HEAD_BYTES).ok()?;
    new[..3].copy_from_slice(&length.to_be_bytes()[1..]);
    Some(new)
}

/// A cursor over HPACK header fields that does not decode them. Methods return `None` at the end of the
/// frame.
struct Fields<'a> {
    frame: &'a [u8],
    at: usize,
}

impl Fields<'_> {
    /// Returns the byte range of the `:authority` value, including its length prefix.
    fn authority(&mut self) -> Option<Range<usize>> {
        loop {
            // The high bits select the representation: indexed field, literal with indexing, table size
            // update, or literal without indexing.
            let (bits, has_value) = match *self.frame.get(self.at)? {
                0x80.. => (7, false),
                0x40.. => (6, true),
                0x20.. => (5, false),
                _ => (4, true),
            };
            let index = self.number(bits)?;
            if !has_value {
                continue;
            }
            let is_authority = match index {
                0 => self.text().is_some_and(|name| self.frame[name] == *b"\x0a:authority"),
                index => index == 1,
            };
            let value = self.text()?;
            if is_authority {
                return Some(value);
            }
        }
    }

    /// Reads an HPACK integer with a prefix of `bits` bits. If all prefix bits are set, continuation bytes
    /// follow, each adding seven bits.
    fn number(&mut self, bits: u8) -> Option<usize> {
        let mask = (1 << bits) - 1;
        let mut number = usize::from(self.byte()?) & mask;
        if number < mask {
            return Some(number);
        }
        for shift in [0, 7, 14] {
            let byte = self.byte()?;
            number += usize::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return Some(number);
            }
        }
        None
    }

    fn text(&mut self) -> Option<Range<usize>> {
        let start = self.at;
        let length = self.number(7)?;
        self.at += length;
        (self.at <= self.frame.len()).then_some(start..self.at)
    }

    fn byte(&mut self) -> Option<u8> {
        self.at += 1;
        self.frame.get(self.at - 1).copied()
    }
}

impl Connected for Connection {
    type ConnectInfo = ();

    fn connect_info(&self) {}
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.reader).poll_read(context, buffer)
    }
}

impl AsyncWrite for Connection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.writer).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.writer).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.writer).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tonic::{service::Routes, transport::Server};

    use super::*;

    fn frame(kind: u8, flags: u8, stream: u8, payload: &[u8]) -> Vec<u8> {
        [&[0, 0, u8::try_from(payload.len()).unwrap(), kind, flags, 0, 0, 0, stream][..], payload].concat()
    }

    #[test]
    fn only_the_value_of_the_authority_changes() {
        let long = [&b"\x01\x7f\x01"[..], &[b'/'; 128]].concat();
        for (flags, before, after) in [
            (0, &b"\x83\x44\x02/x\x41\x03/ab\x86"[..], Some(&b"\x83\x44\x02/x\x41\x01a\x86"[..])),
            (0, b"\x3f\x01\x40\x0a:authority\x82\xff\xff", Some(b"\x3f\x01\x40\x0a:authority\x01a")),
            (0x28, b"\x01\x41\x41\x41\x41\x41\x41\x02/a\x00", Some(b"\x01\x41\x41\x41\x41\x41\x41\x01a\x00")),
            (0, &long, Some(b"\x01\x01a")),
            (0, b"\x83\xbe", None),
            (0, b"\x41\x00", None),
            (0, b"\x41\x09/cut", None),
        ] {
            let expected = after.map(|after| frame(HEADERS, flags, 1, after));
            assert_eq!(replace_authority(&frame(HEADERS, flags, 1, before)), expected, "{before:?}");
        }
        assert_eq!(replace_authority(&frame(0, 0, 1, b"\x41\x03/ab")), None, "that is data");
    }

    #[tokio::test]
    async fn repeated_requests_with_a_path_authority_are_accepted() {
        const RESET: u8 = 3;
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("kubelet.sock");
        let incoming = crate::sys::socket::listen(&path).unwrap();
        tokio::spawn(Server::builder().add_routes(Routes::default()).serve_with_incoming(incoming));
        let mut client = UnixStream::connect(path).await.unwrap();
        client
            .write_all(&[&b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"[..], &frame(4, 0, 0, b"")].concat())
            .await
            .unwrap();
        // Two HPACK header blocks, each with the method POST, the scheme http, the path `/` and an authority.
        // The first block has a literal authority, and the second refers to it by dynamic table index.
        for (stream, headers) in
            [(1, &b"\x83\x86\x84\x41\x11/var/kubelet.sock"[..]), (3, b"\x83\x86\x84\xbe")]
        {
            client.write_all(&frame(HEADERS, 0x05, stream, headers)).await.unwrap();
            let mut head = [0; HEAD_BYTES];
            while head[8] != stream || ![HEADERS, RESET].contains(&head[3]) {
                client.read_exact(&mut head).await.unwrap();
                let mut payload = vec![0; u16::from_be_bytes([head[1], head[2]]).into()];
                client.read_exact(&mut payload).await.unwrap();
            }
            assert_eq!(head[3], HEADERS);
        }
    }
}
