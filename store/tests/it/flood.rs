//! Tests that idle and abusive connections do not starve active clients.

use std::time::Duration;

use proto::etcd::etcdserverpb as pb;
use store::{Options, Server};
use store_client::testing::DEADLINE;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::Instant;
use tonic::transport::Channel;

use crate::certificates::{Files, TestCa, client_config};
use crate::cluster::simulated_disk;
use crate::single::{listen_with, quick};

const SILENT: usize = 2000;

async fn start(
    options: impl FnOnce(Options) -> Options,
) -> (Server, std::net::SocketAddr, tempfile::TempDir) {
    let scratch = tempfile::tempdir().unwrap();
    let options = options(quick(Options::single(scratch.path())));
    let (server, address) = listen_with(|_| options, simulated_disk()).await;
    (server, address, scratch)
}

fn files_for(connections: u64) {
    use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
    let limit = getrlimit(Resource::Nofile);
    let current = limit.maximum.map_or(connections, |maximum| maximum.min(connections));
    setrlimit(Resource::Nofile, Rlimit { current: Some(current), maximum: limit.maximum }).unwrap();
}

/// Returns the maximum latency of 20 puts.
async fn slowest_put(channel: &Channel) -> Duration {
    let mut kv = pb::kv_client::KvClient::new(channel.clone());
    let mut slowest = Duration::ZERO;
    for _ in 0..20 {
        let begun = Instant::now();
        kv.put(pb::PutRequest { key: "k".into(), value: "v".into(), ..Default::default() }).await.unwrap();
        slowest = slowest.max(begun.elapsed());
    }
    slowest
}

/// Waits until the server closes the connection.
async fn hung_up(mut stream: TcpStream) {
    let mut rest = Vec::new();
    // Both a clean close and a reset are acceptable.
    drop(stream.read_to_end(&mut rest).await);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn silent_connections_time_out() {
    flood_with_silence().await;
}

/// Opens many idle connections, and returns the maximum put latency of an existing client and a new one.
async fn flood_with_silence() -> Duration {
    files_for(8192);
    let (_server, address, _scratch) =
        start(|options| options.configure(|it| it.first_request_timeout_ms = 3000)).await;
    let channel = Channel::from_shared(format!("http://{address}")).unwrap().connect().await.unwrap();
    slowest_put(&channel).await;
    let begun = Instant::now();
    let mut silent = JoinSet::new();
    for number in 0..SILENT {
        let mut stream = TcpStream::connect(address).await.unwrap();
        // Some connections send an incomplete request header.
        if number % 3 == 0 {
            stream.write_all(b"GET /health HTTP/1.1\r\nhost: ").await.unwrap();
        }
        silent.spawn(hung_up(stream));
    }
    let slowest = slowest_put(&channel).await;
    let newcomer = Channel::from_shared(format!("http://{address}")).unwrap().connect().await.unwrap();
    let slowest = slowest.max(slowest_put(&newcomer).await);
    let closed = tokio::time::timeout(DEADLINE, async { while silent.join_next().await.is_some() {} });
    closed.await.expect("all are closed");
    assert!(begun.elapsed() >= Duration::from_secs(3), "none of them earlier: there is room for all");
    slowest_put(&channel).await;
    slowest
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn silent_connections_are_evicted_first_at_the_limit() {
    let authority = TestCa::new("ours");
    let scratch = tempfile::tempdir().unwrap();
    let files = Files::new(scratch.path());
    files.trust(&[&authority]);
    files.issue(&authority.issue("server"));
    let tls = files.tls();
    let (_server, address, _data) = start(|options| {
        options.configure(|it| {
            it.client_tls = Some(tls);
            it.connections_max = 10;
        })
    })
    .await;
    let own = authority.issue("client");
    let connect = || {
        let endpoint = Channel::from_shared(format!("https://{address}")).unwrap();
        let endpoint = endpoint.tls_config(client_config(&authority, &own)).unwrap();
        async move { endpoint.connect().await }
    };
    let first = connect().await.unwrap();
    slowest_put(&first).await;
    let mut silent = JoinSet::new();
    for _ in 0..30 {
        // These connections do not even send a handshake.
        silent.spawn(hung_up(TcpStream::connect(address).await.unwrap()));
    }
    let mut speaking = vec![first];
    for _ in 0..9 {
        let channel = connect().await.expect("an active client is admitted");
        slowest_put(&channel).await;
        speaking.push(channel);
    }
    let everybody_left = async { while silent.join_next().await.is_some() {} };
    tokio::time::timeout(Duration::from_secs(5), everybody_left).await.expect("their places were needed");
    let refused = match connect().await {
        Ok(channel) => pb::kv_client::KvClient::new(channel).put(pb::PutRequest::default()).await.is_err(),
        Err(_) => true,
    };
    assert!(refused, "there are ten places");
    for channel in &speaking {
        slowest_put(channel).await;
    }
}

/// Encodes an HTTP/2 frame (RFC 9113): length, type, flags, stream ID and payload.
fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let mut frame = u32::try_from(payload.len()).unwrap().to_be_bytes()[1..].to_vec();
    frame.extend_from_slice(&[kind, flags]);
    frame.extend_from_slice(&stream.to_be_bytes());
    frame.extend_from_slice(payload);
    frame
}

const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const CONTINUATION: u8 = 9;
const END_HEADERS: u8 = 4;

/// `POST http://a/`, encoded with the HPACK static table.
const REQUEST: &[u8] = &[0x83, 0x86, 0x84, 0x41, 0x01, b'a'];

/// Sends `flood` until it is complete or the server closes the connection. Returns whether the server closed
/// it.
async fn flooded(address: std::net::SocketAddr, flood: Vec<u8>) -> bool {
    let mut stream = TcpStream::connect(address).await.unwrap();
    let mut hello = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
    hello.extend(frame(SETTINGS, 0, 0, &[]));
    stream.write_all(&hello).await.unwrap();
    let (mut read, mut write) = stream.split();
    let mut responses = Vec::new();
    let reading = async { drop(read.read_to_end(&mut responses).await) };
    let writing = async {
        if write.write_all(&flood).await.is_ok() {
            std::future::pending::<()>().await;
        }
    };
    let ended = async {
        tokio::select! {
            () = reading => {}
            () = writing => {}
        }
    };
    tokio::time::timeout(Duration::from_secs(5), ended).await.is_ok()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn abusive_http2_connections_are_closed() {
    flood_with_frames().await;
}

/// Floods the server with HTTP/2 frames, and returns another client's maximum put latency.
async fn flood_with_frames() -> Duration {
    let (_server, address, _scratch) = start(|options| options).await;
    let channel = Channel::from_shared(format!("http://{address}")).unwrap().connect().await.unwrap();
    slowest_put(&channel).await;
    // Rapid reset: each request is canceled immediately but still costs the server work.
    let resets = (0..20_000_u32).flat_map(|number| {
        let stream = 2 * number + 1;
        let mut pair = frame(HEADERS, END_HEADERS, stream, REQUEST);
        pair.extend(frame(RST_STREAM, 0, stream, &8_u32.to_be_bytes()));
        pair
    });
    // CONTINUATION flood: a header block that never ends.
    let mut endless = frame(HEADERS, 0, 1, REQUEST);
    let piece = [&[0x40, 0x01, b'x', 0x7f, 0x81, 0x0f][..], &[b'y'; 2048]].concat();
    (0..2000).for_each(|_| endless.extend(frame(CONTINUATION, 0, 1, &piece)));
    let floods = [("rapid reset", resets.collect::<Vec<u8>>()), ("continuation", endless)];
    let mut worst = Duration::ZERO;
    for (name, flood) in floods {
        let (hung_up, slowest) = tokio::join!(flooded(address, flood), slowest_put(&channel));
        assert!(hung_up, "{name}");
        worst = worst.max(slowest);
    }
    // Ping flood: pings are acknowledged one at a time and use no memory.
    let pings = (0..100_000).flat_map(|_| frame(PING, 0, 0, &[7; 8])).collect();
    let slowest = tokio::select! {
        _ = flooded(address, pings) => Duration::ZERO,
        slowest = slowest_put(&channel) => slowest,
    };
    slowest_put(&channel).await;
    worst.max(slowest)
}

mod nightly {
    mod timing {
        use crate::flood::{Duration, flood_with_frames, flood_with_silence};

        #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
        async fn how_long_a_put_takes_during_a_flood() {
            let slowest = [flood_with_silence().await, flood_with_frames().await];
            println!("the slowest puts during floods of idle connections and of frames: {slowest:?}");
            assert!(slowest.iter().all(|took| *took < Duration::from_secs(1)));
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_metrics_listener_allows_few_streams() {
    const MAX_CONCURRENT_STREAMS: [u8; 2] = [0, 3];
    let metrics = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let (_server, clients, _scratch) =
        start(|options| options.configure(|it| it.listen_metrics = vec![metrics])).await;
    for (address, expected) in [(metrics, 8_u32), (clients, 100_000)] {
        let mut stream = TcpStream::connect(address).await.unwrap();
        stream.write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await.unwrap();
        let mut head = [0; 9];
        stream.read_exact(&mut head).await.unwrap();
        assert_eq!(head[3], SETTINGS);
        let mut settings = vec![0; head[2].into()];
        stream.read_exact(&mut settings).await.unwrap();
        let limit = settings.chunks(6).find_map(|setting| setting.strip_prefix(&MAX_CONCURRENT_STREAMS));
        assert_eq!(limit, Some(&expected.to_be_bytes()[..]));
    }
}
