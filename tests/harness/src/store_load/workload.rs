//! Store clients that send random requests to one member and record the history.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use crate::check::kv::{Action, Call, Cell, Reply};
use crate::check::linear::Timed;
use bytes::Bytes;
use parking_lot::Mutex;
use proto::etcd::etcdserverpb as pb;
use proto::etcd::etcdserverpb::kv_client::KvClient;
use proto::etcd::mvccpb;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;

use crate::store_load::limits::{AFTER_FAILURE, CALL, KEYS, THINK};
use crate::store_load::requests::swap;

/// The prefix of all workload keys.
pub const PREFIX: &str = "w/";

/// Returns the key with index `number`.
pub fn key(number: usize) -> Bytes {
    format!("{PREFIX}{number}").into()
}

/// Parses the index from a workload key.
pub fn key_number(key: &[u8]) -> Option<usize> {
    std::str::from_utf8(key).ok()?.strip_prefix(PREFIX)?.parse().ok()
}

/// Parses a stored value as a number.
pub fn value_number(value: &[u8]) -> Option<u64> {
    std::str::from_utf8(value).ok()?.parse().ok()
}

/// Whether `status` is etcd's out-of-space error.
pub fn is_out_of_space(status: &tonic::Status) -> bool {
    status.code() == tonic::Code::ResourceExhausted
        && status.message() == "etcdserver: mvcc: database space exceeded"
}

/// The history and counters shared by all clients.
#[derive(Clone, Default)]
pub struct Record {
    calls: Arc<Mutex<Vec<Timed<Call>>>>,
    /// The requests that were rejected as out of space, and so must never take effect.
    refused: Arc<Mutex<Vec<Action>>>,
    completed: Arc<AtomicUsize>,
    changed: Arc<AtomicUsize>,
}

impl Record {
    /// Returns the number of successful requests so far.
    pub fn completed(&self) -> usize {
        self.completed.load(Ordering::Relaxed)
    }

    /// Returns the number of acknowledged changes so far.
    pub fn changed(&self) -> usize {
        self.changed.load(Ordering::Relaxed)
    }

    /// Counts a response for a client that keeps its own history.
    pub fn note_response(&self) {
        self.completed.fetch_add(1, Ordering::Relaxed);
    }

    /// Counts an acknowledged change for a client that keeps its own history.
    pub fn note_change(&self) {
        self.completed.fetch_add(1, Ordering::Relaxed);
        self.changed.fetch_add(1, Ordering::Relaxed);
    }

    /// Records an operation.
    pub fn note(&self, call: Timed<Call>) {
        let changed = matches!(call.call.reply, Some(Reply::Changed { .. }));
        self.completed.fetch_add(usize::from(call.call.reply.is_some()), Ordering::Relaxed);
        self.changed.fetch_add(usize::from(changed), Ordering::Relaxed);
        self.calls.lock().push(call);
    }

    /// Returns the requests that were rejected as out of space.
    pub fn refused(&self) -> Vec<Action> {
        self.refused.lock().clone()
    }

    /// Returns all operations except those rejected as out of space.
    pub fn history(&self) -> Vec<Timed<Call>> {
        self.calls.lock().clone()
    }
}

/// A client of the key-value workload.
pub struct Client {
    number: u64,
    members: Vec<KvClient<Channel>>,
    /// The index of the current member.
    at: usize,
    /// Whether the client moves to the next member after a failure.
    roams: bool,
    begin: Instant,
    rng: StdRng,
    written: u64,
    /// The last observed mod revision of each key, used for compare-and-swap.
    seen: [i64; KEYS],
    reads: Reads,
}

/// The consistency level of client reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reads {
    /// Linearizable reads.
    Linearizable,
    /// Local reads. The checkers must detect that they are stale during a partition.
    Serializable,
}

impl Client {
    /// Creates a client on the member that `number` selects. Every third client moves to the next member
    /// after a failure. Times are relative to `begin`.
    pub fn new(number: u64, members: &[Channel], begin: Instant, seed: u64, reads: Reads) -> Self {
        let rng = StdRng::seed_from_u64(seed ^ (number << 32));
        let members: Vec<_> = members.iter().cloned().map(KvClient::new).collect();
        let at = number as usize % members.len();
        let roams = number.is_multiple_of(3);
        Self { number, members, at, roams, begin, rng, written: 0, seen: [0; KEYS], reads }
    }

    /// Sends requests until `stop` is canceled.
    pub async fn run(mut self, record: Record, stop: CancellationToken) {
        while !stop.is_cancelled() {
            let action = self.action();
            let invoked = self.now();
            let attempt = tokio::time::timeout(CALL, self.execute(&action)).await;
            let pause = if matches!(attempt, Ok(Ok(_))) { THINK } else { AFTER_FAILURE };
            match attempt {
                Ok(Err(status)) if is_out_of_space(&status) => record.refused.lock().push(action),
                Ok(Ok(reply)) => {
                    let returned = Some(self.now());
                    record.note(Timed { invoked, returned, call: Call { action, reply: Some(reply) } });
                }
                Ok(Err(_)) | Err(_) => {
                    record.note(Timed { invoked, returned: None, call: Call { action, reply: None } });
                    self.at = (self.at + usize::from(self.roams)) % self.members.len();
                }
            }
            tokio::time::sleep(pause).await;
        }
    }

    fn now(&self) -> u64 {
        u64::try_from(self.begin.elapsed().as_nanos()).expect("a test takes less than centuries")
    }

    fn action(&mut self) -> Action {
        let key = self.rng.random_range(0..KEYS);
        self.written += 1;
        let value = self.number * 1_000_000_000 + self.written;
        match self.rng.random_range(0..20) {
            0..8 => Action::Put { key, value },
            8 => Action::Delete { key },
            9..12 => Action::Swap { key, expected: self.seen[key], value },
            _ => Action::Get { key },
        }
    }

    async fn execute(&mut self, action: &Action) -> Result<Reply, tonic::Status> {
        match *action {
            Action::Put { key: number, value } => {
                let value = value.to_string().into();
                let request = pb::PutRequest { key: key(number), value, ..Default::default() };
                let reply = self.members[self.at].put(request).await?.into_inner();
                self.changed(number, reply.header)
            }
            Action::Delete { key: number } => {
                let request = pb::DeleteRangeRequest { key: key(number), ..Default::default() };
                let reply = self.members[self.at].delete_range(request).await?.into_inner();
                match reply.deleted {
                    0 => Ok(Reply::Unchanged { revision: revision(reply.header)?, cell: None }),
                    _ => self.changed(number, reply.header),
                }
            }
            Action::Get { key: number } => {
                let serializable = self.reads == Reads::Serializable;
                let request = pb::RangeRequest { key: key(number), serializable, ..Default::default() };
                let reply = self.members[self.at].range(request).await?.into_inner();
                self.held(number, reply.header, reply.kvs.first())
            }
            Action::Swap { key: number, expected, value } => {
                let request = swap(key(number), expected, value.to_string().into());
                let reply = self.members[self.at].txn(request).await?.into_inner();
                if reply.succeeded {
                    return self.changed(number, reply.header);
                }
                let Some(pb::response_op::Response::ResponseRange(read)) =
                    reply.responses.first().and_then(|response| response.response.as_ref())
                else {
                    return Err(tonic::Status::internal("the transaction response has no range result"));
                };
                self.held(number, reply.header, read.kvs.first())
            }
        }
    }

    fn changed(&mut self, number: usize, header: Option<pb::ResponseHeader>) -> Result<Reply, tonic::Status> {
        let revision = revision(header)?;
        self.seen[number] = revision;
        Ok(Reply::Changed { revision })
    }

    fn held(
        &mut self,
        number: usize,
        header: Option<pb::ResponseHeader>,
        kv: Option<&mvccpb::KeyValue>,
    ) -> Result<Reply, tonic::Status> {
        let cell = kv.map(|kv| {
            let value = value_number(&kv.value).ok_or_else(|| tonic::Status::internal("unexpected value"))?;
            Ok::<_, tonic::Status>(Cell { value, revision: kv.mod_revision })
        });
        let cell = cell.transpose()?;
        self.seen[number] = cell.map_or(0, |cell| cell.revision);
        Ok(Reply::Unchanged { revision: revision(header)?, cell })
    }
}

/// The revision in the header of a response.
pub fn revision(header: Option<pb::ResponseHeader>) -> Result<i64, tonic::Status> {
    header.map(|header| header.revision).ok_or_else(|| tonic::Status::internal("the response has no header"))
}
