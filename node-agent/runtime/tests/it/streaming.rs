//! Tests for exec, attach and port-forward over WebSocket and SPDY, using the URLs that CRI returns.

use std::time::Duration;

use bytes::Bytes;
use futures::{SinkExt, StreamExt};
use kontiki_runtime::streaming::spdy::frame::Frame;
use kontiki_runtime::streaming::spdy::headers::{Decoder, Encoder};
use proto::cri::*;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Message;
use tokio_tungstenite::tungstenite::client::IntoClientRequest;

use crate::support::{Node, TIMEOUT, in_a_pod, shell, strings};

/// Splits a URL into its authority and path.
fn parts(url: &str) -> (String, String) {
    let rest = url.strip_prefix("http://").unwrap();
    let (host, path) = rest.split_once('/').unwrap();
    (host.into(), format!("/{path}"))
}

async fn websocket(url: &str, protocol: &str) -> WebSocketStream<TcpStream> {
    let (host, _) = parts(url);
    let mut request = url.replacen("http://", "ws://", 1).into_client_request().unwrap();
    request.headers_mut().insert("sec-websocket-protocol", protocol.parse().unwrap());
    let stream = TcpStream::connect(host).await.unwrap();
    let (socket, reply) = tokio_tungstenite::client_async(request, stream).await.unwrap();
    assert_eq!(reply.headers()["sec-websocket-protocol"], protocol);
    socket
}

async fn receive<S: futures::Stream + Unpin>(socket: &mut S) -> Option<S::Item> {
    tokio::time::timeout(TIMEOUT, socket.next()).await.unwrap()
}

/// Reads messages until the final status. Returns stdout, stderr and the status.
async fn collect(socket: &mut WebSocketStream<TcpStream>) -> (String, String, serde_json::Value) {
    let mut channels = [Vec::new(), Vec::new(), Vec::new(), Vec::new()];
    let mut socket = socket.filter(|message| std::future::ready(!matches!(message, Ok(Message::Pong(_)))));
    while let Some(Ok(Message::Binary(message))) = receive(&mut socket).await {
        assert!(message.len() <= 64 << 10, "some clients refuse larger messages");
        let (channel, bytes) = message.split_first().unwrap();
        channels[usize::from(*channel)].extend_from_slice(bytes);
    }
    let text = |bytes: &Vec<u8>| String::from_utf8_lossy(bytes).into_owned();
    (text(&channels[1]), text(&channels[2]), serde_json::from_slice(&channels[3]).unwrap())
}

fn channel(number: u8, bytes: &[u8]) -> Message {
    Message::Binary([&[number][..], bytes].concat().into())
}

async fn attach_url(node: &mut Node, id: &str, stdin: bool) -> String {
    let request = AttachRequest { container_id: id.into(), stdin, tty: false, stdout: true, stderr: true };
    node.runtime.attach(request).await.unwrap().into_inner().url
}

async fn exec_url(node: &mut Node, id: &str, script: &str, tty: bool, stdin: bool) -> String {
    let request = ExecRequest {
        container_id: id.into(),
        cmd: strings(&["sh", "-c", script]),
        tty,
        stdin,
        stdout: true,
        stderr: !tty,
    };
    node.runtime.exec(request).await.unwrap().into_inner().url
}

#[test]
fn unread_input_does_not_block_the_shim() {
    in_a_pod("unread", async |node, pod| {
        let id = node.run_container(pod, shell("main", "sleep 1000")).await;
        for tty in [true, false] {
            // The process outlives its streams, so that the shim sees the hangup before the exit.
            let script = "read x; exec <&- >&- 2>&-; sleep 1";
            let url = exec_url(node, &id, script, tty, true).await;
            let mut socket = websocket(&url, "v5.channel.k8s.io").await;
            socket.send(channel(0, &b"pasted\n".repeat(30_000))).await.unwrap();
            assert_eq!(collect(&mut socket).await.2["status"], "Success");
        }
    });
}

#[test]
fn a_client_that_writes_before_it_reads_sees_the_exit() {
    const MEBIBYTES: usize = 32;
    in_a_pod("blocked", async |node, pod| {
        let id = node.run_container(pod, shell("main", "sleep 1000")).await;
        // One child holds the input without reading it, and the other fills the output buffers.
        let script = format!(
            "exec 3<&0; sleep 1000 <&3 >/dev/null 2>&1 & dd if=/dev/zero bs=1M count={MEBIBYTES} & exit 0"
        );
        let input = Bytes::from(vec![b'x'; 1 << 20]);

        let url = exec_url(node, &id, &script, false, true).await;
        let mut socket = websocket(&url, "v5.channel.k8s.io").await;
        for _ in 0..MEBIBYTES {
            tokio::time::timeout(TIMEOUT, socket.send(channel(0, &input))).await.unwrap().unwrap();
        }
        let (stdout, _, outcome) = collect(&mut socket).await;
        assert_eq!((stdout.len(), outcome["status"].as_str()), (MEBIBYTES << 20, Some("Success")));

        let url = exec_url(node, &id, &script, false, true).await;
        let mut client = upgrade(&url, "v4.channel.k8s.io").await;
        let error = client.open(&[("streamtype", "error")]).await;
        let stdin = client.open(&[("streamtype", "stdin")]).await;
        client.open(&[("streamtype", "stdout")]).await;
        client.open(&[("streamtype", "stderr")]).await;
        for _ in 0..MEBIBYTES {
            let data = Frame::Data { stream: stdin, fin: false, payload: input.clone() };
            for frame in [data, Frame::Ping { id: 1 }] {
                tokio::time::timeout(TIMEOUT, client.send(frame)).await.unwrap();
            }
        }
        assert!(client.read_to_end(error).await.contains("Success"));
    });
}

#[test]
fn a_background_reader_keeps_its_input_while_the_client_pauses() {
    const MEBIBYTES: usize = 32;
    in_a_pod("paused", async |node, pod| {
        let id = node.run_container(pod, shell("main", "sleep 1000")).await;
        let script = format!("exec 3<&0; (sleep 1; head -c {} <&3) & exit 0", MEBIBYTES << 20);
        let url = exec_url(node, &id, &script, false, true).await;
        let (mut sender, mut receiver) = websocket(&url, "v5.channel.k8s.io").await.split();
        let write = async {
            for _ in 0..MEBIBYTES {
                sender.send(channel(0, &vec![b'x'; 1 << 20])).await.unwrap();
            }
        };
        let read = async {
            tokio::time::sleep(std::time::Duration::from_secs(5)).await;
            let mut count = 0;
            while count < MEBIBYTES << 20 {
                let message = receiver.next().await.unwrap().unwrap().into_data();
                count += message.strip_prefix(&[1]).map_or(0, <[u8]>::len);
            }
        };
        tokio::time::timeout(2 * TIMEOUT, futures::future::join(write, read)).await.unwrap();
    });
}

#[test]
fn a_large_input_message_arrives_or_fails_the_session() {
    in_a_pod("large", async |node, pod| {
        let id = node.run_container(pod, shell("main", "sleep 1000")).await;
        for (bytes, printed, status) in [(20_000_000, "20000000", "Success"), (40_000_000, "", "Failure")] {
            // BusyBox's `head` and `wc` handle one byte at a time, which is too slow in an emulator.
            let count = format!("dd bs={bytes} count=1 iflag=fullblock of=/input && stat -c %s /input");
            let url = exec_url(node, &id, &count, false, true).await;
            let mut socket = websocket(&url, "v4.channel.k8s.io").await;
            socket.send(channel(0, &vec![b'x'; bytes])).await.unwrap();
            let (stdout, _, outcome) = collect(&mut socket).await;
            assert_eq!((stdout.trim(), outcome["status"].as_str()), (printed, Some(status)));
        }
    });
}

#[test]
fn exec_delivers_the_late_output_of_a_background_process() {
    in_a_pod("late", async |node, pod| {
        let id = node.run_container(pod, shell("main", "sleep 1000")).await;
        // The second child does not hold the pipes, and must not keep the session open.
        let script = "(sleep 3; echo late) & sleep 1000 >/dev/null 2>&1 & exit 4";
        let url = exec_url(node, &id, script, false, false).await;
        let (stdout, _, outcome) = collect(&mut websocket(&url, "v5.channel.k8s.io").await).await;
        assert_eq!(stdout, "late\n");
        assert_eq!(outcome["details"]["causes"][0]["message"], "4");
    });
}

#[test]
fn exec_over_websocket_has_streams_and_an_exit_code() {
    in_a_pod("wsexec", async |node, pod| {
        let id = node.run_container(pod, shell("main", "sleep 1000")).await;

        let url = exec_url(node, &id, "cat; echo to-stderr >&2; exit 9", false, true).await;
        let mut socket = websocket(&url, "v5.channel.k8s.io").await;
        socket.send(channel(0, b"from stdin\n")).await.unwrap();
        socket.send(channel(255, &[0])).await.unwrap();
        let (stdout, stderr, outcome) = collect(&mut socket).await;
        assert_eq!((stdout.as_str(), stderr.as_str()), ("from stdin\n", "to-stderr\n"));
        assert_eq!(outcome["details"]["causes"][0]["message"], "9");

        let url = exec_url(node, &id, "read x; stty size; test -t 0 && echo terminal", true, true).await;
        let mut socket = websocket(&url, "v4.channel.k8s.io").await;
        socket.send(channel(4, br#"{"Width":120,"Height":33}"#)).await.unwrap();
        socket.send(channel(0, b"go\n")).await.unwrap();
        let (stdout, _, outcome) = collect(&mut socket).await;
        assert!(stdout.contains("33 120") && stdout.contains("terminal"), "{stdout:?}");
        assert_eq!(outcome["status"], "Success");

        let url = exec_url(node, &id, "dd if=/dev/zero bs=65536 count=16", false, false).await;
        assert_eq!(collect(&mut websocket(&url, "v4.channel.k8s.io").await).await.0.len(), 1 << 20);

        // A client that closes first gets a reply. Without one, it reports an abnormal closure.
        let url = exec_url(node, &id, "cat", false, true).await;
        let mut socket = websocket(&url, "v4.channel.k8s.io").await;
        receive(&mut socket).await.unwrap().unwrap();
        socket.close(None).await.unwrap();
        assert!(matches!(receive(&mut socket).await, Some(Ok(Message::Close(_)))));

        // Older subprotocols report nothing on success, and plain text on failure.
        let url = exec_url(node, &id, "echo out", false, false).await;
        let mut socket = websocket(&url, "channel.k8s.io").await;
        let mut messages = Vec::new();
        while let Some(Ok(Message::Binary(message))) = receive(&mut socket).await {
            messages.push(message);
        }
        assert_eq!(messages.concat(), b"\x01\x01out\n");
        let url = exec_url(node, &id, "exit 3", false, false).await;
        let mut socket = websocket(&url, "base64.channel.k8s.io").await;
        let mut messages = Vec::new();
        while let Some(Ok(Message::Text(message))) = receive(&mut socket).await {
            messages.push(message.to_string());
        }
        assert_eq!((messages[0].as_str(), &messages[1][..1], messages.len()), ("1", "3", 2));

        // Large output is not truncated.
        let url = exec_url(node, &id, "head -c 3000000 /dev/zero | tr '\\0' x", false, false).await;
        let (stdout, _, _) = collect(&mut websocket(&url, "v5.channel.k8s.io").await).await;
        assert_eq!(stdout.len(), 3_000_000);

        // A URL is valid only once, and requests without an upgrade are rejected.
        let used = tokio_tungstenite::client_async(
            url.replacen("http", "ws", 1).into_client_request().unwrap(),
            TcpStream::connect(parts(&url).0).await.unwrap(),
        );
        assert!(used.await.is_err());

        let url = attach_url(node, &id, false).await;
        let mut attached = websocket(&url, "v5.channel.k8s.io").await;
        node.stop_container(&id, 0).await;
        let (_, _, outcome) = collect(&mut attached).await;
        assert_eq!(outcome["status"], "Success", "attach does not report the exit code");
    });
}

#[test]
fn a_terminal_without_stdin_ignores_input() {
    in_a_pod("noinput", async |node, pod| {
        let script = "read -t 5 line; echo \"got [$line]\"";
        let id = node.run_container(pod, shell("main", "sleep 1000")).await;
        let exec = exec_url(node, &id, script, true, false).await;
        let config = ContainerConfig { tty: true, ..shell("terminal", script) };
        let id = node.run_container(pod, config).await;
        for url in [attach_url(node, &id, true).await, exec] {
            let mut socket = websocket(&url, "v5.channel.k8s.io").await;
            socket.send(channel(0, b"typed\n")).await.unwrap();
            let (stdout, _, _) = collect(&mut socket).await;
            assert!(!stdout.contains("typed"), "{url}: {stdout:?}");
        }
    });
}

#[test]
fn client_eof_closes_container_stdin_or_detaches() {
    in_a_pod("stdin", async |node, pod| {
        for (name, stdin_once, printed, state) in [
            ("once", true, "hi\nclosed\n", ContainerState::ContainerExited),
            ("open", false, "", ContainerState::ContainerRunning),
        ] {
            let config = ContainerConfig { stdin: true, stdin_once, ..shell(name, "cat && echo closed") };
            let id = node.run_container(pod, config).await;
            let url = attach_url(node, &id, true).await;
            let mut socket = websocket(&url, "v5.channel.k8s.io").await;
            socket.send(channel(0, b"hi\n")).await.unwrap();
            socket.send(channel(255, &[0])).await.unwrap();
            let (stdout, _, outcome) = collect(&mut socket).await;
            assert!(stdout.starts_with(printed), "{name}: {stdout:?}");
            assert_eq!(outcome["status"], "Success");
            node.wait_for_text(&node.path(&format!("logs/stdin/{name}/0.log")), "hi").await;
            if stdin_once {
                node.wait_exited(&id).await;
            }
            assert_eq!(node.status(&id).await.state(), state);
        }
    });
}

#[test]
fn a_slow_client_that_sends_pings_receives_all_output() {
    const BYTES: usize = 32 << 20;
    let pause = |bytes: usize| tokio::time::sleep(Duration::from_nanos(30 * bytes as u64));
    in_a_pod("slow", async |node, pod| {
        let dump = "dd if=/dev/zero bs=1M count=32 2>/dev/null";
        let script = format!("read line; {dump}");
        let config = ContainerConfig { stdin: true, log_path: String::new(), ..shell("main", &script) };
        let id = node.run_container(pod, config).await;

        let url = exec_url(node, &id, dump, false, false).await;
        let mut client = upgrade(&url, "v4.channel.k8s.io").await;
        client.open(&[("streamtype", "error")]).await;
        let stdout = client.open(&[("streamtype", "stdout")]).await;
        client.open(&[("streamtype", "stderr")]).await;
        let mut received = 0;
        while let Some(frame) = client.next().await {
            if let Frame::Data { stream, payload, .. } = frame
                && stream == stdout
            {
                received += payload.len();
                pause(payload.len()).await;
                client.send(Frame::Ping { id: 1 }).await;
            }
        }
        assert_eq!(received, BYTES);

        let exec = exec_url(node, &id, &script, false, true).await;
        for url in [exec, attach_url(node, &id, true).await] {
            let mut socket = websocket(&url, "v5.channel.k8s.io").await;
            socket.send(channel(0, b"\n")).await.unwrap();
            let (mut received, mut heartbeats) = (0, 0);
            loop {
                match receive(&mut socket).await.unwrap().unwrap() {
                    Message::Pong(payload) => heartbeats += usize::from(payload.is_empty()),
                    Message::Binary(message) if message[0] == 1 => {
                        received += message.len() - 1;
                        pause(message.len()).await;
                        socket.send(Message::Ping("ping".into())).await.unwrap();
                    }
                    status => break assert!(status.to_string().contains("Success"), "{status}"),
                }
            }
            assert_eq!(received, BYTES, "{url}");
            assert!(heartbeats >= 100, "{heartbeats}");
        }
    });
}

/// A minimal SPDY client.
struct Spdy<S> {
    io: S,
    encoder: Encoder,
    decoder: Decoder,
    next_stream: u32,
}

impl<S: AsyncRead + AsyncWrite + Unpin> Spdy<S> {
    fn new(io: S) -> Self {
        Self { io, encoder: Encoder::default(), decoder: Decoder::default(), next_stream: 1 }
    }

    async fn send(&mut self, frame: Frame) {
        self.io.write_all(&frame.to_bytes()).await.unwrap();
    }

    /// Opens a stream and waits until it is accepted.
    async fn open(&mut self, headers: &[(&str, &str)]) -> u32 {
        let pairs: Vec<_> =
            headers.iter().map(|(name, value)| (name.to_string(), value.to_string())).collect();
        let (stream, headers) = (self.next_stream, self.encoder.encode(&pairs));
        self.next_stream += 2;
        self.send(Frame::SynStream { stream, fin: false, headers }).await;
        loop {
            if let Some(Frame::SynReply { stream: accepted, headers, .. }) = self.next().await {
                self.decoder.decode(&headers).unwrap();
                assert_eq!(accepted, stream);
                return stream;
            }
        }
    }

    async fn next(&mut self) -> Option<Frame> {
        tokio::time::timeout(TIMEOUT, Frame::read(&mut self.io)).await.unwrap().unwrap()
    }

    /// Reads a stream until FIN.
    async fn read_to_end(&mut self, wanted: u32) -> String {
        let mut all = Vec::new();
        loop {
            match self.next().await {
                Some(Frame::Data { stream, fin, payload }) if stream == wanted => {
                    all.extend_from_slice(&payload);
                    if fin {
                        return String::from_utf8_lossy(&all).into_owned();
                    }
                }
                Some(_) => {}
                None => return String::from_utf8_lossy(&all).into_owned(),
            }
        }
    }

    async fn forward(&mut self, id: &str, port: &str) -> (u32, u32) {
        let error = self.open(&[("streamtype", "error"), ("port", port), ("requestid", id)]).await;
        self.send(Frame::Data { stream: error, fin: true, payload: Bytes::new() }).await;
        let data = self.open(&[("streamtype", "data"), ("port", port), ("requestid", id)]).await;
        (data, error)
    }

    async fn check_port_forward(&mut self) {
        for id in ["0", "1"] {
            let (data, _) = self.forward(id, "8080").await;
            let request = Bytes::from_static(b"GET /version HTTP/1.0\r\n\r\n");
            self.send(Frame::Data { stream: data, fin: false, payload: request }).await;
            let response = self.read_to_end(data).await;
            assert!(response.starts_with("HTTP/1.") && response.ends_with("1\n"), "{response:?}");
        }
        let (_, error) = self.forward("2", "9").await;
        let text = self.read_to_end(error).await;
        assert!(text.contains("error forwarding port 9") && text.contains("refused"), "{text:?}");
        self.send(Frame::Ping { id: 99 }).await;
        loop {
            if self.next().await.expect("the connection stands") == (Frame::Ping { id: 99 }) {
                return;
            }
        }
    }
}

/// Upgrades a connection to SPDY.
async fn upgrade(url: &str, protocol: &str) -> Spdy<TcpStream> {
    let (host, path) = parts(url);
    let mut stream = TcpStream::connect(&host).await.unwrap();
    let request = format!(
        "POST {path} HTTP/1.1\r\nHost: {host}\r\nConnection: Upgrade\r\nUpgrade: SPDY/3.1\r\n\
         X-Stream-Protocol-Version: {protocol}\r\n\r\n"
    );
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut reply = Vec::new();
    while !reply.ends_with(b"\r\n\r\n") {
        reply.push(stream.read_u8().await.unwrap());
    }
    let reply = String::from_utf8_lossy(&reply).to_ascii_lowercase();
    assert!(
        reply.starts_with("http/1.1 101")
            && reply.contains(&format!("x-stream-protocol-version: {protocol}"))
    );
    Spdy::new(stream)
}

#[test]
fn ports_are_forwarded_over_spdy_plain_and_tunnelled() {
    in_a_pod("fwd", async |node, pod| {
        let mut web = shell("web", "");
        web.command.clear();
        node.run_container(pod, web).await;
        node.wait_for_text(&node.path("logs/fwd/web/0.log"), "listening").await;
        let request = PortForwardRequest { pod_sandbox_id: pod.into(), port: vec![] };

        let url = node.runtime.port_forward(request.clone()).await.unwrap().into_inner().url;
        // Retry until the port accepts connections, because the server logs that it is listening just before
        // it binds the port.
        let address = node.addresses(pod).await;
        while TcpStream::connect((address.as_str(), 8080)).await.is_err() {
            tokio::task::yield_now().await;
        }
        upgrade(&url, "portforward.k8s.io").await.check_port_forward().await;

        let named = PortForwardRequest { port: vec![8080], ..request.clone() };
        let url = node.runtime.port_forward(named).await.unwrap().into_inner().url;
        let mut socket = websocket(&url, "v4.channel.k8s.io").await;
        socket.send(channel(0, b"GET /version HTTP/1.0\r\n\r\n")).await.unwrap();
        let mut data = Vec::new();
        while let Some(Ok(Message::Binary(message))) = receive(&mut socket).await {
            if message[0] == 0 {
                data.extend_from_slice(&message[1..]);
            }
        }
        assert!(data.starts_with(&[&8080_u16.to_le_bytes()[..], b"HTTP/1."].concat()), "{data:?}");

        let url = node.runtime.port_forward(request).await.unwrap().into_inner().url;
        let socket = websocket(&url, "SPDY/3.1+portforward.k8s.io").await;
        let (near, far) = tokio::io::duplex(1 << 16);
        let tunnel = async {
            let (mut to, mut from) = socket.split();
            let (mut reader, mut writer) = tokio::io::split(far);
            let mut buffer = vec![0; 1 << 16];
            loop {
                tokio::select! {
                    count = reader.read(&mut buffer) => match count.unwrap() {
                        0 => return,
                        count => to.send(Message::Binary(buffer[..count].to_vec().into())).await.unwrap(),
                    },
                    message = from.next() => match message {
                        Some(Ok(Message::Binary(bytes))) => writer.write_all(&bytes).await.unwrap(),
                        _ => return,
                    },
                }
            }
        };
        let check = async move { Spdy::new(near).check_port_forward().await };
        tokio::join!(tunnel, check);
    });
}

#[test]
fn exec_over_spdy_serves_older_clients() {
    in_a_pod("spdy", async |node, pod| {
        let id = node.run_container(pod, shell("main", "sleep 1000")).await;
        let url = exec_url(node, &id, "cat; exit 4", false, true).await;
        let mut client = upgrade(&url, "v4.channel.k8s.io").await;
        let error = client.open(&[("streamtype", "error")]).await;
        let stdin = client.open(&[("streamtype", "stdin")]).await;
        let stdout = client.open(&[("streamtype", "stdout")]).await;
        client.open(&[("streamtype", "stderr")]).await;
        client.send(Frame::Data { stream: stdin, fin: true, payload: Bytes::from_static(b"hello") }).await;
        let (mut output, mut outcome) = (Vec::new(), Vec::new());
        while let Some(frame) = client.next().await {
            match frame {
                Frame::Data { stream, payload, .. } if stream == stdout => output.extend_from_slice(&payload),
                Frame::Data { stream, payload, .. } if stream == error => outcome.extend_from_slice(&payload),
                _ => {}
            }
        }
        assert_eq!(output, b"hello");
        let outcome: serde_json::Value = serde_json::from_slice(&outcome).unwrap();
        assert_eq!(outcome["details"]["causes"][0]["message"], "4");
    });
}
