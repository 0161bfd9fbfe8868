//! Port forwarding. Over SPDY, each connection uses a data stream and an error stream, paired by the
//! `requestID` header.
//!
//! All of a client's streams share one connection, which a writer locks until the client accepts the data.
//! The main loop must therefore never await a write directly. While waiting for the lock, the loop would stop
//! polling the future that holds it, and deadlock.

use std::collections::HashMap;

use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, SinkExt, StreamExt};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::Mutex;
use tokio::time::Instant;
use tokio_tungstenite::WebSocketStream;

use super::Backend;
use super::channels::{Protocol, close};
use super::spdy::{self, Stream};
use crate::error::{Error, Result};
use crate::limits::{
    PORT_FORWARD_INPUT_GRACE, SPDY_STREAMS_MAX, STREAM_BATCH_BYTES_MAX, STREAM_CREATION_TIMEOUT,
    WEBSOCKET_OUTPUT_BYTES_MAX,
};
use crate::shim::client::Client;

/// The streams that wait for their partner, with their deadlines, by request ID.
type Halves = HashMap<String, (Stream, Instant)>;

/// Serves one SPDY client until it disconnects.
pub async fn serve(backend: &dyn Backend, sandbox: &str, io: impl AsyncRead + AsyncWrite + Send + 'static) {
    let Ok(shim) = backend.shim_of_sandbox(sandbox) else { return };
    let (mut incoming, driver) = spdy::connect(io);
    let work = async {
        let mut halves = Halves::new();
        // A future yields `Some` if it has accepted a new stream.
        let mut running: FuturesUnordered<BoxFuture<'_, Option<Stream>>> = FuturesUnordered::new();
        loop {
            let oldest = halves.iter().map(|(id, (_, deadline))| (*deadline, id)).min();
            let oldest = oldest.map(|(deadline, id)| (deadline, id.clone()));
            let expired = async move {
                let (deadline, id) = oldest?;
                tokio::time::sleep_until(deadline).await;
                Some(id)
            };
            tokio::select! {
                stream = incoming.accept() => {
                    let Some(stream) = stream else { break };
                    running.push(accept_stream(stream, halves.len() < SPDY_STREAMS_MAX).boxed());
                }
                Some(id) = expired => {
                    if let Some((stream, _)) = halves.remove(&id) {
                        running.push(abandon(stream, "timed out waiting for streams").boxed());
                    }
                }
                Some(greeted) = running.next() => match greeted.and_then(|stream| pair(&mut halves, stream)) {
                    Some((one, other)) if is_data(&one) == is_data(&other) => {
                        let why = "a stream of this type is already assigned to the request";
                        running.extend([one, other].map(|stream| abandon(stream, why).boxed()));
                    }
                    Some((data, error)) => {
                        running.push(forward(&shim, sandbox, data, error).map(|()| None).boxed());
                    }
                    None => {}
                },
            }
        }
        while running.next().await.is_some() {}
    };
    spdy::drive(driver, work).await;
}

/// Serves one WebSocket client. Each port has a data channel and an error channel, and the first message on
/// both is the port number.
pub async fn serve_channels<S: AsyncRead + AsyncWrite + Unpin>(
    backend: &dyn Backend,
    sandbox: &str,
    ports: &[u16],
    socket: WebSocketStream<S>,
    protocol: Protocol,
) {
    let Ok(shim) = backend.shim_of_sandbox(sandbox) else { return };
    let (to_client, mut from_client) = socket.split();
    let to_client = Mutex::new(to_client);
    let (mut writers, mut running) = (Vec::new(), FuturesUnordered::new());
    // Channel numbers must fit in one byte.
    for (data, port) in (0..=u8::MAX - 1).step_by(2).zip(ports) {
        for channel in [data, data + 1] {
            if to_client.lock().await.send(protocol.message(channel, &port.to_le_bytes())).await.is_err() {
                return;
            }
        }
        match shim.connect_to_port(*port).await {
            Ok(stream) => {
                let (mut reader, writer) = tokio::io::split(stream);
                writers.push(Some(writer));
                let to_client = &to_client;
                running.push(async move {
                    let mut buffer = vec![0; WEBSOCKET_OUTPUT_BYTES_MAX];
                    let mut is_silent = true;
                    while let Ok(count @ 1..) = reader.read(&mut buffer).await {
                        is_silent = false;
                        let message = protocol.message(data, &buffer[..count]);
                        if to_client.lock().await.send(message).await.is_err() {
                            return;
                        }
                    }
                    if is_silent {
                        tokio::time::sleep(PORT_FORWARD_INPUT_GRACE).await;
                    }
                });
            }
            Err(problem) => {
                writers.push(None);
                let text = refusal(*port, sandbox, &problem);
                // Ignore a send error, because the client may have disconnected.
                let _ = to_client.lock().await.send(protocol.message(data + 1, text.as_bytes())).await;
            }
        }
    }
    let inward = async {
        while let Some(Ok(message)) = from_client.next().await {
            if message.is_close() {
                return;
            }
            let Some((channel, bytes)) = protocol.read(message).filter(|(channel, _)| channel % 2 == 0)
            else {
                continue;
            };
            let slot = writers.get_mut(usize::from(channel / 2));
            if let Some(slot) = slot
                && let Some(writer) = slot
                && writer.write_all(&bytes).await.is_err()
            {
                *slot = None;
            }
        }
    };
    let outward = async { while running.next().await.is_some() {} };
    tokio::select! {
        () = inward => {}
        () = outward => {}
    }
    // A pending forward may hold the lock.
    drop(running);
    close(&mut *to_client.lock().await).await;
}

fn refusal(port: impl std::fmt::Display, sandbox: &str, problem: &Error) -> String {
    format!("error forwarding port {port} to pod sandbox {sandbox}: {}", problem.chain())
}

/// Accepts a data or error stream for a valid port if there is capacity, and resets it otherwise.
async fn accept_stream(stream: Stream, has_room: bool) -> Option<Stream> {
    let is_known = matches!(stream.header("streamtype"), Some("data" | "error"));
    let has_port = matches!(stream.header("port").map(str::parse::<u16>), Some(Ok(1..)));
    if is_known && has_port && has_room {
        stream.accept().await;
        return Some(stream);
    }
    stream.reset().await;
    None
}

/// Registers one of the two streams of a forwarded connection. Returns the data and error streams once both
/// have arrived.
fn pair(halves: &mut Halves, stream: Stream) -> Option<(Stream, Stream)> {
    let is_data = is_data(&stream);
    let id = stream.header("requestid").map_or_else(|| legacy_id(&stream, is_data), str::to_string);
    let Some((other, _)) = halves.remove(&id) else {
        halves.insert(id, (stream, Instant::now() + STREAM_CREATION_TIMEOUT));
        return None;
    };
    Some(if is_data { (stream, other) } else { (other, stream) })
}

fn is_data(stream: &Stream) -> bool {
    stream.header("streamtype") == Some("data")
}

/// Ends a stream that has no partner. An error stream gets the reason.
async fn abandon(mut stream: Stream, why: &'static str) -> Option<Stream> {
    if !is_data(&stream) {
        stream.write(why.into()).await;
    }
    stream.finish().await;
    None
}

/// Derives a request ID from the stream ID, for old clients that send no `requestID` header. With these
/// clients, the data stream's ID is the error stream's ID plus two.
fn legacy_id(stream: &Stream, is_data: bool) -> String {
    let id = if is_data { stream.id().saturating_sub(2) } else { stream.id() };
    format!("legacy-{id}")
}

async fn forward(shim: &Client, sandbox: &str, mut data: Stream, mut error: Stream) {
    let port = data.header("port").unwrap_or_default().to_string();
    if let Err(problem) = copy(shim, &port, &mut data).await {
        error.write(refusal(&port, sandbox, &problem).into()).await;
    }
    // Any further data from the client is discarded.
    data.finish().await;
    error.finish().await;
}

/// Copies data until the pod closes the connection or the client resets the stream. A reset is not an error,
/// so other forwarded connections continue.
async fn copy(shim: &Client, port: &str, data: &mut Stream) -> Result<()> {
    let port: u16 = port.parse().map_err(|_| Error::Invalid(format!("{port:?} is not a valid port")))?;
    let (mut reader, mut writer) = tokio::io::split(shim.connect_to_port(port).await?);
    let reset_token = data.reset_token();
    let (mut from_client, to_client) = data.split();
    let inward = async {
        while let Some(bytes) = from_client.read().await {
            // If the pod has closed the connection, the rest of its response must still be forwarded.
            let _ = writer.write_all(&bytes).await;
        }
        // Half-close, because the pod may still respond.
        let _ = writer.shutdown().await;
        std::future::pending::<()>().await;
    };
    let outward = async {
        let mut buffer = bytes::BytesMut::with_capacity(STREAM_BATCH_BYTES_MAX);
        let mut is_silent = true;
        while let Some(Ok(1..)) = reset_token.run_until_cancelled(reader.read_buf(&mut buffer)).await {
            is_silent = false;
            to_client.write(buffer.split().freeze()).await;
            buffer.reserve(STREAM_BATCH_BYTES_MAX);
        }
        if is_silent {
            reset_token.run_until_cancelled(tokio::time::sleep(PORT_FORWARD_INPUT_GRACE)).await;
        }
    };
    tokio::select! {
        () = outward => {}
        () = inward => {}
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;
    use std::time::Duration;

    use bytes::Bytes;
    use tasks::TaskSet;
    use tokio::io::DuplexStream;
    use tokio::net::UnixListener;

    use super::spdy::frame::Frame;
    use super::spdy::headers::Encoder;
    use super::*;
    use crate::shim::protocol::{Exec, Reply, Request, receive, send};
    use crate::streaming::Streaming;

    struct OneShim(Client);

    impl Backend for OneShim {
        fn streaming(&self) -> &Streaming {
            unreachable!("the session has begun")
        }
        fn tasks(&self) -> &TaskSet {
            unreachable!("the session has begun")
        }
        fn shim_of_sandbox(&self, _: &str) -> Result<Client> {
            Ok(self.0.clone())
        }
        fn shim_of_container(&self, id: &str) -> Result<Client> {
            self.shim_of_sandbox(id)
        }
        fn exec(&self, _: &str, _: &[String], _: bool, _: bool) -> Result<(Client, Exec)> {
            Err(Error::Invalid("no commands here".into()))
        }
    }

    /// A fake shim of an older version, which relays connections. It streams endlessly on port 1, and returns one word on other ports.
    async fn shim(socket: PathBuf) {
        let listener = UnixListener::bind(socket).unwrap();
        while let Ok((mut stream, _)) = listener.accept().await {
            tokio::spawn(async move {
                let request = receive::<Request>(&mut stream).await.unwrap();
                send(&mut stream, &Reply::Done).await.unwrap();
                if matches!(request, Request::PortForward { port: 1, .. }) {
                    while stream.write_all(&[b'x'; 4096]).await.is_ok() {}
                } else {
                    stream.write_all(b"page").await.unwrap();
                }
            });
        }
    }

    struct Peer {
        io: DuplexStream,
        encoder: Encoder,
    }

    impl Peer {
        async fn send(&mut self, frame: Frame) {
            self.io.write_all(&frame.to_bytes()).await.unwrap();
        }

        /// Opens a connection's two streams as kubectl does. The data stream's ID is `first + 2`.
        async fn connect(&mut self, first: u32, port: &str) {
            for (stream, kind) in [(first, "error"), (first + 2, "data")] {
                let fields = [("streamtype", kind), ("port", port), ("requestid", &first.to_string())];
                let fields = fields.map(|(name, value)| (name.to_string(), value.to_string()));
                let headers = self.encoder.encode(&fields);
                self.send(Frame::SynStream { stream, fin: false, headers }).await;
            }
        }

        /// Reads one stream to its end. Discards data on other streams, as kubectl does for abandoned ones.
        async fn read(&mut self, wanted: u32) -> Vec<u8> {
            let mut bytes = Vec::new();
            loop {
                let frame = Frame::read(&mut self.io).await.unwrap().expect("the connection ended");
                if let Frame::Data { stream, fin, payload } = frame
                    && stream == wanted
                {
                    bytes.extend_from_slice(&payload);
                    if fin {
                        return bytes;
                    }
                }
            }
        }
    }

    #[tokio::test]
    async fn a_write_canceled_mid_frame_does_not_corrupt_the_connection() {
        let (near, far) = tokio::io::duplex(1 << 10);
        let (mut incoming, driver) = spdy::connect(far);
        let mut peer = Peer { io: near, encoder: Encoder::default() };
        peer.connect(1, "1").await;
        let server = spdy::drive(driver, async {
            let mut stream = incoming.accept().await.unwrap();
            assert!(stream.write(vec![b'x'; 4096].into()).now_or_never().is_none());
            stream.finish().await;
        });
        // The server keeps the connection open until the client closes it.
        let both = futures::future::join(server, async move { peer.read(1).await });
        let ((), received) = tokio::time::timeout(Duration::from_secs(20), both).await.unwrap();
        assert_eq!(received, [b'x'; 4096]);
    }

    #[tokio::test(start_paused = true)]
    async fn streams_that_form_no_valid_pair_are_ended() {
        let (near, far) = tokio::io::duplex(1 << 10);
        let backend = OneShim(Client::new("pod", &PathBuf::from("/no-shim")));
        tokio::spawn(async move { serve(&backend, "pod", far).await });
        let mut peer = Peer { io: near, encoder: Encoder::default() };
        let work = async {
            for (stream, id) in [(1, "twice"), (3, "twice"), (5, "alone")] {
                let fields = [("streamtype", "error"), ("port", "80"), ("requestid", id)];
                let headers =
                    peer.encoder.encode(&fields.map(|(name, value)| (name.to_string(), value.to_string())));
                peer.send(Frame::SynStream { stream, fin: false, headers }).await;
            }
            assert!(peer.read(1).await.ends_with(b"already assigned to the request"));
            assert_eq!(peer.read(5).await, b"timed out waiting for streams");
            peer.connect(7, "0").await;
            while !matches!(
                Frame::read(&mut peer.io).await.unwrap(),
                Some(Frame::RstStream { stream: 7, .. })
            ) {}
        };
        tokio::time::timeout(STREAM_CREATION_TIMEOUT * 2, work).await.unwrap();
    }

    #[tokio::test]
    async fn a_pod_that_only_reads_receives_the_input() {
        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join("shim");
        let listener = UnixListener::bind(&socket).unwrap();
        let (near, far) = tokio::io::duplex(1 << 10);
        let backend = OneShim(Client::new("pod", &socket));
        tokio::spawn(async move { serve(&backend, "pod", far).await });
        let mut peer = Peer { io: near, encoder: Encoder::default() };
        peer.connect(1, "80").await;
        let (mut pod, _) = listener.accept().await.unwrap();
        receive::<Request>(&mut pod).await.unwrap();
        send(&mut pod, &Reply::Done).await.unwrap();
        pod.shutdown().await.unwrap();
        // Let the session see the end of the output first.
        for _ in 0..100 {
            tokio::task::yield_now().await;
        }
        peer.send(Frame::Data { stream: 3, fin: true, payload: Bytes::from_static(b"upload") }).await;
        let mut received = Vec::new();
        pod.read_to_end(&mut received).await.unwrap();
        assert_eq!(received, b"upload");
    }

    #[tokio::test]
    async fn a_canceled_download_does_not_affect_other_connections() {
        let directory = tempfile::tempdir().unwrap();
        let socket = directory.path().join("shim");
        tokio::spawn(shim(socket.clone()));
        while !socket.exists() {
            tokio::task::yield_now().await;
        }
        let (near, far) = tokio::io::duplex(1 << 10);
        let backend = OneShim(Client::new("pod", &socket));
        tokio::spawn(async move { serve(&backend, "pod", far).await });
        let mut peer = Peer { io: near, encoder: Encoder::default() };
        let work = async {
            peer.connect(1, "1").await;
            // Wait until the download saturates the connection before opening the next one.
            while !matches!(Frame::read(&mut peer.io).await.unwrap().unwrap(), Frame::Data { stream: 3, .. })
            {
            }
            peer.connect(5, "2").await;
            assert_eq!(peer.read(7).await, b"page");
            // One download is reset, and the other is only half-closed.
            peer.send(Frame::RstStream { stream: 3, status: 5 }).await;
            assert!(peer.read(3).await.len() < 1 << 20);
            peer.connect(9, "1").await;
            peer.send(Frame::Data { stream: 11, fin: true, payload: Bytes::new() }).await;
            peer.connect(13, "2").await;
            assert_eq!(peer.read(15).await, b"page");
        };
        tokio::time::timeout(Duration::from_secs(20), work).await.expect("the connection hangs");
    }
}
