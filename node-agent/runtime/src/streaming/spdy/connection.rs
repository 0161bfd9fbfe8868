//! Multiplexes SPDY streams over one connection.
//!
//! One task reads frames and dispatches them to streams, and writers share the connection through a lock.
//! Each stream has a bounded inbox, and all of them share a byte limit. When either is reached, reading
//! stops, which applies backpressure to the peer.
//!
//! Window updates are sent as data is read, for peers that use flow control. The send window is ignored,
//! because the Go client, used almost everywhere, never sends updates. Transport backpressure limits sending
//! instead.
//!
//! Reading never waits for a window update or a ping reply to be sent, because a client may not read until
//! it has finished writing.

use std::collections::HashMap;
use std::pin::Pin;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt, ReadHalf, WriteHalf};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch};
use tokio_util::sync::CancellationToken;

use super::frame::{CANCEL, Frame, REFUSED_STREAM};
use super::headers::{Decoder, Encoder, Pairs};
use crate::limits::{SPDY_QUEUED_BYTES_MAX, SPDY_STREAMS_MAX, STREAM_BATCH_BYTES_MAX};

/// Maximum data frames queued for a stream's reader.
const INBOX_FRAMES: usize = 32;
/// Maximum new streams waiting to be accepted.
const ACCEPT_QUEUE: usize = 64;

/// A payload in an inbox, with its share of [`SPDY_QUEUED_BYTES_MAX`].
type Queued = (Bytes, OwnedSemaphorePermit);

type Io = Pin<Box<dyn ReadWrite>>;

/// A bidirectional byte stream.
pub trait ReadWrite: AsyncRead + AsyncWrite + Send {}
impl<T: AsyncRead + AsyncWrite + Send> ReadWrite for T {}

/// The writing side, shared by all streams.
struct Shared {
    writer: tokio::sync::Mutex<Writer>,
    inboxes: Mutex<HashMap<u32, mpsc::Sender<Queued>>>,
    /// The bytes that the inboxes can still take.
    room: Arc<Semaphore>,
    /// Per-stream tokens that are canceled when the client resets the stream.
    reset_token: Mutex<HashMap<u32, CancellationToken>>,
}

struct Writer {
    io: WriteHalf<Io>,
    encoder: Encoder,
    /// Bytes that a canceled `send` call left unwritten. The next call writes them first, so frames stay
    /// intact.
    unsent: BytesMut,
    failed: bool,
}

impl Writer {
    /// Sends frames in one write.
    async fn send(&mut self, frames: &[Frame]) {
        if !self.failed {
            frames.iter().for_each(|frame| frame.encode(&mut self.unsent));
            self.failed =
                self.io.write_all_buf(&mut self.unsent).await.is_err() || self.io.flush().await.is_err();
        }
    }
}

impl Shared {
    /// Sends a frame. After a write error, frames are discarded, and the reader ends the session when it
    /// detects the closed connection.
    async fn send(&self, frame: &Frame) {
        self.writer.lock().await.send(std::slice::from_ref(frame)).await;
    }

    async fn reply(&self, stream: u32) {
        let mut writer = self.writer.lock().await;
        // Header compression is stateful, so encode and send under the same lock.
        let headers = writer.encoder.encode(&[]);
        writer.send(&[Frame::SynReply { stream, fin: false, headers }]).await;
    }

    async fn close(&self) {
        let mut writer = self.writer.lock().await;
        // The client may have disconnected.
        let _ = writer.io.shutdown().await;
    }
}

/// Streams that the client opens.
pub struct Incoming {
    streams: mpsc::Receiver<Stream>,
    shared: Arc<Shared>,
    last: u32,
}

impl Incoming {
    /// Returns the next stream, or `None` if the connection has closed. Cancel-safe.
    pub async fn accept(&mut self) -> Option<Stream> {
        let stream = self.streams.recv().await?;
        self.last = stream.id;
        Some(stream)
    }

    /// Sends GOAWAY to signal that no more streams are accepted.
    pub async fn go_away(&self) {
        self.shared.send(&Frame::GoAway { last_stream: self.last, status: 0 }).await;
    }
}

/// A SPDY stream.
pub struct Stream {
    id: u32,
    headers: Pairs,
    inbox: mpsc::Receiver<Queued>,
    /// The bytes read since the last window update.
    unacknowledged: u32,
    shared: Arc<Shared>,
    reset_token: CancellationToken,
    finished: bool,
}

/// The receiving half of a [`Stream`].
pub struct Receiving<'a> {
    id: u32,
    inbox: &'a mut mpsc::Receiver<Queued>,
    unacknowledged: &'a mut u32,
    shared: &'a Shared,
}

/// The sending half of a [`Stream`].
#[derive(Clone, Copy)]
pub struct Sending<'a> {
    id: u32,
    shared: &'a Shared,
}

impl Receiving<'_> {
    /// Reads the next chunk, or `None` once the client has closed its side.
    pub async fn read(&mut self) -> Option<Bytes> {
        let acknowledge = async {
            if *self.unacknowledged > 0 {
                let mut writer = self.shared.writer.lock().await;
                // Flush first, so that canceled updates cannot accumulate.
                writer.send(&[]).await;
                let delta = std::mem::take(&mut *self.unacknowledged).min(i32::MAX.cast_unsigned());
                writer.send(&[self.id, 0].map(|stream| Frame::WindowUpdate { stream, delta })).await;
            }
        };
        let (bytes, _) = tokio::select! {
            biased;
            () = acknowledge => self.inbox.recv().await?,
            queued = self.inbox.recv() => queued?,
        };
        *self.unacknowledged = self.unacknowledged.saturating_add(bytes.len() as u32);
        Some(bytes)
    }
}

impl Sending<'_> {
    /// Sends data, or discards it if the client has disconnected.
    pub async fn write(&self, mut bytes: Bytes) {
        while !bytes.is_empty() {
            let payload = bytes.split_to(bytes.len().min(STREAM_BATCH_BYTES_MAX));
            self.shared.send(&Frame::Data { stream: self.id, fin: false, payload }).await;
        }
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        self.shared.reset_token.lock().remove(&self.id);
    }
}

impl Stream {
    /// Returns a token that is canceled when the client resets the stream. A half-close does not cancel it.
    pub fn reset_token(&self) -> CancellationToken {
        self.reset_token.clone()
    }

    /// Returns the stream ID. Client stream IDs are odd and increasing.
    pub fn id(&self) -> u32 {
        self.id
    }

    /// Returns a header's value. `name` must be lowercase.
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers.iter().find(|(key, _)| key == name).map(|(_, value)| value.as_str())
    }

    /// Accepts the stream by sending `SYN_REPLY`.
    pub async fn accept(&self) {
        self.shared.reply(self.id).await;
    }

    /// Refuses the stream.
    pub async fn reset(&self) {
        self.shared.inboxes.lock().remove(&self.id);
        self.shared.send(&Frame::RstStream { stream: self.id, status: REFUSED_STREAM }).await;
    }

    /// Splits the stream into halves that can be used concurrently.
    pub fn split(&mut self) -> (Receiving<'_>, Sending<'_>) {
        let Self { id, inbox, unacknowledged, shared, .. } = self;
        (Receiving { id: *id, inbox, unacknowledged, shared }, Sending { id: *id, shared })
    }

    /// Reads the next chunk, or `None` once the client has closed its side.
    pub async fn read(&mut self) -> Option<Bytes> {
        self.split().0.read().await
    }

    /// Sends data, or discards it if the client has disconnected.
    pub async fn write(&self, bytes: Bytes) {
        Sending { id: self.id, shared: &self.shared }.write(bytes).await;
    }

    /// Sends FIN and stops receiving.
    pub async fn finish(&mut self) {
        if !self.finished {
            self.finished = true;
            self.shared.send(&Frame::Data { stream: self.id, fin: true, payload: Bytes::new() }).await;
            // Discard further data from the client, so that it cannot fill the stream's receive queue and
            // stall the connection.
            self.inbox.close();
        }
    }
}

/// The connection's frame reader. Pass it to [`drive`], or the streams make no progress.
pub struct Driver {
    reader: ReadHalf<Io>,
    decoder: Decoder,
    accepted: mpsc::Sender<Stream>,
    /// The ID of the client's latest ping.
    ping: watch::Sender<u32>,
    shared: Arc<Shared>,
}

/// Creates the server side of a connection.
pub fn connect(io: impl AsyncRead + AsyncWrite + Send + 'static) -> (Incoming, Driver) {
    let io: Io = Box::pin(io);
    let (reader, writer) = tokio::io::split(io);
    let writer = Writer { io: writer, encoder: Encoder::default(), unsent: BytesMut::new(), failed: false };
    let shared = Arc::new(Shared {
        writer: tokio::sync::Mutex::new(writer),
        inboxes: Mutex::default(),
        room: Arc::new(Semaphore::new(SPDY_QUEUED_BYTES_MAX)),
        reset_token: Mutex::default(),
    });
    let (accepted, streams) = mpsc::channel(ACCEPT_QUEUE);
    let ping = watch::Sender::new(0);
    let driver = Driver { reader, decoder: Decoder::default(), accepted, ping, shared: shared.clone() };
    (Incoming { streams, shared, last: 0 }, driver)
}

/// Reads frames until `work` completes or the client disconnects, and then closes the connection.
pub async fn drive(mut driver: Driver, work: impl Future<Output = ()>) {
    let shared = driver.shared.clone();
    let mut pings = driver.ping.subscribe();
    let replies = async {
        while pings.changed().await.is_ok() {
            let id = *pings.borrow_and_update();
            shared.send(&Frame::Ping { id }).await;
        }
    };
    tokio::select! {
        () = replies => {}
        () = work => {}
        () = driver.run() => {}
    }
    shared.close().await;
    http_client::relay::linger(driver.reader).await;
}

impl Driver {
    /// Dispatches frames until the connection closes or a protocol error occurs.
    async fn run(&mut self) {
        loop {
            match Frame::read(&mut self.reader).await {
                Ok(Some(frame)) => {
                    if self.take(frame).await.is_none() {
                        break;
                    }
                }
                Ok(None) => break,
                Err(error) => {
                    tracing::debug!(%error, "SPDY protocol error");
                    break;
                }
            }
        }
        // Signals EOF to every stream's reader.
        self.shared.inboxes.lock().clear();
    }

    /// Handles one frame. Returns `None` to close the connection.
    async fn take(&mut self, frame: Frame) -> Option<()> {
        match frame {
            Frame::SynStream { stream, fin, headers } => self.open(stream, fin, &headers).await?,
            Frame::Data { stream, fin, payload } => self.deliver(stream, fin, payload).await,
            Frame::RstStream { stream, .. } => {
                self.shared.inboxes.lock().remove(&stream);
                if let Some(reset_token) = self.shared.reset_token.lock().get(&stream) {
                    reset_token.cancel();
                }
            }
            // Echo only client pings, which have odd IDs. Even IDs would be replies to server pings, and this
            // server sends none.
            Frame::Ping { id } if id % 2 == 1 => _ = self.ping.send_replace(id),
            Frame::Headers { headers, .. } | Frame::SynReply { headers, .. } => {
                // The headers are unused, but must be decoded to keep the compression state in sync.
                self.decoder.decode(&headers).ok()?;
            }
            Frame::GoAway { .. }
            | Frame::Settings
            | Frame::WindowUpdate { .. }
            | Frame::Ping { .. }
            | Frame::Unknown => {}
        }
        Some(())
    }

    async fn open(&mut self, id: u32, fin: bool, headers: &[u8]) -> Option<()> {
        let headers = self.decoder.decode(headers).ok()?;
        let (sender, inbox) = mpsc::channel(INBOX_FRAMES);
        let too_many = {
            // A stream that the client has closed has no inbox, but has a token until it is dropped.
            let (mut inboxes, live) = (self.shared.inboxes.lock(), self.shared.reset_token.lock());
            let too_many = inboxes.len().max(live.len()) >= SPDY_STREAMS_MAX
                || inboxes.contains_key(&id)
                || live.contains_key(&id)
                || id.is_multiple_of(2);
            if !too_many && !fin {
                inboxes.insert(id, sender);
            }
            too_many
        };
        if too_many {
            self.shared.send(&Frame::RstStream { stream: id, status: REFUSED_STREAM }).await;
            return Some(());
        }
        let reset_token = CancellationToken::new();
        self.shared.reset_token.lock().insert(id, reset_token.clone());
        let shared = self.shared.clone();
        let stream = Stream { id, headers, inbox, unacknowledged: 0, shared, reset_token, finished: false };
        self.accepted.send(stream).await.ok()
    }

    async fn deliver(&mut self, id: u32, fin: bool, payload: Bytes) {
        let inbox = if fin {
            self.shared.inboxes.lock().remove(&id)
        } else {
            self.shared.inboxes.lock().get(&id).cloned()
        };
        let Some(inbox) = inbox else {
            if !fin {
                self.shared.send(&Frame::RstStream { stream: id, status: CANCEL }).await;
            }
            return;
        };
        if payload.is_empty() {
            return;
        }
        let room = Arc::clone(&self.shared.room).acquire_many_owned(payload.len() as u32).await;
        let Ok(room) = room else { return };
        if inbox.send((payload, room)).await.is_err() {
            // The stream's reader was dropped, so discard the remaining data.
            self.shared.inboxes.lock().remove(&id);
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    /// A test client that sends and receives raw frames.
    struct Peer {
        io: tokio::io::DuplexStream,
        encoder: Encoder,
    }

    impl Peer {
        async fn send(&mut self, frame: Frame) {
            self.io.write_all(&frame.to_bytes()).await.unwrap();
        }

        async fn open(&mut self, stream: u32, fin: bool, kind: &str) {
            let headers = self.encoder.encode(&[("streamtype".into(), kind.into())]);
            self.send(Frame::SynStream { stream, fin, headers }).await;
        }

        /// Returns the next frame, skipping window updates.
        async fn next(&mut self) -> Option<Frame> {
            loop {
                match Frame::read(&mut self.io).await.unwrap() {
                    Some(Frame::WindowUpdate { .. }) => {}
                    frame => return frame,
                }
            }
        }
    }

    #[tokio::test]
    async fn a_stream_echoes_until_both_sides_are_done() {
        let (near, far) = tokio::io::duplex(1 << 16);
        let mut peer = Peer { io: near, encoder: Encoder::default() };
        let (mut incoming, driver) = connect(far);
        let server = tokio::spawn(drive(driver, async move {
            let mut stream = incoming.accept().await.unwrap();
            assert_eq!(stream.header("streamtype"), Some("data"));
            stream.accept().await;
            while let Some(bytes) = stream.read().await {
                stream.write(bytes).await;
            }
            stream.finish().await;
            incoming.go_away().await;
        }));
        peer.open(1, false, "data").await;
        assert!(matches!(peer.next().await, Some(Frame::SynReply { stream: 1, .. })));
        peer.send(Frame::Ping { id: 7 }).await;
        assert_eq!(peer.next().await, Some(Frame::Ping { id: 7 }));
        let payload = Bytes::from_static(b"hello");
        peer.send(Frame::Data { stream: 1, fin: true, payload: payload.clone() }).await;
        assert_eq!(peer.next().await, Some(Frame::Data { stream: 1, fin: false, payload }));
        assert_eq!(peer.next().await, Some(Frame::Data { stream: 1, fin: true, payload: Bytes::new() }));
        assert_eq!(peer.next().await, Some(Frame::GoAway { last_stream: 1, status: 0 }));
        assert_eq!(peer.next().await, None);
        drop(peer);
        server.await.unwrap();
    }

    #[tokio::test]
    async fn streams_share_a_limit_on_queued_data() {
        let (near, far) = tokio::io::duplex(1 << 16);
        let mut peer = Peer { io: near, encoder: Encoder::default() };
        let (mut incoming, mut driver) = connect(far);
        peer.open(1, false, "data").await;
        peer.open(3, false, "data").await;
        for _ in 0..2 {
            let frame = Frame::read(&mut driver.reader).await.unwrap().unwrap();
            driver.take(frame).await.unwrap();
        }
        let payload = Bytes::from(vec![0; SPDY_QUEUED_BYTES_MAX / 2]);
        let mut is_queued =
            |stream: u32| driver.deliver(stream, false, payload.clone()).now_or_never().is_some();
        assert!(is_queued(1) && is_queued(1) && !is_queued(3));
        incoming.accept().await.unwrap().read().await.unwrap();
        assert!(is_queued(3));
    }

    #[tokio::test]
    async fn streams_that_the_client_has_closed_count_toward_the_limit() {
        let (near, far) = tokio::io::duplex(1 << 16);
        let mut peer = Peer { io: near, encoder: Encoder::default() };
        let (mut incoming, driver) = connect(far);
        tokio::spawn(drive(driver, std::future::pending()));
        let (mut held, last) = (Vec::new(), 2 * SPDY_STREAMS_MAX as u32 + 1);
        for stream in (1..last).step_by(2) {
            peer.open(stream, true, "data").await;
            held.push(incoming.accept().await.unwrap());
        }
        peer.open(last, true, "data").await;
        peer.send(Frame::Ping { id: 1 }).await;
        assert_eq!(peer.next().await, Some(Frame::RstStream { stream: last, status: REFUSED_STREAM }));
        drop(held);
    }

    #[tokio::test]
    async fn data_for_no_stream_and_even_streams_are_refused() {
        let (near, far) = tokio::io::duplex(1 << 16);
        let mut peer = Peer { io: near, encoder: Encoder::default() };
        let (_incoming, driver) = connect(far);
        let server = tokio::spawn(drive(driver, std::future::pending()));
        peer.send(Frame::Data { stream: 9, fin: false, payload: Bytes::from_static(b"x") }).await;
        assert_eq!(peer.next().await, Some(Frame::RstStream { stream: 9, status: CANCEL }));
        peer.open(2, false, "data").await;
        assert_eq!(peer.next().await, Some(Frame::RstStream { stream: 2, status: REFUSED_STREAM }));
        drop(peer);
        server.await.unwrap();
    }
}
