//! Watchers that record their messages, and resume on another member when their stream fails.

use std::net::SocketAddr;
use std::sync::Arc;

use crate::check::log::Change;
use crate::check::watch::{Kinds, Message, Watcher};
use anyhow::{Context, ensure};
use parking_lot::Mutex;
use proto::etcd::etcdserverpb as pb;
use proto::etcd::etcdserverpb::watch_client::WatchClient;
use proto::etcd::mvccpb;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::transport::{Channel, Endpoint};

use crate::store_load::limits::{AFTER_FAILURE, KEYS, POLL, WATCHES};
use crate::store_load::workload::{PREFIX, key, key_number, value_number};

/// The parameters of a watch.
#[derive(Clone, Copy, Debug)]
pub struct Plan {
    /// The start revision.
    pub from: i64,
    /// The key to watch, or `None` for all keys.
    pub key: Option<usize>,
    /// The event types to watch: writes, deletions or both.
    pub kinds: Kinds,
    /// Whether to request previous values.
    pub previous: bool,
}

/// The messages that a watch has received so far.
#[derive(Clone, Default)]
pub struct WatchLog {
    messages: Arc<Mutex<Vec<Message>>>,
}

impl WatchLog {
    /// Returns the highest revision covered by an event or a progress notification.
    pub fn reached(&self) -> i64 {
        let messages = self.messages.lock();
        let settled = messages.iter().rev().filter_map(|message| match message {
            Message::Changes(changes) => changes.last().map(|change| change.revision),
            Message::Progress { revision } => Some(*revision),
            Message::Begins { .. } | Message::Compacted { .. } => None,
        });
        settled.max().unwrap_or(0)
    }

    /// Returns the revision to resume from: after the last one received, and not before the compact revision.
    fn next(&self) -> i64 {
        let left = |message: &Message| match message {
            Message::Compacted { oldest } => *oldest,
            Message::Begins { .. } | Message::Changes(_) | Message::Progress { .. } => 0,
        };
        let oldest = self.messages.lock().iter().map(left).max().unwrap_or(0);
        oldest.max(self.reached() + 1)
    }

    /// Returns the recorded watch as input for the checker.
    pub fn watcher(&self, plan: Plan) -> Watcher {
        let keys = plan.key.map(|key| vec![key]);
        Watcher { keys, kinds: plan.kinds, messages: self.messages.lock().clone() }
    }

    fn push(&self, message: Message) {
        self.messages.lock().push(message);
    }
}

/// Returns a member's endpoint for watches. HTTP/2 keepalives detect a paused or partitioned member, whose
/// connection stays open.
pub fn endpoint(url: String) -> Endpoint {
    let endpoint = Endpoint::from_shared(url).expect("it is a URL");
    endpoint
        .connect_timeout(AFTER_FAILURE * 5)
        .http2_keep_alive_interval(AFTER_FAILURE * 5)
        .keep_alive_timeout(AFTER_FAILURE * 10)
}

/// A channel to a member, for watches.
pub fn channel(member: SocketAddr) -> Channel {
    endpoint(format!("http://{member}")).connect_lazy()
}

/// Watches until `stop` is canceled, moving to the next member after each failure.
pub async fn run(
    plan: Plan,
    members: Vec<Channel>,
    first: usize,
    delivered: WatchLog,
    stop: CancellationToken,
) {
    for at in first.. {
        let from = plan.from.max(delivered.next());
        tokio::select! {
            () = stop.cancelled() => return,
            _broken = watch(plan, from, members[at % members.len()].clone(), &delivered) => {}
        }
        tokio::time::sleep(AFTER_FAILURE).await;
    }
}

/// Runs one watch stream until it fails.
async fn watch(plan: Plan, from: i64, member: Channel, delivered: &WatchLog) -> Result<(), tonic::Status> {
    let mut client = WatchClient::new(member);
    let (requests, queue) = tokio::sync::mpsc::channel(4);
    let union = pb::watch_request::RequestUnion::CreateRequest(create(plan, from));
    let _open = requests.send(pb::WatchRequest { request_union: Some(union) }).await;
    let mut ticks = tokio::time::interval(AFTER_FAILURE * 2);
    let mut replies = client.watch(ReceiverStream::new(queue)).await?.into_inner();
    loop {
        let response = tokio::select! {
            response = replies.message() => response?.ok_or_else(|| tonic::Status::unavailable("the stream ended"))?,
            _ = ticks.tick() => {
                let union = pb::watch_request::RequestUnion::ProgressRequest(pb::WatchProgressRequest {});
                let _full = requests.try_send(pb::WatchRequest { request_union: Some(union) });
                continue;
            }
        };
        note(&response, from, delivered)?;
    }
}

fn create(plan: Plan, from: i64) -> pb::WatchCreateRequest {
    use pb::watch_create_request::FilterType;
    let (start, end) = match plan.key {
        Some(number) => (key(number), Default::default()),
        None => (PREFIX.into(), "w0".into()),
    };
    let filters = match plan.kinds {
        Kinds::Both => vec![],
        Kinds::Writes => vec![FilterType::Nodelete.into()],
        Kinds::Deletions => vec![FilterType::Noput.into()],
    };
    pb::WatchCreateRequest {
        key: start,
        range_end: end,
        start_revision: from,
        prev_kv: plan.previous,
        filters,
        ..Default::default()
    }
}

fn note(response: &pb::WatchResponse, from: i64, delivered: &WatchLog) -> Result<(), tonic::Status> {
    if response.created {
        delivered.push(Message::Begins { from });
        return Ok(());
    }
    if response.canceled {
        if response.compact_revision > 0 {
            delivered.push(Message::Compacted { oldest: response.compact_revision });
        }
        return Err(tonic::Status::cancelled(response.cancel_reason.clone()));
    }
    if response.events.is_empty() {
        let revision = response.header.as_ref().map_or(0, |header| header.revision);
        delivered.push(Message::Progress { revision });
        return Ok(());
    }
    let changes: Option<Vec<_>> = response.events.iter().map(change).collect();
    let changes = changes.ok_or_else(|| tonic::Status::internal("unexpected key or value"))?;
    delivered.push(Message::Changes(changes));
    Ok(())
}

fn change(event: &mvccpb::Event) -> Option<Change> {
    let kv = event.kv.as_ref()?;
    let deleted = event.r#type == i32::from(mvccpb::event::EventType::Delete);
    let value = if deleted { None } else { Some(value_number(&kv.value)?) };
    let before = event.prev_kv.as_ref().map(|before| value_number(&before.value));
    Some(Change { revision: kv.mod_revision, key: key_number(&kv.key)?, value, before })
}

/// Reads all changes up to revision `upto` with one unfiltered watch from the first revision.
pub async fn whole(member: SocketAddr, upto: i64) -> anyhow::Result<Vec<Change>> {
    let plan = Plan { from: 2, key: None, kinds: Kinds::Both, previous: false };
    let delivered = WatchLog::default();
    let stop = CancellationToken::new();
    let running = tokio::spawn(run(plan, vec![channel(member)], 0, delivered.clone(), stop.clone()));
    let deadline = Instant::now() + WATCHES;
    while delivered.reached() < upto {
        ensure!(
            Instant::now() < deadline,
            "the full watch has reached only revision {} of {upto}",
            delivered.reached()
        );
        tokio::time::sleep(POLL).await;
    }
    stop.cancel();
    running.await?;
    let messages = delivered.watcher(plan).messages;
    let changes = messages.into_iter().filter_map(|message| match message {
        Message::Changes(changes) => Some(changes),
        Message::Begins { .. } | Message::Progress { .. } | Message::Compacted { .. } => None,
    });
    Ok(changes.flatten().collect())
}

/// Collects a watch's events, grouped by response, until it reaches revision `upto`.
pub async fn responses(
    member: SocketAddr,
    create: pb::WatchCreateRequest,
    upto: i64,
) -> anyhow::Result<Vec<Vec<mvccpb::Event>>> {
    let (requests, queue) = tokio::sync::mpsc::channel(1);
    let union = Some(pb::watch_request::RequestUnion::CreateRequest(create));
    requests.send(pb::WatchRequest { request_union: union }).await?;
    let mut replies = WatchClient::new(channel(member)).watch(ReceiverStream::new(queue)).await?.into_inner();
    let mut delivered: Vec<Vec<mvccpb::Event>> = Vec::new();
    let reached = |delivered: &[Vec<mvccpb::Event>]| {
        let last = delivered.last().and_then(|events| events.last()).and_then(|event| event.kv.as_ref());
        last.is_some_and(|kv| kv.mod_revision >= upto)
    };
    let whole = async {
        while !reached(&delivered) {
            let response = replies.message().await?.context("the watch ended")?;
            ensure!(!response.canceled, "the watch was canceled: {}", response.cancel_reason);
            delivered.extend(Some(response.events).filter(|events| !events.is_empty()));
        }
        anyhow::Ok(())
    };
    tokio::time::timeout(WATCHES, whole).await.context("timed out waiting for the watch to catch up")??;
    Ok(delivered)
}

/// Returns the watches of a run. They cover all keys and single keys, previous values, event type filters,
/// and past and future start revisions.
pub fn plans() -> Vec<Plan> {
    let all = Plan { from: 2, key: None, kinds: Kinds::Both, previous: false };
    vec![
        all,
        Plan { previous: true, ..all },
        Plan { from: 20, ..all },
        Plan { from: 150, ..all },
        Plan { key: Some(0), ..all },
        Plan { key: Some(KEYS - 1), previous: true, ..all },
        Plan { kinds: Kinds::Writes, ..all },
        Plan { kinds: Kinds::Deletions, previous: true, ..all },
    ]
}
