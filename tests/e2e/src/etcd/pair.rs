//! Differential test: sends the same requests to our store and to etcd, one at a time.

use std::time::Duration;

use anyhow::{Context, ensure};
use bytes::Bytes;
use proto::etcd::etcdserverpb::{
    DeleteRangeRequest, PutRequest, StatusRequest, WatchCreateRequest, WatchRequest, WatchResponse,
    maintenance_client::MaintenanceClient, watch_client::WatchClient, watch_create_request::FilterType,
    watch_request::RequestUnion,
};
use proto::etcd::mvccpb::Event;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use tonic::transport::Channel;

use crate::etcd::calls::Source;
use crate::etcd::normalized::{Call, EtcdClient, Reply};
use crate::etcd::server::TestServer;
use crate::etcd::ties::untied;

/// Number of concurrent watches.
const WATCHES: usize = 4;
/// Number of requests per round. Watch events are compared at the end of each round.
const CALLS_PER_ROUND: u64 = 60;
/// Timeout for an expected watch event.
const EVENT_MAX: Duration = Duration::from_secs(10);

/// Our store and etcd, with a client for each.
pub struct Pair {
    ours: Side,
    etcd: Side,
    /// Whether this etcd version validates a transaction's writes before its reads, rather than in order.
    checks_writes_first: bool,
}

struct Side {
    etcd_client: EtcdClient,
    channel: Channel,
    _running: TestServer,
}

impl Side {
    async fn new(running: TestServer) -> anyhow::Result<Self> {
        let channel = running.connect().await?;
        Ok(Self { etcd_client: EtcdClient::new(channel.clone()), channel, _running: running })
    }
}

/// Statistics of a comparison run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Compared {
    /// Total requests.
    pub calls: u64,
    /// Requests that both servers rejected.
    pub refused: u64,
    /// Watch events.
    pub events: u64,
}

/// The same watch, opened on both Kontiki and etcd.
struct WatchPair {
    requested: WatchCreateRequest,
    ours: Watch,
    etcd: Watch,
}

struct Watch {
    responses: Streaming<WatchResponse>,
    /// Set if the server canceled the watch.
    ended: Option<Ended>,
    _requests: mpsc::Sender<WatchRequest>,
}

#[derive(Debug, PartialEq, Eq)]
struct Ended {
    compact_revision: i64,
    reason: String,
}

impl Pair {
    /// Starts both servers. Returns `None` if etcd is not installed.
    pub async fn start() -> anyhow::Result<Option<Self>> {
        let Some(etcd) = TestServer::etcd().await? else { return Ok(None) };
        Self::of(TestServer::ours().await?, etcd).await.map(Some)
    }

    /// Wraps two running servers, which must hold the same data.
    pub async fn of(ours: TestServer, etcd: TestServer) -> anyhow::Result<Self> {
        let (ours, etcd) = (Side::new(ours).await?, Side::new(etcd).await?);
        let status = MaintenanceClient::new(etcd.channel.clone()).status(StatusRequest::default()).await?;
        let version = status.into_inner().version;
        let checks_writes_first = ["3.4.", "3.5."].iter().any(|old| version.starts_with(old));
        Ok(Self { ours, etcd, checks_writes_first })
    }

    /// Sends `calls` random requests. Returns an error at the first difference.
    pub async fn compare(&mut self, seed: u64, calls: u64) -> anyhow::Result<Compared> {
        self.compare_from(&mut Source::new(seed), calls).await.with_context(|| format!("seed {seed}"))
    }

    /// Like [`Self::compare`], but continues with an existing generator.
    pub async fn compare_from(&mut self, source: &mut Source, calls: u64) -> anyhow::Result<Compared> {
        let mut compared = Compared::default();
        while compared.calls < calls {
            self.round(source, &mut compared)
                .await
                .with_context(|| format!("after {} calls", compared.calls))?;
        }
        Ok(compared)
    }

    async fn round(&mut self, source: &mut Source, compared: &mut Compared) -> anyhow::Result<()> {
        // Compact before opening watches, which would otherwise race with the compaction.
        let compaction = source.compaction();
        match self.both(Call::Compact(compaction)).await? {
            Reply::Refused(..) => compared.refused += 1,
            _ => source.compacted = compaction.revision,
        }
        let mut watches = Vec::with_capacity(WATCHES);
        for number in 0..CALLS_PER_ROUND {
            if number.is_multiple_of(CALLS_PER_ROUND / WATCHES as u64) {
                let requested = source.watch();
                let ours = open(&self.ours.channel, requested.clone()).await?;
                let etcd = open(&self.etcd.channel, requested.clone()).await?;
                watches.push(WatchPair { requested, ours, etcd });
            }
            let response = self.both(source.call()).await?;
            compared.calls += 1;
            compared.refused += u64::from(matches!(response, Reply::Refused(..)));
            source.revision = response.revision().unwrap_or(source.revision);
        }
        for watching in watches {
            let (key, requested) = (watching.requested.key.clone(), watching.requested.clone());
            let last = self.mark(key, &requested).await?;
            compared.events += watching.compare(last).await.with_context(|| format!("{requested:?}"))?;
        }
        Ok(())
    }

    /// Sends a request to both servers, checks that the responses match, and returns one.
    async fn both(&mut self, call: Call) -> anyhow::Result<Reply> {
        let (ours, etcd) = tokio::join!(
            self.ours.etcd_client.execute(call.clone()),
            self.etcd.etcd_client.execute(call.clone())
        );
        let both_refused =
            matches!(call, Call::Txn(_)) && refuses_operation(&ours) && refuses_operation(&etcd);
        ensure!(
            ours == etcd
                || untied(&call, ours.clone()) == untied(&call, etcd.clone())
                || self.checks_writes_first && both_refused,
            "the responses differ\ncall: {call:?}\nours: {ours:?}\netcd: {etcd:?}"
        );
        Ok(ours)
    }

    /// Writes and deletes a watched key as an end marker. Returns the revision of the last event that the
    /// watch will deliver.
    async fn mark(&mut self, key: Bytes, requested: &WatchCreateRequest) -> anyhow::Result<i64> {
        let put = Call::Put(PutRequest { key: key.clone(), ..Default::default() });
        let put = self.both(put).await?.revision().context("a put has a revision")?;
        let delete = Call::Delete(DeleteRangeRequest { key, ..Default::default() });
        let delete = self.both(delete).await?.revision().context("a deletion has a revision")?;
        Ok(if requested.filters.contains(&FilterType::Nodelete.into()) { put } else { delete })
    }
}

/// Whether a transaction was rejected because one of its operations is invalid. If several are invalid, the
/// two stores may report different ones.
fn refuses_operation(response: &Reply) -> bool {
    const REASONS: [&str; 4] = [
        "etcdserver: key not found",
        "etcdserver: requested lease not found",
        "etcdserver: mvcc: required revision has been compacted",
        "etcdserver: mvcc: required revision is a future revision",
    ];
    matches!(response, Reply::Refused(_, reason) if REASONS.contains(&reason.as_str()))
}

async fn open(channel: &Channel, requested: WatchCreateRequest) -> anyhow::Result<Watch> {
    let (requests, receiver) = mpsc::channel(1);
    requests.send(WatchRequest { request_union: Some(RequestUnion::CreateRequest(requested)) }).await?;
    let responses =
        WatchClient::new(channel.clone()).watch(ReceiverStream::new(receiver)).await?.into_inner();
    let mut watch = Watch { responses, ended: None, _requests: requests };
    let created = watch.next().await?;
    ensure!(created.created && created.events.is_empty(), "not created first: {created:?}");
    Ok(watch)
}

impl Watch {
    async fn next(&mut self) -> anyhow::Result<WatchResponse> {
        let response = tokio::time::timeout(EVENT_MAX, self.responses.message()).await;
        let response = response.context("nothing came")??.context("the stream ended")?;
        if response.canceled {
            let reason = response.cancel_reason.clone();
            self.ended = Some(Ended { compact_revision: response.compact_revision, reason });
        }
        Ok(response)
    }

    /// Collects events up to revision `last` or until the watch is canceled. Also returns the cancellation,
    /// if any.
    async fn events(mut self, last: i64) -> anyhow::Result<(Vec<Event>, Option<Ended>)> {
        let mut events: Vec<Event> = Vec::new();
        let mut reached = 0;
        while reached < last && self.ended.is_none() {
            let response = self.next().await.with_context(|| format!("after {} events", events.len()))?;
            events.extend(response.events);
            reached = events.last().and_then(|event| event.kv.as_ref()).map_or(0, |kv| kv.mod_revision);
        }
        Ok((events, self.ended))
    }
}

impl WatchPair {
    /// Drains both watches, compares their events and returns the count.
    async fn compare(self, last: i64) -> anyhow::Result<u64> {
        let (ours, etcd) = tokio::join!(self.ours.events(last), self.etcd.events(last));
        let (mut ours, etcd) = (ours.context("ours")?, etcd.context("etcd")?);
        if let (Some(ours), Some(Ended { reason, .. })) = (&mut ours.1, &etcd.1)
            && reason.is_empty()
        {
            // etcd reports only the compact revision, without a reason.
            ours.reason.clear();
        }
        ensure!(ours == etcd, "the events differ\nours: {ours:?}\netcd: {etcd:?}");
        Ok(ours.0.len() as u64)
    }
}
