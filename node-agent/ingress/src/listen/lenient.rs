//! Repairs HTTP/1 request heads that nginx accepts and hyper rejects, before hyper reads them:
//! percent-encodes characters in the target, removes extra spaces from the request line, and drops headers
//! with invalid names.
//!
//! A repaired request is one that the client could have sent itself, and it goes through the same checks.
//! Bodies must never be modified, because that would shift request boundaries. The parser therefore tracks
//! only unambiguous framing. After ambiguous framing or a protocol upgrade, the rest of the connection is
//! passed to hyper unchanged.

use std::{
    io::{self, BufRead as _, IoSlice},
    pin::Pin,
    task::{Context, Poll, ready},
};

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::limits::{HEADERS_MAX, REPAIRED_LINE_BYTES_MAX};

/// A client connection whose request heads are repaired. Complete valid lines and bodies are not copied.
pub struct Lenient<S> {
    stream: S,
    state: State,
    /// Bytes that were read but not scanned: an incomplete line, or the rest of one read.
    input: Bytes,
    /// Scanned bytes that the reader has not taken.
    output: Bytes,
}

/// The parser state: the part of the request that the next byte belongs to.
#[derive(Clone, Copy)]
enum State {
    RequestLine,
    Headers(Option<Framing>),
    Body {
        bytes_left: usize,
    },
    ChunkSize,
    /// Inside a chunk. `bytes_left` includes the line break after the data.
    Chunk {
        bytes_left: usize,
    },
    Trailers,
    Opaque,
}

#[derive(Clone, Copy)]
enum Framing {
    Length(usize),
    Chunked,
}

impl<S> Lenient<S> {
    /// Wraps a connection from which no request has been read.
    pub fn new(stream: S) -> Self {
        Self { stream, state: State::RequestLine, input: Bytes::new(), output: Bytes::new() }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Lenient<S> {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let Self { stream, state, input, output } = self.get_mut();
        let mut lines = 0;
        while output.is_empty() {
            if input.is_empty() {
                let start = buf.filled().len();
                ready!(Pin::new(&mut *stream).poll_read(cx, buf))?;
                let end = start + state.skip_valid(&buf.filled()[start..]);
                *input = Bytes::copy_from_slice(&buf.filled()[end..]);
                buf.set_filled(end);
                if end > start || input.is_empty() {
                    return Poll::Ready(Ok(()));
                }
            } else if let Some((length, repaired)) = state.step(input) {
                let original = input.split_to(length);
                *output = repaired.map_or(original, Bytes::from);
                // Header lines dropped here would not count toward hyper's header limit. Once there are too
                // many lines, stop repairing and let hyper reject the request.
                lines += 1;
                if lines > HEADERS_MAX {
                    *state = State::Opaque;
                }
            } else {
                let mut space = [0; 2048];
                let mut more = ReadBuf::new(&mut space);
                ready!(Pin::new(&mut *stream).poll_read(cx, &mut more))?;
                if more.filled().is_empty() {
                    *state = State::Opaque;
                }
                *input = [&input[..], more.filled()].concat().into();
            }
        }
        let length = output.len().min(buf.remaining());
        buf.put_slice(&output.split_to(length));
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Lenient<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, buf)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

impl State {
    /// Advances to the first line that is incomplete or needs a repair, and returns its offset.
    fn skip_valid(&mut self, input: &[u8]) -> usize {
        let (mut offset, mut next) = (0, *self);
        while let Some((length, None)) = next.step(&input[offset..]) {
            offset += length;
            *self = next;
        }
        offset
    }

    /// Advances over a line or a part of a body. Returns its length and its replacement, or `None` if more
    /// input is needed.
    fn step(&mut self, input: &[u8]) -> Option<(usize, Option<Vec<u8>>)> {
        let first = input.first()?;
        let (next, length, repaired) = match *self {
            Self::Opaque => (Self::Opaque, input.len(), None),
            // The input is not HTTP, so do not wait for a line break that may never come.
            Self::RequestLine if !first.is_ascii_graphic() && !b"\r\n".contains(first) => {
                (Self::Opaque, input.len(), None)
            }
            Self::Body { bytes_left } if bytes_left <= input.len() => (Self::RequestLine, bytes_left, None),
            Self::Body { bytes_left } => {
                (Self::Body { bytes_left: bytes_left - input.len() }, input.len(), None)
            }
            Self::Chunk { bytes_left } if bytes_left <= input.len() => (Self::ChunkSize, bytes_left, None),
            Self::Chunk { bytes_left } => {
                (Self::Chunk { bytes_left: bytes_left - input.len() }, input.len(), None)
            }
            Self::RequestLine | Self::Headers(_) | Self::ChunkSize | Self::Trailers => {
                let mut window = &input[..input.len().min(REPAIRED_LINE_BYTES_MAX)];
                let length = window.skip_until(b'\n').ok()?;
                if input[length - 1] != b'\n' && length < REPAIRED_LINE_BYTES_MAX {
                    return None;
                }
                let line = input[..length].strip_suffix(b"\r\n");
                let (next, repaired) =
                    line.and_then(|line| self.after_line(line)).unwrap_or((Self::Opaque, None));
                (next, length, repaired)
            }
        };
        *self = next;
        Some((length, repaired))
    }

    /// Returns the next state and the line's replacement, or `None` if the framing has become ambiguous.
    fn after_line(self, line: &[u8]) -> Option<(Self, Option<Vec<u8>>)> {
        let next = match self {
            Self::RequestLine | Self::Headers(None) | Self::Trailers if line.is_empty() => Self::RequestLine,
            Self::Headers(Some(Framing::Length(bytes_left))) if line.is_empty() => Self::Body { bytes_left },
            Self::Headers(Some(Framing::Chunked)) if line.is_empty() => Self::ChunkSize,
            Self::RequestLine => return request_line(line),
            Self::Headers(framing) => return header_line(framing, line),
            Self::ChunkSize => match number(line, 16)? {
                0 => Self::Trailers,
                size => Self::Chunk { bytes_left: size.checked_add(2)? },
            },
            Self::Trailers | Self::Body { .. } | Self::Chunk { .. } | Self::Opaque => return None,
        };
        Some((next, None))
    }
}

fn request_line(line: &[u8]) -> Option<(State, Option<Vec<u8>>)> {
    let mut words = line.split(|byte| *byte == b' ').filter(|word| !word.is_empty());
    let (method, target, version) = (words.next()?, words.next()?, words.next()?);
    if words.next().is_some() || method == b"CONNECT" || !matches!(version, b"HTTP/1.0" | b"HTTP/1.1") {
        return None;
    }
    let query = target.iter().position(|byte| *byte == b'?').unwrap_or(target.len());
    let is_utf8 = std::str::from_utf8(target).is_ok();
    // Escape only the bytes that `http::Uri` rejects, so that all other request targets reach the pod
    // unchanged.
    let needs_escape = |at: usize| match target[at] {
        b'<' | b'>' => true,
        b'`' => at < query,
        b'"' => at > query,
        byte => !is_utf8 && !byte.is_ascii(),
    };
    let has_extra_spaces = line.len() > method.len() + target.len() + version.len() + 2;
    if !has_extra_spaces && !(0..target.len()).any(needs_escape) {
        return Some((State::Headers(None), None));
    }
    let mut escaped = Vec::new();
    for (at, byte) in target.iter().enumerate() {
        if needs_escape(at) {
            escaped.extend_from_slice(format!("%{byte:02X}").as_bytes());
        } else {
            escaped.push(*byte);
        }
    }
    Some((State::Headers(None), Some([method, b" ", &escaped, b" ", version, b"\r\n"].concat())))
}

fn header_line(framing: Option<Framing>, line: &[u8]) -> Option<(State, Option<Vec<u8>>)> {
    let mut parts = line.splitn(2, |byte| *byte == b':');
    let (name, value) = (parts.next()?, parts.next().map(<[u8]>::trim_ascii));
    let is_token = name.iter().all(|byte| byte.is_ascii_alphanumeric() || b"-_.!#$%&'*+^`|~".contains(byte));
    let Some(value) = value.filter(|_| is_token) else {
        return can_drop(name, line).then_some((State::Headers(framing), Some(Vec::new())));
    };
    let declared = if name.eq_ignore_ascii_case(b"content-length") {
        Framing::Length(number(value, 10)?)
    } else if name.eq_ignore_ascii_case(b"transfer-encoding") {
        value.eq_ignore_ascii_case(b"chunked").then_some(Framing::Chunked)?
    } else {
        return (!name.eq_ignore_ascii_case(b"upgrade")).then_some((State::Headers(framing), None));
    };
    framing.is_none().then_some((State::Headers(Some(declared)), None))
}

/// Returns whether an invalid header is safe to drop, meaning that a proxy in front cannot have interpreted
/// it as a framing header.
fn can_drop(name: &[u8], line: &[u8]) -> bool {
    let mentions = |word: &[u8]| name.windows(word.len()).any(|part| part.eq_ignore_ascii_case(word));
    name.iter().all(u8::is_ascii_graphic)
        && !line.iter().any(u8::is_ascii_control)
        && !mentions(b"length")
        && !mentions(b"encoding")
}

fn number(digits: &[u8], radix: u32) -> Option<usize> {
    let digits = std::str::from_utf8(digits).ok().filter(|digits| !digits.starts_with('+'))?;
    usize::from_str_radix(digits, radix).ok()
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt as _;
    use hyper::{body::Incoming, server::conn::http1, service::service_fn};
    use hyper_util::rt::TokioIo;
    use tokio::io::AsyncReadExt as _;

    use super::*;

    const ODD: &str = "GET /< HTTP/1.1\r\n\r\n";
    const REPAIRED: &str = "GET /%3C HTTP/1.1\r\n\r\n";

    /// Checks that `input` is repaired to `expected`, regardless of how it is split into reads.
    async fn check(input: &str, expected: &str) {
        for at in 0..input.len().min(200) {
            let (first, second) = input.as_bytes().split_at(at);
            let mut output = String::new();
            Lenient::new(first.chain(second)).read_to_string(&mut output).await.unwrap();
            assert_eq!(output, expected, "split at {at}");
        }
    }

    #[tokio::test]
    async fn heads_are_repaired_and_bodies_are_not() {
        for rest in [
            "Content-Length: 0\r\n\r\n\r\n".to_owned(),
            format!("content-length: {}\r\n\r\n{ODD}", ODD.len()),
            format!("Transfer-Encoding: Chunked\r\n\r\n{:x}\r\n{ODD}\r\n0\r\n\r\n", ODD.len()),
        ] {
            let input = format!("{ODD}POST / HTTP/1.1\r\na[0]: 1\r\n{rest}{ODD}GET /<");
            check(&input, &format!("{REPAIRED}POST / HTTP/1.1\r\n{rest}{REPAIRED}GET /<")).await;
        }
    }

    /// Returns the complete requests that hyper reads before the first error.
    async fn requests(input: &[u8]) -> Vec<String> {
        let all = std::cell::RefCell::new(Vec::new());
        let service = service_fn(|request: http::Request<Incoming>| async {
            let (head, body) = request.into_parts();
            let body = body.collect().await?.to_bytes();
            all.borrow_mut().push(format!("{head:?} {body:?}"));
            hyper::Result::Ok(http::Response::new(String::new()))
        });
        let stream = TokioIo::new(tokio::io::join(input, tokio::io::sink()));
        let _rejected = http1::Builder::new().half_close(true).serve_connection(stream, service).await;
        all.into_inner()
    }

    #[test]
    fn no_repair_depends_on_read_sizes_or_changes_a_valid_request() {
        let seeds = [
            format!("POST /?a HTTP/1.1\r\nContent-Length: 19\r\n\r\n{ODD}{ODD}"),
            format!("POST / HTTP/1.1\r\nTransfer-Encoding: chunked\r\n\r\n13\r\n{ODD}\r\n0\r\n\r\n{ODD}"),
            format!("{REPAIRED}GET  /`?\" HTTP/1.1\r\na[0]: 1\r\nUpgrade: a\r\n\r\n{ODD}"),
        ];
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let repair = |input: &[u8], at: usize| {
            let ((first, second), mut output) = (input.split_at(at), Vec::new());
            runtime.block_on(Lenient::new(first.chain(second)).read_to_end(&mut output)).unwrap();
            output
        };
        let parse = |input: &[u8]| runtime.block_on(requests(input));
        let seeds = seeds.map(String::into_bytes).to_vec();
        for seed in &seeds {
            assert_eq!((parse(seed).len(), parse(&repair(seed, 0)).len()), (1, 2));
        }
        test_support::fuzz(seeds, &|input| {
            let output = repair(input, 0);
            assert_eq!(repair(input, input.len() / 3), output);
            assert!(output == input || parse(&output).starts_with(&parse(input)));
        });
    }

    #[tokio::test]
    async fn a_flood_of_invalid_headers_is_not_dropped() {
        let input = format!("GET / HTTP/1.1\r\n{}", "x\r\n".repeat(HEADERS_MAX + 2));
        check(&input, "GET / HTTP/1.1\r\nx\r\n").await;
    }

    #[tokio::test]
    async fn nothing_is_changed_after_uncertain_framing() {
        let long = format!("a: {}", "b".repeat(REPAIRED_LINE_BYTES_MAX));
        let headers = [
            "Upgrade: websocket",
            "Content-Length: +0",
            "Content-Length: 19\r\nContent-Length: 0",
            "Transfer-Encoding: chunked\r\nContent-Length: 0",
            "Transfer-Encoding: gzip, chunked\r\n\r\n0",
            "Transfer-Encoding: chunked\r\n\r\n0;a",
            "a: b\nContent-Length: 19",
            long.as_str(),
        ];
        let heads = headers.map(|header| format!("POST / HTTP/1.1\r\n{header}"));
        for head in heads.iter().map(String::as_str).chain(["PRI * HTTP/2.0", "CONNECT a:1 HTTP/1.1"]) {
            let input = format!("{head}\r\n\r\n{ODD}");
            check(&input, &input).await;
        }
    }
}
