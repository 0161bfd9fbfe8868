//! Write coalescing.
//!
//! Combines the frames of an HTTP/2 connection into fewer TLS records and socket writes.
//!
//! HTTP/2 flushes after nearly every frame, and the system call dominates the cost of a watch event. Here,
//! flush is a no-op. The buffer is written when it is full, and by [`Flusher::drive`] when the connection
//! goes idle. A busy connection first yields to other ready tasks, which may add frames. No timer is
//! involved.

use std::{
    future::poll_fn,
    io::{self, IoSlice},
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use parking_lot::Mutex;
use tokio::{
    io::{AsyncRead, AsyncWrite, ReadBuf},
    time::Instant,
};

use crate::limits::{BUSY_CONNECTION_PAUSE_MAX, GATHERED_BYTES_MAX};

/// A stream whose writes are buffered. It must be used only by the future that its [`Flusher`] drives.
pub(super) struct CoalescingStream<S>(Arc<Mutex<Buffered<S>>>);

/// Flushes the buffer of a [`CoalescingStream`].
pub(super) struct Flusher<S>(Arc<Mutex<Buffered<S>>>);

struct Buffered<S> {
    stream: S,
    buffer: Vec<u8>,
    /// The number of buffered bytes already written to the stream.
    sent: usize,
    /// Whether data has been written since the last flush.
    is_dirty: bool,
    /// Whether this task has yielded since the last flush.
    has_yielded: bool,
    flushed_at: Option<Instant>,
}

/// Wraps a stream in a write buffer and returns it with its flusher.
pub(super) fn buffer_writes<S>(stream: S) -> (CoalescingStream<S>, Flusher<S>) {
    let buffered = Buffered {
        stream,
        buffer: Vec::new(),
        sent: 0,
        is_dirty: false,
        has_yielded: false,
        flushed_at: None,
    };
    let shared = Arc::new(Mutex::new(buffered));
    (CoalescingStream(Arc::clone(&shared)), Flusher(shared))
}

impl<S: AsyncWrite + Unpin> Flusher<S> {
    /// Polls the future that uses the stream until it completes or a write fails.
    pub(super) async fn drive(&self, mut connection: Pin<&mut impl Future<Output = ()>>) {
        poll_fn(|context| {
            if connection.as_mut().poll(context).is_ready() {
                return Poll::Ready(());
            }
            let flushed = self.0.lock().poll_flush_soon(context);
            match flushed {
                Poll::Ready(Err(error)) => {
                    tracing::debug!(%error, "writing to a connection");
                    Poll::Ready(())
                }
                Poll::Ready(Ok(())) | Poll::Pending => Poll::Pending,
            }
        })
        .await;
    }
}

impl<S: AsyncWrite + Unpin> Buffered<S> {
    fn poll_flush_soon(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if !self.is_dirty {
            return Poll::Ready(Ok(()));
        }
        let now = Instant::now();
        // Yield only if the connection is busy. On an idle connection, yielding would wake another thread
        // without collecting more frames to write.
        let is_busy = self.flushed_at.is_some_and(|at| now.duration_since(at) < BUSY_CONNECTION_PAUSE_MAX);
        if is_busy && !std::mem::replace(&mut self.has_yielded, true) {
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        ready!(self.poll_send(context))?;
        // Free the buffer, because thousands of connections are idle most of the time.
        self.buffer = Vec::new();
        ready!(Pin::new(&mut self.stream).poll_flush(context))?;
        (self.is_dirty, self.has_yielded, self.flushed_at) = (false, false, Some(now));
        Poll::Ready(Ok(()))
    }

    fn poll_send(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while self.sent < self.buffer.len() {
            match ready!(Pin::new(&mut self.stream).poll_write(context, &self.buffer[self.sent..]))? {
                0 => return Poll::Ready(Err(io::ErrorKind::WriteZero.into())),
                taken => self.sent += taken,
            }
        }
        self.buffer.clear();
        self.sent = 0;
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for CoalescingStream<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0.lock().stream).poll_read(context, into)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for CoalescingStream<S> {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        pieces: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let mut shared = self.0.lock();
        if shared.buffer.len() == GATHERED_BYTES_MAX {
            ready!(shared.poll_send(context))?;
        }
        shared.is_dirty = true;
        let (before, offered) = (shared.buffer.len(), pieces.iter().map(|piece| piece.len()).sum::<usize>());
        let end = (before + offered).min(GATHERED_BYTES_MAX);
        shared.buffer.reserve(end - before);
        for piece in pieces {
            let room = end - shared.buffer.len();
            shared.buffer.extend_from_slice(&piece[..piece.len().min(room)]);
        }
        Poll::Ready(Ok(end - before))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let mut shared = self.0.lock();
        ready!(shared.poll_send(context))?;
        Pin::new(&mut shared.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures::FutureExt as _;
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};

    use super::*;

    #[tokio::test]
    async fn a_quiet_connection_writes_at_once_and_a_busy_one_waits_a_turn() {
        let (mut stream, flusher) = buffer_writes(Vec::<u8>::new());
        let mut idle = pin!(std::future::pending::<()>());
        let mut turn = || {
            assert!(flusher.drive(idle.as_mut()).now_or_never().is_none());
            String::from_utf8(flusher.0.lock().stream.clone()).unwrap()
        };
        stream.write_all(b"a").await.unwrap();
        assert_eq!(turn(), "a");
        // Set the last flush time in the future, so that the connection counts as busy however long the test
        // takes.
        flusher.0.lock().flushed_at = Some(Instant::now() + std::time::Duration::from_secs(3_600));
        stream.write_all(b"b").await.unwrap();
        stream.flush().await.unwrap();
        assert_eq!(turn(), "a");
        stream.write_all(b"c").await.unwrap();
        assert_eq!(turn(), "abc");
    }

    #[tokio::test]
    async fn a_slow_reader_gets_everything_in_order_through_a_bounded_buffer() {
        let (ours, mut theirs) = duplex(1_000);
        let (mut stream, flusher) = buffer_writes(ours);
        let sent: Vec<u8> = (0..3 * GATHERED_BYTES_MAX + 5).map(|at| (at % 251) as u8).collect();
        let write = pin!(async {
            for piece in sent.chunks(7_001) {
                stream.write_all(piece).await.unwrap();
                assert!(flusher.0.lock().buffer.len() <= GATHERED_BYTES_MAX);
            }
            stream.shutdown().await.unwrap();
        });
        let mut read = Vec::new();
        tokio::join!(flusher.drive(write), theirs.read_to_end(&mut read)).1.unwrap();
        assert_eq!(read, sent);
    }

    #[tokio::test]
    async fn a_failed_write_closes_the_connection() {
        let (mut stream, flusher) = buffer_writes(duplex(8).0);
        stream.write_all(b"a").await.unwrap();
        assert!(flusher.drive(pin!(std::future::pending::<()>())).now_or_never().is_some());
    }
}
