//! Tests of the messages between a connection and the peer service, with a scripted peer.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};

use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _, stream};
use openraft::network::NetStreamAppend as _;
use openraft::raft::AppendEntriesRequest;
use proto::raft::ForwardRequest;
use proto::raft::peer_server::{Peer as _, PeerServer};
use tokio::io::{self, AsyncReadExt as _};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, watch};
use tokio_stream::wrappers::TcpListenerStream;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::*;
use crate::environment::Environment;
use crate::failure::StorageFailure;
use crate::log::entry::{Entry, Payload};
use crate::metrics::Metrics;
use crate::network::{Chunks, Frames, Identity, Incarnations, PeerHandler, Replies, Service, Suspicion};
use crate::record::{Appended, LogId, Vote};
use crate::routing::forward::forwarding;

const LEADER: Identity = Identity { cluster: 7, member: MemberId(1) };
const PEER: Identity = Identity { cluster: 7, member: MemberId(2) };

/// Acknowledges the previous entry of each append, and completes only nonempty forwarded requests.
#[derive(Default)]
struct Echo {
    streams: AtomicUsize,
    received: Arc<Notify>,
    close: Arc<Notify>,
}

#[tonic::async_trait]
impl PeerHandler for Echo {
    fn is_sole_voter_without(&self, _: MemberId) -> bool {
        false
    }

    fn has_followed_leader(&self, _: &Bytes) -> bool {
        true
    }

    fn append(&self, _: MemberId, _: bool, frames: Frames) -> Frames {
        self.streams.fetch_add(1, Ordering::Relaxed);
        let received = Arc::clone(&self.received);
        let respond = move |payload: Bytes| {
            received.notify_waiters();
            let request = convert::append(codec::decode(&payload).unwrap(), &payload).unwrap();
            frame(&Appended::Matched(convert::log_id_option_record(&request.prev_log_id))).payload
        };
        frames.take_until(Arc::clone(&self.close).notified_owned()).map_ok(respond).boxed()
    }

    async fn vote(&self, frame: Bytes) -> Result<Bytes, Status> {
        Ok(frame)
    }

    async fn pre_vote(&self, frame: Bytes) -> Result<Bytes, Status> {
        Ok(frame)
    }

    async fn transfer_leader(&self, frame: Bytes) -> Result<Bytes, Status> {
        Ok(frame)
    }

    async fn snapshot(&self, _: Chunks) -> Result<Bytes, Status> {
        Ok(Bytes::new())
    }

    fn forward(&self, _: MemberId, requests: Vec<Bytes>, _: crate::Urgency) -> Result<Replies, Status> {
        if requests.iter().any(Bytes::is_empty) {
            return Ok(stream::pending().boxed());
        }
        Ok(stream::iter(requests).map(|_| Bytes::new()).boxed())
    }
}

fn service(echo: Arc<Echo>) -> Service {
    let incarnations = Incarnations::new(PEER.member);
    Service::new(PEER, incarnations, Suspicion::default(), StorageFailure::new(), Metrics::default(), echo)
}

async fn listen() -> (SocketAddr, Arc<Echo>) {
    let (listener, echo) = (TcpListener::bind("127.0.0.1:0").await.unwrap(), Arc::<Echo>::default());
    let address = listener.local_addr().unwrap();
    let server = tonic::transport::Server::builder().add_service(PeerServer::new(service(Arc::clone(&echo))));
    tokio::spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));
    (address, echo)
}

fn connection_to(address: SocketAddr, lane: Lane) -> Connection {
    let peer_url = format!("http://{address}");
    let peers = Peers::new(
        LEADER,
        None,
        Environment::default().dial,
        limits::CONNECT_TIMEOUT_MIN,
        Metrics::default(),
    );
    let member = Member { name: "peer".into(), peer_url, client_urls: Vec::new() };
    NetworkFactory::new(
        peers,
        LaggingPeers::default(),
        ElectionPause::default(),
        Arc::new(QuorumContact::new()),
    )
    .connection(PEER.member.0, &member, lane)
}

async fn connect(lane: Lane) -> (Connection, Arc<Echo>) {
    let (address, echo) = listen().await;
    (connection_to(address, lane), echo)
}

/// Sends an append that follows each index, and returns the acknowledged indexes.
async fn append(connection: &mut Connection, indexes: &'static [u64]) -> Vec<u64> {
    let requests = stream::iter(indexes.iter().copied()).map(|index| AppendEntriesRequest {
        vote: convert::vote(Vote { term: 1, member: LEADER.member.0, committed: true }),
        prev_log_id: Some(convert::log_id(LogId { term: 1, index })),
        leader_commit: None,
        entries: Vec::new(),
    });
    let responses = connection.stream_append(requests, RPCOption::new(Duration::from_secs(60))).await;
    responses.unwrap().map(|response| response.unwrap().unwrap().unwrap().index()).collect().await
}

#[tokio::test]
async fn replication_acknowledges_each_index_once() {
    let (mut connection, _) = connect(Lane::Log).await;
    assert_eq!(append(&mut connection, &[1, 1, 2, 2, 2, 3, 3]).await, [1, 2, 3]);
    assert_eq!(append(&mut connection, &[3]).await, [3], "the first request of a stream is answered");
}

#[tokio::test]
async fn heartbeats_share_a_stream_until_an_incarnation_is_learned() {
    let (mut connection, echo) = connect(Lane::Heartbeat).await;
    for streams in 1..=2 {
        for _ in 0..3 {
            assert_eq!(append(&mut connection, &[1]).await, [1]);
        }
        assert_eq!(echo.streams.load(Ordering::Relaxed), streams);
        connection.peers.set_url(MemberId(3), "http://third");
        connection.peers.incarnations().load(1, BTreeMap::from([(MemberId(3), 3)]));
    }
}

#[tokio::test]
async fn a_heartbeat_is_not_lost_on_a_stream_that_the_peer_has_closed() {
    let (mut connection, echo) = connect(Lane::Heartbeat).await;
    append(&mut connection, &[1]).await;
    echo.close.notify_waiters();
    assert_eq!(append(&mut connection, &[2]).await, [2]);
    assert_eq!(echo.streams.load(Ordering::Relaxed), 2);
}

#[tokio::test]
async fn a_late_response_does_not_acknowledge_the_next_heartbeat() {
    let (mut connection, echo) = connect(Lane::Heartbeat).await;
    append(&mut connection, &[1]).await;
    tokio::select! {
        biased;
        () = echo.received.notified() => {}
        _ = append(&mut connection, &[2]) => panic!("the peer responded before it received the request"),
    }
    assert_eq!(append(&mut connection, &[3]).await, [3], "S4");
}

#[tokio::test]
async fn response_headers_wait_for_the_first_forwarded_request_but_a_probe_does_not_wait() {
    let service = service(Arc::default());
    let responds = |payloads| {
        let request = LEADER.request(PEER.member, ForwardRequest { cluster_id: PEER.cluster, payloads });
        service.forward(request).now_or_never().map(|response| response.is_ok())
    };
    assert_eq!((responds(vec![Bytes::new()]), responds(Vec::new())), (None, Some(true)));
}

/// Proxies connections, and holds a large message on each for longer than a ping may normally take.
async fn congest(listener: TcpListener, to: SocketAddr) {
    while let Ok((near, _)) = listener.accept().await {
        let (mut from_near, mut to_near) = near.into_split();
        let (mut from_far, mut to_far) = TcpStream::connect(to).await.unwrap().into_split();
        tokio::spawn(async move { io::copy(&mut from_far, &mut to_near).await });
        tokio::spawn(async move {
            io::copy(&mut (&mut from_near).take(32 << 10), &mut to_far).await?;
            tokio::time::sleep(limits::KEEPALIVE_TIMEOUT * 2).await;
            io::copy(&mut from_near, &mut to_far).await
        });
    }
}

#[tokio::test]
async fn a_large_append_crosses_a_link_that_delays_pings() {
    let proxy = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let mut connection = connection_to(proxy.local_addr().unwrap(), Lane::Log);
    tokio::spawn(congest(proxy, listen().await.0));
    let payload = Payload::Command(vec![0; limits::BULK_APPEND_BYTES_MIN].into());
    let request = AppendEntriesRequest::<Types> {
        vote: convert::vote(Vote { term: 1, member: LEADER.member.0, committed: true }),
        prev_log_id: None,
        leader_commit: None,
        entries: vec![convert::entry(Entry { id: LogId { term: 1, index: 0 }, payload }).unwrap()],
    };
    for _ in 0..10 {
        let option = RPCOption::new(Duration::from_secs(60));
        if let Ok(mut responses) = connection.stream_append(stream::iter([request.clone()]), option).await
            && let Some(Ok(_)) = responses.next().await
        {
            return;
        }
    }
    panic!("every attempt timed out");
}

#[tokio::test]
async fn a_large_forwarded_command_crosses_a_link_that_delays_pings() {
    let proxy = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let peers = connection_to(proxy.local_addr().unwrap(), Lane::Forward).peers.clone();
    tokio::spawn(congest(proxy, listen().await.0));
    let (leadership, applied) = (watch::Sender::new(crate::Leadership::default()), watch::Sender::new(0));
    let (forwarder, worker) = forwarding(peers, leadership.subscribe(), applied.subscribe());
    tokio::spawn(worker.run(CancellationToken::new()));
    let command = crate::request::Request::Propose(
        vec![0; limits::BULK_APPEND_BYTES_MIN].into(),
        crate::Urgency::Immediate,
    );
    forwarder.forward(PEER.member, &command, Instant::now() + Duration::from_secs(60)).await.unwrap();
}
