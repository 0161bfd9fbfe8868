//! Port-forward: pairs of SPDY streams, one for bytes and one for an error, tied by the header `requestID`.
//!
//! All streams of a client share one connection, and whoever writes holds it until the client has taken the bytes. So nothing here waits
//! for the connection but in a task of its own kind: while one waited, the others would not go on, the one that holds the connection among them.

use std::collections::HashMap;

use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, SinkExt, StreamExt};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::sync::Mutex;
use tokio_tungstenite::WebSocketStream;

use super::Backend;
use super::channels::{Protocol, closing};
use super::spdy::{self, Stream};
use crate::error::{Error, Result};
use crate::limits::{SPDY_STREAMS_MAX, STREAM_FRAME_BYTES_MAX};
use crate::shim::client::Client;
use crate::shim::protocol::Request;

/// Serves one client until it leaves.
pub async fn serve(backend: &dyn Backend, sandbox: &str, io: impl AsyncRead + AsyncWrite + Send + 'static) {
    let Ok(shim) = backend.shim_of_sandbox(sandbox) else { return };
    let (mut incoming, driver) = spdy::connect(io);
    let work = async {
        let mut halves: HashMap<String, Stream> = HashMap::new();
        // Each ends with a stream that was accepted, or with none.
        let mut running: FuturesUnordered<BoxFuture<'_, Option<Stream>>> = FuturesUnordered::new();
        loop {
            tokio::select! {
                stream = incoming.accept() => {
                    let Some(stream) = stream else { break };
                    running.push(greet(stream, halves.len() < SPDY_STREAMS_MAX).boxed());
                }
                Some(greeted) = running.next() => {
                    if let Some((data, error)) = greeted.and_then(|stream| pair(&mut halves, stream)) {
                        running.push(forward(&shim, sandbox, data, error).map(|()| None).boxed());
                    }
                }
            }
        }
        while running.next().await.is_some() {}
    };
    spdy::drive(driver, work).await;
}

/// Serves one client over the channels of a WebSocket: for each port one for bytes and one for an error. Both begin with the port.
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
    // Channels are numbered by one byte.
    for (data, port) in (0..=u8::MAX - 1).step_by(2).zip(ports) {
        for channel in [data, data + 1] {
            if to_client.lock().await.send(protocol.message(channel, &port.to_le_bytes())).await.is_err() {
                return;
            }
        }
        match shim.open(&Request::PortForward { port: *port }).await {
            Ok(stream) => {
                let (mut reader, writer) = stream.into_split();
                writers.push(Some(writer));
                let to_client = &to_client;
                running.push(async move {
                    let mut buffer = vec![0; STREAM_FRAME_BYTES_MAX];
                    while let Ok(count @ 1..) = reader.read(&mut buffer).await {
                        let message = protocol.message(data, &buffer[..count]);
                        if to_client.lock().await.send(message).await.is_err() {
                            return;
                        }
                    }
                });
            }
            Err(problem) => {
                writers.push(None);
                let text = refusal(*port, sandbox, &problem);
                // The client may be gone.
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
    // The client may be gone.
    let _ = to_client.lock().await.send(closing()).await;
}

fn refusal(port: impl std::fmt::Display, sandbox: &str, problem: &Error) -> String {
    format!("error forwarding port {port} to pod sandbox {sandbox}: {}", problem.chain())
}

/// Accepts a stream, or refuses it.
async fn greet(stream: Stream, has_room: bool) -> Option<Stream> {
    let is_known = matches!(stream.header("streamtype"), Some("data" | "error"));
    if is_known && has_room {
        stream.accept().await;
        return Some(stream);
    }
    stream.reset().await;
    None
}

/// Takes a stream in; gives the pair back when this one completes it.
fn pair(halves: &mut HashMap<String, Stream>, stream: Stream) -> Option<(Stream, Stream)> {
    let is_data = stream.header("streamtype") == Some("data");
    let id = stream.header("requestid").map_or_else(|| legacy_id(&stream, is_data), str::to_string);
    let Some(other) = halves.remove(&id) else {
        halves.insert(id, stream);
        return None;
    };
    Some(if is_data { (stream, other) } else { (other, stream) })
}

/// Old clients send no id; they open the data stream right after the error stream, two numbers on.
fn legacy_id(stream: &Stream, is_data: bool) -> String {
    let id = if is_data { stream.id().saturating_sub(2) } else { stream.id() };
    format!("legacy-{id}")
}

async fn forward(shim: &Client, sandbox: &str, mut data: Stream, mut error: Stream) {
    let port = data.header("port").unwrap_or_default().to_string();
    if let Err(problem) = copy(shim, &port, &mut data).await {
        error.write(refusal(&port, sandbox, &problem).into()).await;
    }
    // What the client still sends has nowhere to go.
    data.finish().await;
    error.finish().await;
}

/// Carries bytes until the pod has said everything, or the client wants no more of it. A client that leaves is no error: the others' connections go on.
async fn copy(shim: &Client, port: &str, data: &mut Stream) -> Result<()> {
    let port: u16 = port.parse().map_err(|_| Error::Invalid(format!("{port:?} is no port")))?;
    let stream = shim.open(&Request::PortForward { port }).await?;
    let (mut reader, mut writer) = stream.into_split();
    let given_up = data.given_up();
    let (mut from_client, to_client) = data.split();
    let inward = async {
        while let Some(bytes) = from_client.read().await {
            if writer.write_all(&bytes).await.is_err() {
                return;
            }
        }
        // The client sends no more; the pod may still answer.
        let _ = writer.shutdown().await;
        std::future::pending::<()>().await;
    };
    let outward = async {
        let mut buffer = vec![0; STREAM_FRAME_BYTES_MAX];
        // Given up between frames and never within one: the others' frames follow on the same connection.
        while let Some(Ok(count @ 1..)) = given_up.run_until_cancelled(reader.read(&mut buffer)).await {
            to_client.write(bytes::Bytes::copy_from_slice(&buffer[..count])).await;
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
    use tokio::io::DuplexStream;
    use tokio::net::UnixListener;
    use tokio_util::task::TaskTracker;

    use super::spdy::frame::Frame;
    use super::spdy::headers::Encoder;
    use super::*;
    use crate::shim::protocol::{Exec, Reply, receive, send};
    use crate::streaming::Streaming;

    struct OneShim(Client);

    impl Backend for OneShim {
        fn streaming(&self) -> &Streaming {
            unreachable!("the session has begun")
        }
        fn tasks(&self) -> &TaskTracker {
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

    /// A shim whose pod answers on port 1 without end, and on others with one word.
    async fn shim(socket: PathBuf) {
        let listener = UnixListener::bind(socket).unwrap();
        while let Ok((mut stream, _)) = listener.accept().await {
            tokio::spawn(async move {
                let request = receive::<Request>(&mut stream).await.unwrap();
                send(&mut stream, &Reply::Done).await.unwrap();
                if matches!(request, Request::PortForward { port: 1 }) {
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

        /// Opens the two streams of a connection as kubectl does; the one for data is `first + 2`.
        async fn connect(&mut self, first: u32, port: &str) {
            for (stream, kind) in [(first, "error"), (first + 2, "data")] {
                let fields = [("streamtype", kind), ("port", port), ("requestid", &first.to_string())];
                let fields = fields.map(|(name, value)| (name.to_string(), value.to_string()));
                let headers = self.encoder.encode(&fields);
                self.send(Frame::SynStream { stream, fin: false, headers }).await;
            }
        }

        /// The bytes of a stream up to its end; those of others are thrown away, as kubectl does with what nobody wants any more.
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
    async fn a_download_that_is_given_up_ends_no_other_connection() {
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
            // The connection is full of the download when the next one begins.
            while !matches!(Frame::read(&mut peer.io).await.unwrap().unwrap(), Frame::Data { stream: 3, .. })
            {
            }
            peer.connect(5, "2").await;
            assert_eq!(peer.read(7).await, b"page");
            // One says that it is gone, the other only that it will send no more.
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
