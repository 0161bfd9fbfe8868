//! Exec and attach: translates between Kubernetes streaming channels and shim frames.
//!
//! | channel | over WebSocket, first byte of a message | over SPDY, header `streamtype` |
//! |---|---|---|
//! | input | 0 | `stdin` |
//! | output | 1 | `stdout` |
//! | error output | 2 | `stderr` |
//! | outcome: a `Status` object, once, at the end | 3 | `error` |
//! | terminal size: `{"Width":80,"Height":24}` | 4 | `resize` |
//! | end of a channel (v5 only): the channel's number follows | 255 | end of the stream |

use std::pin::pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::Poll;

use bytes::Bytes;
use futures::{SinkExt, StreamExt};
use serde::Deserialize;
use serde_json::json;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::UnixStream;
use tokio::net::unix::OwnedWriteHalf;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::error::CapacityError;

use super::channels::{Protocol, close};
use super::{Backend, Session, spdy};
use crate::error::{Error, Result};
use crate::limits::{
    HEARTBEAT_INTERVAL, HEARTBEAT_INTERVAL_BYTES, STREAM_CREATION_TIMEOUT, STREAM_FRAME_BYTES_MAX,
    WEBSOCKET_OUTPUT_BYTES_MAX,
};
use crate::shim::protocol::{Frame, Kind, Request, receive_frame, send_frame};

const STDIN: u8 = 0;
const STDOUT: u8 = 1;
const STDERR: u8 = 2;
const OUTCOME: u8 = 3;
const RESIZE: u8 = 4;
const END_OF_CHANNEL: u8 = 255;

/// The channels that a session uses.
#[derive(Clone, Copy, Debug)]
struct Channels {
    tty: bool,
    stdin: bool,
    stdout: bool,
    stderr: bool,
}

impl Channels {
    fn of(session: &Session) -> Self {
        match *session {
            Session::Exec { tty, stdin, stdout, stderr, .. }
            | Session::Attach { tty, stdin, stdout, stderr, .. } => {
                // A terminal merges stderr into stdout.
                Self { tty, stdin, stdout, stderr: stderr && !tty }
            }
            Session::PortForward { .. } => Self { tty: false, stdin: false, stdout: false, stderr: false },
        }
    }

    fn wants(self, kind: Kind) -> bool {
        match kind {
            Kind::Stdout => self.stdout,
            Kind::Stderr => self.stderr,
            Kind::Stdin | Kind::StdinEnd | Kind::Resize | Kind::Exit => false,
        }
    }

    /// Kinds of SPDY streams that the client opens.
    fn spdy_streams(self) -> Vec<&'static str> {
        let all = [
            (true, "error"),
            (self.stdin, "stdin"),
            (self.stdout, "stdout"),
            (self.stderr, "stderr"),
            (self.tty, "resize"),
        ];
        all.into_iter().filter(|(wanted, _)| *wanted).map(|(_, kind)| kind).collect()
    }
}

/// Opens the shim's side of a session.
async fn open(backend: &dyn Backend, session: &Session) -> Result<UnixStream> {
    match session {
        Session::Exec { container, command, tty, stdin, .. } => {
            let (shim, params) = backend.exec(container, command, *tty, *stdin)?;
            shim.open(&Request::Exec(Box::new(params))).await
        }
        Session::Attach { container, stdin, .. } => {
            let shim = backend.shim_of_container(container)?;
            shim.open(&Request::Attach { id: container.clone(), stdin: *stdin }).await
        }
        Session::PortForward { .. } => Err(Error::Invalid("port-forward has no channels".into())),
    }
}

/// Encodes an exit code as a `Status`.
fn outcome(exit_code: i32) -> Bytes {
    let status = if exit_code == 0 {
        json!({"metadata": {}, "status": "Success"})
    } else {
        json!({
            "metadata": {}, "status": "Failure", "reason": "NonZeroExitCode",
            "message": format!("command terminated with non-zero exit code: exit status {exit_code}"),
            "details": {"causes": [{"reason": "ExitCode", "message": exit_code.to_string()}]},
        })
    };
    status.to_string().into()
}

/// Encodes an internal error as a `Status`, for when there is no exit code.
fn failure(message: &str) -> Bytes {
    let status = json!({
        "metadata": {}, "status": "Failure", "reason": "InternalError", "code": 500, "message": message,
        "details": {"causes": [{"message": message}]},
    });
    status.to_string().into()
}

fn outcome_of(frame: Option<&[u8]>) -> Bytes {
    match frame.and_then(|code| code.try_into().ok()).map(i32::from_be_bytes) {
        Some(code) => outcome(code),
        None => failure("the stream closed without an exit code"),
    }
}

#[derive(Deserialize)]
struct Size {
    #[serde(rename = "Width", alias = "width", default)]
    width: u16,
    #[serde(rename = "Height", alias = "height", default)]
    height: u16,
}

/// Converts a resize message to a shim frame. A message can hold several sizes, of which the last valid one
/// counts.
fn resize(message: &[u8]) -> Option<Frame> {
    let objects = message.split_inclusive(|byte| *byte == b'}');
    let sizes = objects.filter_map(|object| -> Option<Size> { api::json::from_slice(object).ok() });
    let size = sizes.rev().find(|size| size.width > 0 && size.height > 0)?;
    let [w1, w0] = size.width.to_be_bytes();
    let [h1, h0] = size.height.to_be_bytes();
    Some((Kind::Resize, Bytes::copy_from_slice(&[w1, w0, h1, h0])))
}

/// Encodes the final status for `protocol`. Older protocols report only failures, as plain text.
fn encode_outcome(protocol: Protocol, outcome: Bytes) -> Option<Bytes> {
    if protocol.outcome_is_status {
        return Some(outcome);
    }
    failure_text(&outcome)
}

fn failure_text(outcome: &[u8]) -> Option<Bytes> {
    let status: serde_json::Value = api::json::from_slice(outcome).ok()?;
    let message = status.get("message")?.as_str()?.to_string();
    Some(message.into())
}

/// Serves exec or attach over a WebSocket.
pub async fn serve_websocket<S>(
    backend: &dyn Backend,
    session: Session,
    socket: WebSocketStream<S>,
    protocol: Protocol,
) where
    S: AsyncRead + AsyncWrite + Unpin,
{
    let channels = Channels::of(&session);
    let (mut to_client, mut from_client) = socket.split();
    // An empty message on the lowest writable channel tells the client that the connection is established.
    let first = if channels.stdout {
        STDOUT
    } else if channels.stderr {
        STDERR
    } else {
        OUTCOME
    };
    if to_client.send(protocol.message(first, &[])).await.is_err() {
        return;
    }
    let (reader, writer) = match open(backend, &session).await {
        Ok(stream) => stream.into_split(),
        Err(error) => {
            send_outcome(&mut to_client, protocol, failure(&error.chain())).await;
            return close(&mut to_client).await;
        }
    };
    let is_input_blocked = AtomicBool::new(false);
    let outward = websocket_output(reader, &mut to_client, channels, protocol, &is_input_blocked);
    let inward = websocket_input(&mut from_client, writer, protocol, &is_input_blocked);
    let input = tokio::select! {
        () = outward => Ok(()),
        input = inward => input,
    };
    let finish = async {
        if let Err(error) = input {
            send_outcome(&mut to_client, protocol, failure(&format!("invalid input: {error}"))).await;
        }
        close(&mut to_client).await;
    };
    // The client may read only after it has written everything.
    let discard = async {
        while let Some(Ok(_)) = from_client.next().await {}
        std::future::pending::<()>().await;
    };
    tokio::select! {
        biased;
        () = finish => {}
        () = discard => {}
    }
}

/// Sends the final status, ignoring a disconnected client.
async fn send_outcome<K: futures::Sink<Message> + Unpin>(
    to_client: &mut K,
    protocol: Protocol,
    outcome: Bytes,
) {
    if let Some(outcome) = encode_outcome(protocol, outcome) {
        let _ = to_client.send(protocol.message(OUTCOME, &outcome)).await;
    }
}

/// Forwards the shim's frames. Flushes only before it waits, so that available output shares one write.
async fn websocket_output<K>(
    mut reader: impl AsyncRead + Unpin,
    to_client: &mut K,
    channels: Channels,
    protocol: Protocol,
    is_input_blocked: &AtomicBool,
) where
    K: futures::Sink<Message> + Unpin,
{
    let mut bytes_since_heartbeat = 0;
    let mut heartbeats = tokio::time::interval(HEARTBEAT_INTERVAL);
    heartbeats.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    loop {
        // Only kubectl needs heartbeats, and it always uses the newest subprotocol.
        if protocol.can_half_close && bytes_since_heartbeat >= HEARTBEAT_INTERVAL_BYTES {
            bytes_since_heartbeat = 0;
            if to_client.feed(Message::Pong(Bytes::new())).await.is_err() {
                return;
            }
        }
        let mut next = pin!(receive_frame(&mut reader));
        let frame = match futures::poll!(&mut next) {
            Poll::Ready(frame) => frame,
            Poll::Pending => loop {
                if to_client.flush().await.is_err() {
                    return;
                }
                tokio::select! {
                    frame = &mut next => break frame,
                    _ = heartbeats.tick(), if protocol.can_half_close => {}
                }
                if is_input_blocked.load(Ordering::Relaxed)
                    && to_client.feed(Message::Pong(Bytes::new())).await.is_err()
                {
                    return;
                }
            },
        };
        match frame.unwrap_or_default() {
            Some((kind @ (Kind::Stdout | Kind::Stderr), bytes)) if channels.wants(kind) => {
                let channel = if kind == Kind::Stdout { STDOUT } else { STDERR };
                bytes_since_heartbeat += bytes.len();
                for piece in bytes.chunks(WEBSOCKET_OUTPUT_BYTES_MAX) {
                    if to_client.feed(protocol.message(channel, piece)).await.is_err() {
                        return;
                    }
                }
            }
            Some((Kind::Exit, code)) => {
                return send_outcome(to_client, protocol, outcome_of(Some(&code))).await;
            }
            Some(_) => {}
            None => return send_outcome(to_client, protocol, outcome_of(None)).await,
        }
    }
}

/// Forwards client messages to the shim until the client disconnects. Fails if a message is too large.
async fn websocket_input<T>(
    from_client: &mut T,
    mut writer: OwnedWriteHalf,
    protocol: Protocol,
    is_input_blocked: &AtomicBool,
) -> std::result::Result<(), CapacityError>
where
    T: futures::Stream<Item = std::result::Result<Message, tokio_tungstenite::tungstenite::Error>> + Unpin,
{
    loop {
        let message = match from_client.next().await {
            Some(Ok(message)) if !message.is_close() => message,
            Some(Err(tokio_tungstenite::tungstenite::Error::Capacity(error))) => return Err(error),
            _ => return Ok(()),
        };
        let Some((channel, bytes)) = protocol.read(message) else { continue };
        is_input_blocked.store(true, Ordering::Relaxed);
        let sent = match channel {
            STDIN => send_input(&mut writer, &bytes).await,
            RESIZE => match resize(&bytes) {
                Some((kind, payload)) => send_frame(&mut writer, kind, &payload).await,
                None => Ok(()),
            },
            END_OF_CHANNEL if protocol.can_half_close && *bytes == [STDIN] => {
                send_frame(&mut writer, Kind::StdinEnd, &[]).await
            }
            _ => Ok(()),
        };
        is_input_blocked.store(false, Ordering::Relaxed);
        if sent.is_err() {
            // The process no longer accepts input but may still write output, so keep the session open.
            while let Some(Ok(_)) = from_client.next().await {}
            return Ok(());
        }
    }
}

async fn send_input(writer: &mut OwnedWriteHalf, input: &[u8]) -> std::io::Result<()> {
    for piece in input.chunks(STREAM_FRAME_BYTES_MAX) {
        send_frame(writer, Kind::Stdin, piece).await?;
    }
    Ok(())
}

/// The streams of one exec or attach over SPDY.
#[derive(Default)]
struct SpdyStreams {
    error: Option<spdy::Stream>,
    stdin: Option<spdy::Stream>,
    stdout: Option<spdy::Stream>,
    stderr: Option<spdy::Stream>,
    resize: Option<spdy::Stream>,
}

impl SpdyStreams {
    fn slot(&mut self, kind: &str) -> Option<&mut Option<spdy::Stream>> {
        match kind {
            "error" => Some(&mut self.error),
            "stdin" => Some(&mut self.stdin),
            "stdout" => Some(&mut self.stdout),
            "stderr" => Some(&mut self.stderr),
            "resize" => Some(&mut self.resize),
            _ => None,
        }
    }

    /// Waits until the client has opened all required streams.
    async fn collect(connection: &mut spdy::Incoming, wanted: &[&str]) -> Option<Self> {
        let mut streams = Self::default();
        let mut missing = wanted.to_vec();
        while !missing.is_empty() {
            let stream = connection.accept().await?;
            let kind = stream.header("streamtype").unwrap_or_default().to_string();
            match streams.slot(&kind).zip(position(&missing, &kind)) {
                Some((slot, index)) => {
                    stream.accept().await;
                    *slot = Some(stream);
                    missing.remove(index);
                }
                None => stream.reset().await,
            }
        }
        Some(streams)
    }
}

/// Returns the index of the entry in `missing`, the stream types that the client has yet to open, that a new
/// stream of type `kind` satisfies.
///
/// A client-go program that requests a terminal without `StreamOptions.Tty` opens `stderr` instead of
/// `resize`. Accept this for compatibility with the kubelet, which only counts the streams.
fn position(missing: &[&str], kind: &str) -> Option<usize> {
    missing.iter().position(|other| *other == kind || (*other, kind) == ("resize", "stderr"))
}

/// Serves exec or attach over SPDY.
pub async fn serve_spdy(
    backend: &dyn Backend,
    session: Session,
    io: impl AsyncRead + AsyncWrite + Send + 'static,
    protocol: &str,
) {
    // Version 3 added the resize stream, and version 4 the `Status` object.
    let has_status = protocol == "v4.channel.k8s.io";
    let can_resize = has_status || protocol == "v3.channel.k8s.io";
    let (mut incoming, driver) = spdy::connect(io);
    let work = async {
        let channels = Channels::of(&session);
        let wanted = Channels { tty: channels.tty && can_resize, ..channels }.spdy_streams();
        let collected =
            tokio::time::timeout(STREAM_CREATION_TIMEOUT, SpdyStreams::collect(&mut incoming, &wanted)).await;
        let Ok(Some(mut streams)) = collected else { return };
        let outcome = match open(backend, &session).await {
            Ok(stream) => spdy_copy(stream, &mut streams, channels).await,
            Err(error) => failure(&error.chain()),
        };
        let outcome = if has_status { Some(outcome) } else { failure_text(&outcome) };
        if let (Some(error), Some(outcome)) = (&mut streams.error, outcome) {
            error.write(outcome).await;
        }
        for stream in [streams.stdout, streams.stderr, streams.stdin, streams.resize, streams.error]
            .iter_mut()
            .flatten()
        {
            stream.finish().await;
        }
        incoming.go_away().await;
    };
    spdy::drive(driver, work).await;
}

async fn spdy_copy(stream: UnixStream, streams: &mut SpdyStreams, channels: Channels) -> Bytes {
    let (mut reader, writer) = stream.into_split();
    let writer = tokio::sync::Mutex::new(writer);
    let (stdin, size) = (streams.stdin.as_mut(), streams.resize.as_mut());
    let input = async {
        if let Some(stdin) = stdin {
            while let Some(bytes) = stdin.read().await {
                // Keep reading after the process has exited, so that the client does not block.
                let _ = send_input(&mut *writer.lock().await, &bytes).await;
            }
            // The process may have exited already.
            let _ = send_frame(&mut *writer.lock().await, Kind::StdinEnd, &[]).await;
        }
        std::future::pending::<Bytes>().await
    };
    let sizes = async {
        if let Some(size) = size {
            while let Some(bytes) = size.read().await {
                if let Some((kind, payload)) = resize(&bytes)
                    && send_frame(&mut *writer.lock().await, kind, &payload).await.is_err()
                {
                    break;
                }
            }
        }
        std::future::pending::<Bytes>().await
    };
    let (stdout, stderr) = (&streams.stdout, &streams.stderr);
    let output = async {
        loop {
            match receive_frame(&mut reader).await.unwrap_or_default() {
                Some((kind @ (Kind::Stdout | Kind::Stderr), bytes)) if channels.wants(kind) => {
                    let stream = if kind == Kind::Stdout { stdout } else { stderr };
                    if let Some(stream) = stream {
                        stream.write(bytes).await;
                    }
                }
                Some((Kind::Exit, code)) => return outcome_of(Some(&code)),
                Some(_) => {}
                None => return outcome_of(None),
            }
        }
    };
    tokio::select! {
        outcome = output => outcome,
        outcome = input => outcome,
        outcome = sizes => outcome,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_exit_code_is_where_kubectl_looks_for_it() {
        let status: serde_json::Value = serde_json::from_slice(&outcome(3)).unwrap();
        assert_eq!(status["details"]["causes"][0], json!({"reason": "ExitCode", "message": "3"}));
        assert_eq!(status["reason"], "NonZeroExitCode");
        let status: serde_json::Value = serde_json::from_slice(&outcome(0)).unwrap();
        assert_eq!(status["status"], "Success");
    }

    #[test]
    fn older_protocols_report_only_failures() {
        let old = *super::super::channels::REMOTE_COMMAND.last().unwrap();
        assert_eq!(encode_outcome(old, outcome(0)), None);
        let text = "command terminated with non-zero exit code: exit status 3";
        assert_eq!(encode_outcome(old, outcome(3)), Some(Bytes::from_static(text.as_bytes())));
    }

    #[test]
    fn a_client_of_a_terminal_may_open_stderr_instead_of_resize() {
        let missing = |tty| Channels { tty, stdin: false, stdout: true, stderr: false }.spdy_streams();
        assert_eq!(position(&missing(true), "stderr"), Some(2));
        assert_eq!(position(&missing(true), "resize"), Some(2));
        assert_eq!(position(&missing(true), "stdin"), None);
        assert_eq!(position(&missing(false), "stderr"), None);
    }

    #[tokio::test]
    async fn available_output_is_sent_at_once_in_one_write() {
        use tokio_tungstenite::tungstenite::protocol::Role;
        let (mut shim, reader) = tokio::io::duplex(1 << 10);
        for _ in 0..3 {
            send_frame(&mut shim, Kind::Stdout, b"x").await.unwrap();
        }
        let mut writes = Vec::new();
        let io = tokio_util::io::InspectWriter::new(tokio::io::empty(), |bytes: &[u8]| {
            writes.push(bytes.to_vec())
        });
        let mut socket = WebSocketStream::from_raw_socket(io, Role::Server, None).await;
        let channels = Channels { tty: false, stdin: false, stdout: true, stderr: false };
        let is_blocked = AtomicBool::new(false);
        let output = websocket_output(
            reader,
            &mut socket,
            channels,
            super::super::channels::REMOTE_COMMAND[0],
            &is_blocked,
        );
        assert!(futures::FutureExt::now_or_never(output).is_none());
        drop(socket);
        assert_eq!(writes, [b"\x82\x02\x01x".repeat(3)]);
    }

    #[test]
    fn sizes_become_frames() {
        let (kind, payload) = resize(br#"{"Width":80,"Height":24}"#).unwrap();
        assert_eq!((kind, &payload[..]), (Kind::Resize, &[0, 80, 0, 24][..]));
        assert!(resize(b"nonsense").is_none());
        let several = br#"{"Width":1,"Height":1} {"width":80,"height":24} {"Width":0,"Height":0}"#;
        assert_eq!(resize(several).unwrap().1, payload);
    }

    #[tokio::test]
    async fn kubectl_gets_a_pong_while_its_input_is_unread() {
        use tokio_tungstenite::tungstenite::protocol::Role;
        let ((_shim, reader), (near, far)) = (tokio::io::duplex(64), tokio::io::duplex(64));
        let mut server = WebSocketStream::from_raw_socket(far, Role::Server, None).await;
        let mut client = WebSocketStream::from_raw_socket(near, Role::Client, None).await;
        let channels = Channels { tty: false, stdin: true, stdout: true, stderr: false };
        let (protocol, is_blocked) = (super::super::channels::REMOTE_COMMAND[0], AtomicBool::new(true));
        let output = websocket_output(reader, &mut server, channels, protocol, &is_blocked);
        tokio::select! {
            _ = tokio::time::timeout(HEARTBEAT_INTERVAL * 2, output) => panic!("no pong was sent"),
            message = client.next() => assert!(message.unwrap().unwrap().is_pong()),
        }
    }
}
