//! Keeps a pod's early response readable.
//!
//! A pod can reject an upload and close the connection without reading the rest. Writes then fail, and hyper
//! would give up without reading the response that has already arrived.

use std::{
    io::{self, ErrorKind, IoSlice},
    pin::Pin,
    task::{Context, Poll, ready},
};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// A connection that discards writes once the peer has reset it, and fails at the end of its input instead.
pub struct DeferredReset<S> {
    stream: S,
    is_reset: bool,
    /// Whether the input has ended. Writes then fail again, because only that ends an upgraded connection.
    is_drained: bool,
}

impl<S> DeferredReset<S> {
    /// Wraps a connection to a pod.
    pub fn new(stream: S) -> Self {
        Self { stream, is_reset: false, is_drained: false }
    }

    /// Replaces the error of a reset connection with `success`.
    fn defer<T>(&mut self, result: io::Result<T>, success: T) -> Poll<io::Result<T>> {
        Poll::Ready(match result {
            Err(why) if self.is_drained => Err(why),
            Err(why) if matches!(why.kind(), ErrorKind::BrokenPipe | ErrorKind::ConnectionReset) => {
                self.is_reset = true;
                Ok(success)
            }
            result => result,
        })
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for DeferredReset<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buf: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let room = buf.remaining();
        match ready!(Pin::new(&mut self.stream).poll_read(cx, buf)) {
            // Many servers end a response without a length by closing without TLS's `close_notify`.
            Err(why) if why.kind() == ErrorKind::UnexpectedEof => {}
            result => result?,
        }
        let is_end = room > 0 && buf.remaining() == room;
        self.is_drained |= is_end;
        // A regular end would make a truncated response without a length look complete.
        let is_cut = self.is_reset && is_end;
        Poll::Ready(if is_cut { Err(ErrorKind::ConnectionReset.into()) } else { Ok(()) })
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for DeferredReset<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let result = ready!(Pin::new(&mut self.stream).poll_write(cx, buf));
        self.defer(result, buf.len())
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let length: usize = bufs.iter().map(|buf| buf.len()).sum();
        let result = ready!(Pin::new(&mut self.stream).poll_write_vectored(cx, bufs));
        self.defer(result, length)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let result = ready!(Pin::new(&mut self.stream).poll_flush(cx));
        self.defer(result, ())
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test]
    async fn a_response_is_readable_after_a_failed_write_and_then_fails() {
        let (near, mut far) = tokio::io::duplex(8);
        far.write_u8(7).await.unwrap();
        drop(far);
        let mut near = DeferredReset::new(near);
        near.write_all(b"upload").await.unwrap();
        assert_eq!(near.read_u8().await.unwrap(), 7);
        assert_eq!(near.read_u8().await.unwrap_err().kind(), ErrorKind::ConnectionReset);
        assert_eq!(near.write_u8(0).await.unwrap_err().kind(), ErrorKind::BrokenPipe);
    }
}
