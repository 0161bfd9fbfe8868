//! Coalesces small HTTP/2 frames into fewer socket writes.
//!
//! One event can wake thousands of tasks, for example when a hundred watches receive the same change. Each
//! task passes a small frame to its connection. The first frame wakes the connection task, which without
//! buffering would write after every one or two frames. That system call costs more than all other per-frame
//! work.
//!
//! Frames are therefore buffered, and a flush first yields to all ready tasks so that their frames share the
//! write. No timer is involved. On an idle member, the flush proceeds immediately.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::{Buf, BytesMut};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::limits::{WRITE_BUFFER_BYTES_FIRST, WRITE_BUFFER_BYTES_MAX, WRITE_BUFFER_BYTES_MORE};

/// A stream with write coalescing.
pub struct WriteBuffer<S> {
    stream: S,
    buffer: BytesMut,
    /// The buffer length when a flush last yielded.
    flushed_at: usize,
    /// The capacity hint for the next buffer, based on the previous one.
    capacity: usize,
}

impl<S> WriteBuffer<S> {
    /// Wraps a stream.
    pub fn new(stream: S) -> Self {
        Self { stream, buffer: BytesMut::new(), flushed_at: 0, capacity: 0 }
    }
}

impl<S: AsyncWrite + Unpin> WriteBuffer<S> {
    fn write_buffer(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        while !self.buffer.is_empty() {
            let written = ready!(Pin::new(&mut self.stream).poll_write(context, &self.buffer))?;
            if written == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            self.buffer.advance(written);
        }
        // Free the buffer, because most connections are usually idle.
        self.buffer = BytesMut::new();
        if self.flushed_at > 0 {
            self.capacity = if self.flushed_at > WRITE_BUFFER_BYTES_FIRST {
                self.flushed_at + WRITE_BUFFER_BYTES_MORE
            } else {
                0
            };
            self.flushed_at = 0;
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for WriteBuffer<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(context, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for WriteBuffer<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        if self.buffer.len() + bytes.len() > WRITE_BUFFER_BYTES_MAX {
            ready!(self.write_buffer(context))?;
            if bytes.len() > WRITE_BUFFER_BYTES_MAX {
                return Pin::new(&mut self.stream).poll_write(context, bytes);
            }
        }
        if self.buffer.capacity() == 0 {
            let room = WRITE_BUFFER_BYTES_FIRST.max(self.capacity).max(bytes.len());
            self.buffer.reserve(room);
        }
        self.buffer.extend_from_slice(bytes);
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        // The HTTP/2 layer also flushes between large frames. While the buffer is still growing quickly,
        // yield again instead of writing, to collect more frames.
        let buffered = self.buffer.len();
        if buffered > 0 && (self.flushed_at == 0 || buffered >= self.flushed_at + WRITE_BUFFER_BYTES_MORE) {
            self.flushed_at = buffered;
            // Yield to all ready tasks.
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        ready!(self.write_buffer(context))?;
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.write_buffer(context))?;
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    /// Records the data of each write.
    #[derive(Default)]
    struct Writes(Vec<Vec<u8>>);

    impl AsyncWrite for Writes {
        fn poll_write(
            mut self: Pin<&mut Self>,
            _: &mut Context<'_>,
            bytes: &[u8],
        ) -> Poll<io::Result<usize>> {
            self.0.push(bytes.to_vec());
            Poll::Ready(Ok(bytes.len()))
        }

        fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }

        fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
            Poll::Ready(Ok(()))
        }
    }

    #[tokio::test]
    async fn ready_frames_share_one_write() {
        let mut stream = WriteBuffer::new(Writes::default());
        stream.write_all(b"one ").await.unwrap();
        let first = poll_fn(|context| Poll::Ready(Pin::new(&mut stream).poll_flush(context))).await;
        assert!(first.is_pending(), "others go first");
        stream.write_all(b"two three").await.unwrap();
        stream.flush().await.unwrap();
        stream.write_all(b"four").await.unwrap();
        stream.flush().await.unwrap();
        assert_eq!(stream.stream.0, [&b"one two three"[..], b"four"]);
        assert_eq!(stream.buffer.capacity(), 0, "an empty buffer owns nothing");
    }

    #[tokio::test]
    async fn a_flush_yields_while_the_buffer_grows() {
        let mut stream = WriteBuffer::new(Writes::default());
        for _ in 0..3 {
            stream.write_all(&[7; WRITE_BUFFER_BYTES_MORE]).await.unwrap();
            let flushed = poll_fn(|context| Poll::Ready(Pin::new(&mut stream).poll_flush(context))).await;
            assert!(flushed.is_pending());
        }
        stream.flush().await.unwrap();
        assert_eq!(stream.stream.0.len(), 1);
    }

    #[tokio::test]
    async fn every_byte_arrives_in_order_however_slow_the_reader() {
        let (near, mut far) = tokio::io::duplex(7);
        let bytes: Vec<u8> = (0..3 * WRITE_BUFFER_BYTES_MAX).map(|at| (at % 251) as u8).collect();
        let expected = bytes.clone();
        let writing = async move {
            let mut stream = WriteBuffer::new(near);
            let mut rest = &bytes[..];
            // Write chunks of varying sizes, some larger than the buffer. Flush some of them, but not the
            // last.
            for (number, size) in
                [1, 900, WRITE_BUFFER_BYTES_MAX - 1, 3, WRITE_BUFFER_BYTES_MAX + 5].iter().enumerate()
            {
                let (piece, after) = rest.split_at(*size);
                stream.write_all(piece).await.unwrap();
                if number % 2 == 0 {
                    stream.flush().await.unwrap();
                }
                rest = after;
            }
            stream.write_all(rest).await.unwrap();
            stream.shutdown().await.unwrap();
        };
        let reading = async {
            let mut arrived = Vec::new();
            far.read_to_end(&mut arrived).await.unwrap();
            arrived
        };
        let ((), arrived) = tokio::join!(writing, reading);
        assert!(arrived == expected);
    }
}
