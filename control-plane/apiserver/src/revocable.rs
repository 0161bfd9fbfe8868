//! A stream that fails on a signal, such as the revocation of its client certificate. This ends all watches,
//! log streams and upgraded connections on it.

use std::{
    io::{self, IoSlice},
    pin::Pin,
    task::{Context, Poll},
};

use futures::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// A stream whose reads and writes fail once a given future completes.
pub struct Revocable<S> {
    stream: S,
    /// The revocation signal, or `None` once it has completed.
    revoked: Option<BoxFuture<'static, ()>>,
}

impl<S: Unpin> Revocable<S> {
    /// Wraps a stream that stays usable until `revoked` completes.
    pub fn new(stream: S, revoked: BoxFuture<'static, ()>) -> Self {
        Self { stream, revoked: Some(revoked) }
    }

    /// Returns the stream, or an error if the signal has completed. This is called for writes
    /// as well as reads, because an HTTP/1.1 server does not always read while it sends a response.
    fn stream_unless_revoked(&mut self, context: &mut Context<'_>) -> io::Result<Pin<&mut S>> {
        if self.revoked.as_mut().is_some_and(|revoked| revoked.as_mut().poll(context).is_pending()) {
            return Ok(Pin::new(&mut self.stream));
        }
        self.revoked = None;
        Err(io::Error::new(
            io::ErrorKind::ConnectionAborted,
            "the connection's certificate or tunnel is no longer valid",
        ))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Revocable<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        self.get_mut().stream_unless_revoked(context)?.poll_read(context, into)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Revocable<S> {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.get_mut().stream_unless_revoked(context)?.poll_write(context, bytes)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        pieces: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.get_mut().stream_unless_revoked(context)?.poll_write_vectored(context, pieces)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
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
    use futures::FutureExt as _;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    #[tokio::test]
    async fn a_read_that_waits_fails_when_the_certificate_is_revoked() {
        let ((ours, _theirs), (revoke, revoked)) =
            (tokio::io::duplex(8), tokio::sync::oneshot::channel::<()>());
        let mut stream = Revocable::new(ours, revoked.map(drop).boxed());
        stream.write_all(b"x").await.unwrap();
        let (read, ()) = tokio::join!(stream.read_u8(), async { drop(revoke) });
        assert_eq!(read.unwrap_err().kind(), io::ErrorKind::ConnectionAborted);
        assert!(stream.write_all(b"x").await.is_err());
    }
}
