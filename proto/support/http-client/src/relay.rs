//! Relays and closes byte streams without losing the data in transit.
//!
//! A closed TCP socket responds to incoming data with a reset, which discards its unsent data. A single ping
//! from a slow client can therefore truncate the output. To prevent this, the sender shuts down its side and
//! keeps reading until the peer closes (RFC 9112, section 9.6).

use std::{pin::pin, time::Duration};

use futures::future::{FusedFuture as _, FutureExt as _};
use tokio::{
    io::{self, AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _},
    sync::Notify,
    time::{Instant, sleep, sleep_until, timeout},
};

use crate::{
    Stream,
    limits::{DISCARD_BUFFER_BYTES, LINGER, LINGER_MAX},
};

/// Copies bytes in both directions between a client and a backend.
#[derive(Clone, Copy, Debug)]
#[must_use]
pub struct Relay {
    buffer_bytes: usize,
    half_closed_timeout: Duration,
}

/// The reason that one direction of a relay ended.
#[derive(Clone, Copy, PartialEq, Eq)]
enum End {
    Closed,
    ReadFailed,
    WriteFailed,
}

impl Relay {
    /// Creates a relay with a buffer of this size for each direction.
    pub fn new(buffer_bytes: usize) -> Self {
        Self { buffer_bytes, half_closed_timeout: Duration::MAX }
    }

    /// Limits how long one side may be silent after the other has closed. By default, there is no limit.
    pub fn half_closed_timeout(self, half_closed_timeout: Duration) -> Self {
        Self { half_closed_timeout, ..self }
    }

    /// Runs until both sides have closed or one has failed. Output that the backend sent before it failed is
    /// still delivered, but the last input of a failed client may be lost. Dropping the future loses buffered
    /// data.
    ///
    /// A failure reaches the other side as a regular end of stream, including a TLS `close_notify`, so the
    /// relayed protocol must detect truncation. An abort would discard output that a slow client has yet to
    /// read, and lingering without a shutdown would leave the client waiting.
    pub async fn run(self, client: &mut dyn Stream, backend: &mut dyn Stream) {
        let ((mut from_client, to_client), (mut from_backend, to_backend)) =
            (io::split(client), io::split(backend));
        let (half_closed, backend_failed) = (Notify::new(), Notify::new());
        let upload = async {
            let (end, _) = self.copy(&mut from_client, to_backend, &half_closed).await;
            if end != End::WriteFailed {
                return end;
            }
            backend_failed.notify_one();
            // The client may not read the response until it has finished writing.
            io::copy(&mut from_client, &mut io::sink()).await.map_or(End::ReadFailed, |_| End::Closed)
        };
        let mut upload = pin!(upload.fuse());
        let (end, linger_until) = tokio::select! {
            download = self.copy(&mut from_backend, to_client, &half_closed) => download,
            End::ReadFailed = &mut upload => return,
        };
        let linger = async {
            if end == End::Closed {
                backend_failed.notified().await;
            }
            // A client that never reads notices the failure only when its connection is closed.
            sleep_until(linger_until).await;
        };
        if !upload.is_terminated() {
            tokio::select! {
                _ = upload => {}
                () = linger => {}
            }
        }
    }

    /// Copies one direction. Also returns the time until which the written data may be in transit.
    async fn copy(
        self,
        mut from: impl AsyncRead + Unpin,
        mut to: impl AsyncWrite + Unpin,
        half_closed: &Notify,
    ) -> (End, Instant) {
        let (mut buffer, mut linger_until) = (vec![0; self.buffer_bytes], Instant::now());
        let mut half_closed_seen = pin!(futures::future::maybe_done(half_closed.notified()));
        let end = loop {
            let silence = async {
                half_closed_seen.as_mut().await;
                sleep(self.half_closed_timeout).await;
            };
            let count = tokio::select! {
                biased;
                read = from.read(&mut buffer) => match read {
                    Ok(0) => break End::Closed,
                    Ok(count) => count,
                    Err(_) => break End::ReadFailed,
                },
                () = silence => break End::ReadFailed,
            };
            let is_written = to.write_all(&buffer[..count]).await.is_ok() && to.flush().await.is_ok();
            linger_until = Instant::now() + LINGER;
            if !is_written {
                return (End::WriteFailed, linger_until);
            }
        };
        // If the peer has disconnected, the other direction fails too.
        _ = to.shutdown().await;
        half_closed.notify_one();
        (end, linger_until)
    }
}

/// Shuts down the sending side of a stream, and then calls [`linger`].
pub async fn close(stream: &mut dyn Stream) {
    if stream.shutdown().await.is_ok() {
        linger(stream).await;
    }
}

/// Discards input until the peer closes or falls silent. A silent peer causes no reset, so the kernel
/// delivers the remaining output after the socket is closed.
pub async fn linger(mut from: impl AsyncRead + Unpin) {
    let mut buffer = vec![0; DISCARD_BUFFER_BYTES];
    let discard = async { while let Ok(Ok(1..)) = timeout(LINGER, from.read(&mut buffer)).await {} };
    _ = timeout(LINGER_MAX, discard).await;
}

#[cfg(test)]
mod tests {
    use tokio::{io::DuplexStream, task::JoinHandle};

    use super::*;

    const DATA: &[u8] = b"more than the client's buffer";

    /// Returns the client, the backend and the relay's task.
    fn start(relay: Relay) -> (DuplexStream, DuplexStream, JoinHandle<()>) {
        let ((client, mut near), (backend, mut far)) = (io::duplex(4), io::duplex(64));
        (client, backend, tokio::spawn(async move { relay.run(&mut near, &mut far).await }))
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_client_that_sends_pings_receives_all_output_of_a_closed_backend() {
        let (mut client, mut backend, _) = start(Relay::new(4).half_closed_timeout(LINGER));
        backend.write_all(DATA).await.unwrap();
        drop(backend);
        for byte in DATA {
            sleep(LINGER / 10).await;
            client.write_all(b"ping").await.unwrap();
            assert_eq!(client.read_u8().await.unwrap(), *byte);
        }
        assert_eq!(client.read(&mut [0]).await.unwrap(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn a_half_closed_stream_times_out_only_when_it_is_silent() {
        let (mut client, mut backend, relay) = start(Relay::new(4).half_closed_timeout(LINGER));
        sleep(LINGER * 2).await;
        client.shutdown().await.unwrap();
        for byte in DATA {
            sleep(LINGER / 2).await;
            backend.write_u8(*byte).await.unwrap();
            assert_eq!(client.read_u8().await.unwrap(), *byte);
        }
        timeout(LINGER * 2, relay).await.unwrap().unwrap();
    }

    #[tokio::test(start_paused = true)]
    async fn a_side_that_only_writes_notices_that_the_other_is_gone() {
        for is_client in [true, false] {
            let (client, backend, _) = start(Relay::new(4));
            let (mut writer, other) = if is_client { (client, backend) } else { (backend, client) };
            drop(other);
            writer.write_u8(0).await.unwrap();
            sleep(Duration::from_secs(1)).await;
            assert!(writer.write_u8(0).await.is_err());
        }
    }
}
