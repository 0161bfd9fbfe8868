//! Waits for the first request of a connection, which exempts it from eviction.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use listener::Permit;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Sleep};

/// The byte sequence that shows that a client has sent a request. It ends an HTTP/1 request header and also
/// occurs in the HTTP/2 preface.
const BLANK_LINE: &[u8; 4] = b"\r\n\r\n";

/// A stream whose reads fail if the first request is late.
pub struct Connection<S> {
    stream: S,
    permit: Permit,
    /// `None` after the first request has arrived.
    first_request: Option<FirstRequest>,
}

/// The state of the wait for the first request.
struct FirstRequest {
    deadline: Pin<Box<Sleep>>,
    /// The number of bytes of [`BLANK_LINE`] matched so far.
    matched: usize,
}

impl<S> Connection<S> {
    /// Wraps a connection, which must send a request before `deadline`.
    pub fn new(stream: S, permit: Permit, deadline: Instant) -> Self {
        let deadline = Box::pin(tokio::time::sleep_until(deadline));
        Self { stream, permit, first_request: Some(FirstRequest { deadline, matched: 0 }) }
    }

    /// Fails if the first request is late.
    fn check(&mut self, context: &mut Context<'_>) -> io::Result<()> {
        let waiting = self.first_request.as_mut();
        if waiting.is_some_and(|request| request.deadline.as_mut().poll(context).is_ready()) {
            return Err(io::Error::new(io::ErrorKind::TimedOut, "timed out waiting for the first request"));
        }
        Ok(())
    }

    fn received(&mut self, bytes: &[u8]) {
        let Some(request) = &mut self.first_request else { return };
        if request.is_in(bytes) {
            self.first_request = None;
            self.permit.establish();
        }
    }
}

impl FirstRequest {
    /// Scans `bytes` and returns whether the blank line that marks the first request has been fully received.
    fn is_in(&mut self, bytes: &[u8]) -> bool {
        for byte in bytes {
            self.matched = match (*byte == BLANK_LINE[self.matched], *byte) {
                (true, _) => self.matched + 1,
                (false, b'\r') => 1,
                (false, _) => 0,
            };
            if self.matched == BLANK_LINE.len() {
                return true;
            }
        }
        false
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Connection<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.check(context)?;
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.stream).poll_read(context, buffer))?;
        self.received(&buffer.filled()[before..]);
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Connection<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_header_end_is_detected_across_chunks() {
        let is_request = |pieces: &[&[u8]]| {
            let deadline = Box::pin(tokio::time::sleep_until(Instant::now()));
            let mut request = FirstRequest { deadline, matched: 0 };
            pieces.iter().any(|piece| request.is_in(piece))
        };
        assert!(is_request(&[b"GET / HTTP/1.1\r\n\r\n"]));
        assert!(is_request(&[b"GET / HTTP/1.1\r\nhost: a\r", b"\n", b"\r", b"\n"]));
        assert!(is_request(&[b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"]));
        assert!(is_request(&[b"\r\r\n\r\n"]));
        assert!(!is_request(&[b"GET / HTTP/1.1\r\nhost: a\r\n", b"x: \r", b"y\r\n"]));
        assert!(!is_request(&[]));
    }
}
