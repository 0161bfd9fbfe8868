//! Tests progress requests, which cover all watches on a stream.

use std::collections::BTreeMap;

use proto::etcd::etcdserverpb as pb;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

use crate::etcd::{Client, client};

const PUTS: i64 = 600;

pub struct Stream {
    pub requests: mpsc::Sender<pb::WatchRequest>,
    pub responses: Streaming<pb::WatchResponse>,
}

impl Stream {
    pub async fn open(client: &mut Client) -> Self {
        let (requests, outgoing) = mpsc::channel(64);
        let responses = client.watch.watch(ReceiverStream::new(outgoing)).await.unwrap().into_inner();
        Self { requests, responses }
    }

    pub async fn send_request(&self, union: pb::watch_request::RequestUnion) {
        self.requests.send(pb::WatchRequest { request_union: Some(union) }).await.unwrap();
    }

    pub async fn request_progress(&self) {
        self.send_request(pb::watch_request::RequestUnion::ProgressRequest(pb::WatchProgressRequest {}))
            .await;
    }

    pub async fn create(&self, key: &'static str, start_revision: i64, prev_kv: bool) {
        let create =
            pb::WatchCreateRequest { key: key.into(), start_revision, prev_kv, ..Default::default() };
        self.send_request(pb::watch_request::RequestUnion::CreateRequest(create)).await;
    }

    pub async fn next(&mut self) -> pb::WatchResponse {
        let next = tokio::time::timeout(store_client::testing::DEADLINE, self.responses.message());
        next.await.unwrap().unwrap().unwrap()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_early_progress_request_succeeds_when_repeated() {
    let mut client = client().await;
    let mut stream = Stream::open(&mut client).await;
    stream.create("a", 0, false).await;
    stream.create("b", 4, false).await;
    let ids = [stream.next().await.watch_id, stream.next().await.watch_id];
    // The second watch starts at a future revision.
    stream.request_progress().await;
    client.put("a", "1").await;
    let event = stream.next().await;
    assert_eq!((event.watch_id, event.events.len()), (ids[0], 1), "nobody was told anything else");
    client.put("a", "2").await;
    assert_eq!(stream.next().await.watch_id, ids[0]);
    stream.request_progress().await;
    let received = stream.next().await;
    assert_eq!((received.watch_id, received.header.unwrap().revision), (-1, 3));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn progress_requests_are_answered_in_order_while_a_watch_is_busy() {
    let mut client = client().await;
    let mut stream = Stream::open(&mut client).await;
    let (key, range_end) = ("k".into(), "l".into());
    let create = pb::WatchCreateRequest { key, range_end, prev_kv: true, ..Default::default() };
    stream.send_request(pb::watch_request::RequestUnion::CreateRequest(create)).await;
    assert!(stream.next().await.created);
    // The previous values of so many keys are read on another thread, and a progress request waits for that.
    let put = |number| {
        let put = pb::PutRequest { key: format!("k{number}").into(), ..Default::default() };
        pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put)) }
    };
    let txn = pb::TxnRequest { success: (0..128).map(put).collect(), ..Default::default() };
    for _ in 0..20 {
        client.kv.txn(txn.clone()).await.unwrap();
        for _ in 0..3 {
            stream.request_progress().await;
        }
        stream.create("other", 0, false).await;
        let mut answered = 0;
        loop {
            match stream.next().await {
                response if response.created => break,
                response => answered += i32::from(response.watch_id == -1),
            }
        }
        assert_eq!(answered, 3);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn canceling_a_compacted_watch_is_confirmed_once() {
    let mut client = client().await;
    client.put("k", "1").await;
    let revision = client.put("k", "2").await;
    client.kv.compact(pb::CompactionRequest { revision, physical: false }).await.unwrap();
    let mut stream = Stream::open(&mut client).await;
    stream.create("k", 1, false).await;
    let watch_id = stream.next().await.watch_id;
    assert_eq!(stream.next().await.compact_revision, revision);
    for _ in 0..2 {
        let cancel = pb::WatchCancelRequest { watch_id };
        stream.send_request(pb::watch_request::RequestUnion::CancelRequest(cancel)).await;
    }
    stream.create("k", 0, false).await;
    let confirmed = stream.next().await;
    assert_eq!((confirmed.watch_id, confirmed.canceled, confirmed.compact_revision), (watch_id, true, 0));
    assert!(stream.next().await.created);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn oversized_responses_are_fragmented() {
    let mut client = client().await;
    let mut stream = Stream::open(&mut client).await;
    for key in ["f1", "f2", "f3", "f4"] {
        client.put(key, &"v".repeat(1 << 20)).await;
    }
    let (key, range_end) = ("f".into(), "g".into());
    let create =
        pb::WatchCreateRequest { key, range_end, prev_kv: true, fragment: true, ..Default::default() };
    stream.send_request(pb::watch_request::RequestUnion::CreateRequest(create)).await;
    assert!(stream.next().await.created);
    let all = pb::DeleteRangeRequest { key: "f".into(), range_end: "g".into(), ..Default::default() };
    client.kv.delete_range(all).await.unwrap();
    let (mut parts, mut events, mut more) = (0, 0, true);
    while more {
        let part = stream.next().await;
        (parts, events, more) = (parts + 1, events + part.events.len(), part.fragment);
    }
    assert!(parts > 1 && events == 4, "{events} events in {parts} parts");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn catch_up_events_are_batched_with_previous_values() {
    let mut client = client().await;
    for number in 1..=PUTS {
        client.put("p", &number.to_string()).await;
    }
    let mut stream = Stream::open(&mut client).await;
    stream.create("p", 2, true).await;
    let (mut responses, mut received) = (0, 0);
    while received < PUTS + 1 {
        if received == PUTS {
            // The watch has caught up. Live events must also carry the previous value.
            client.put("p", "last").await;
        }
        let response = stream.next().await;
        responses += 1;
        let newest = response.header.unwrap().revision;
        for event in response.events {
            let before = event.prev_kv.map(|kv| String::from_utf8(kv.value.to_vec()).unwrap());
            assert_eq!(before, (received > 0).then(|| received.to_string()));
            received += 1;
            assert!(event.kv.unwrap().mod_revision == received + 1 && newest > received);
        }
    }
    assert!(responses < 10, "{responses}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_idle_watch_gets_progress_notifications() {
    let mut client = client().await;
    let mut stream = Stream::open(&mut client).await;
    let create = pb::WatchCreateRequest { key: "quiet".into(), progress_notify: true, ..Default::default() };
    stream.send_request(pb::watch_request::RequestUnion::CreateRequest(create)).await;
    let id = stream.next().await.watch_id;
    let newest = client.put("other", "1").await;
    loop {
        let received = stream.next().await;
        assert_eq!((received.watch_id, received.events.len(), received.canceled), (id, 0, false));
        if received.header.unwrap().revision == newest {
            break;
        }
    }
}

/// Puts alternate between `a` and `b`, so each watch's expected revisions are known.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stream_progress_covers_every_watch_and_is_monotonic() {
    let mut client = client().await;
    let mut stream = Stream::open(&mut client).await;
    let mut writer = client.kv.clone();
    let writing = tokio::spawn(async move {
        for number in 0..PUTS {
            let key = if number % 2 == 0 { "a" } else { "b" };
            let put = pb::PutRequest { key: key.into(), value: vec![7; 100].into(), ..Default::default() };
            writer.put(put).await.unwrap();
        }
    });
    // The first put has revision 2. With `prev_kv`, a watch briefly falls behind on each change.
    stream.create("a", 2, true).await;
    stream.create("b", 2, false).await;
    let mut next = BTreeMap::new();
    let (mut newest, mut responses, mut created) = (0, 0, 0);
    while newest < PUTS + 1 {
        stream.request_progress().await;
        let received = stream.next().await;
        let revision = received.header.unwrap().revision;
        if received.created {
            // Creation responses arrive in request order.
            next.insert(received.watch_id, 2 + created % 2);
            created += 1;
        } else if received.watch_id == -1 {
            assert!(revision >= newest, "{revision} after {newest} was told");
            let behind = next.iter().find(|(_, next)| **next <= revision);
            assert_eq!(behind, None, "not everything up to {revision} was told");
            (newest, responses) = (revision, responses + 1);
            if responses % 20 == 0 && created < 8 {
                stream.create("a", 2, responses % 40 == 0).await;
                stream.create("b", 2, false).await;
            }
        } else {
            for event in received.events {
                let revision = event.kv.unwrap().mod_revision;
                assert_eq!(next.insert(received.watch_id, revision + 2), Some(revision));
                newest = newest.max(revision);
            }
        }
    }
    writing.await.unwrap();
    assert!(responses > 10, "{responses} answers say little");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_oversized_request_fails_its_stream() {
    let mut client = client().await;
    let mut stream = Stream::open(&mut client).await;
    let create = pb::WatchCreateRequest { key: vec![1; 3 << 20].into(), ..Default::default() };
    stream.send_request(pb::watch_request::RequestUnion::CreateRequest(create)).await;
    stream.responses.message().await.unwrap_err();
}
