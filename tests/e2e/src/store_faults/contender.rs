//! Clients that contend for one lock with short leases. The holder performs fenced writes. Some holders stop
//! renewing without unlocking, and keep writing after their lease has expired.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use harness::check::lock::{HoldInterval, Lease};
use parking_lot::Mutex;
use proto::etcd::etcdserverpb as pb;
use proto::etcd::etcdserverpb::kv_client::KvClient;
use proto::etcd::etcdserverpb::lease_client::LeaseClient;
use proto::etcd::v3lockpb::lock_client::LockClient;
use proto::etcd::v3lockpb::{LockRequest, UnlockRequest};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;
use tonic::Status;
use tonic::transport::Channel;

use crate::store_faults::limits::{
    AFTER_FAILURE, CALL, GUARDED_WRITES, LOCK_TIMEOUT, LOCK_TTL, SILENT_EVERY, THINK, ZOMBIE,
};
use harness::store_load::requests::{equals, put};
use harness::store_load::workload::Record;

/// The lock name. The keys under this prefix form the wait queue.
pub const LOCK: &str = "lock";
/// The key to which the lock holder writes its fencing token.
pub const GUARDED: &str = "lock-guarded";

/// Whether writes are conditional on the holder's lock key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Guards {
    /// Writes are fenced correctly.
    Checked,
    /// Writes do not check that the lock is still held. The history checkers must detect this deliberate bug.
    Trusted,
}

/// The lock history recorded by all clients that contend for the lock.
#[derive(Clone, Debug, Default)]
pub struct LockRecorder {
    inner: Arc<Mutex<Inner>>,
}

/// The recorded history of one lock.
#[derive(Clone, Debug, Default)]
pub struct Inner {
    /// The intervals in which a client was guaranteed to hold the lock.
    pub holders: Vec<HoldInterval>,
    /// The leases.
    pub leases: Vec<Lease>,
    /// Number of acknowledged lease renewals.
    pub renewed: u64,
    /// Number of holders that stopped renewing without unlocking.
    pub silent: u64,
    /// Number of writes rejected because the holder's lock key was deleted.
    pub fenced: u64,
}

impl LockRecorder {
    /// Returns a copy of the history.
    pub fn all(&self) -> Inner {
        self.inner.lock().clone()
    }

    /// How many times the lock was taken.
    pub fn taken(&self) -> usize {
        self.inner.lock().holders.len()
    }
}

/// A client that repeatedly acquires the lock.
pub struct Contender {
    number: u64,
    /// Channels for requests that complete immediately.
    quick: Vec<Channel>,
    /// Channels for blocking lock requests.
    blocking: Vec<Channel>,
    at: usize,
    begin: Instant,
    rng: StdRng,
    guards: Guards,
    notes: LockRecorder,
    record: Record,
}

/// A lease and its observed lifetime.
#[derive(Clone)]
struct Renewals {
    lease: i64,
    seen: Arc<Mutex<Lease>>,
}

impl Contender {
    /// Creates a contender that moves to the next member when a request fails. Times are relative to `begin`.
    pub fn new(
        number: u64,
        (quick, blocking): (Vec<Channel>, Vec<Channel>),
        (begin, seed, guards): (Instant, u64, Guards),
        (notes, record): (LockRecorder, Record),
    ) -> Self {
        let rng = StdRng::seed_from_u64(seed ^ (number << 32));
        Self { number, at: number as usize, quick, blocking, begin, rng, guards, notes, record }
    }

    /// Acquires and releases the lock until `stop` is canceled.
    pub async fn run(mut self, stop: CancellationToken) {
        let mut turns = self.number;
        while !stop.is_cancelled() {
            turns += 1;
            let silent = turns.is_multiple_of(SILENT_EVERY);
            if self.turn(silent, &stop).await.is_err() {
                self.at += 1;
                sleep(AFTER_FAILURE).await;
            }
            sleep(THINK).await;
        }
    }

    async fn turn(&mut self, silent: bool, stop: &CancellationToken) -> Result<(), Status> {
        let renewals = self.grant().await?;
        let over = CancellationToken::new();
        let renewing = tokio::spawn(over.clone().run_until_cancelled_owned(renew(
            renewals.clone(),
            self.quick.clone(),
            self.at,
            (self.begin, self.notes.clone()),
        )));
        let turn = self.hold(&renewals, silent, (&over, stop)).await;
        over.cancel();
        // If the revocation fails, the lease expires. From here on, losing the lease is not a violation.
        let revoke = pb::LeaseRevokeRequest { id: renewals.lease };
        let _later = LeaseClient::new(self.quick()).lease_revoke(revoke).await;
        let ended = renewing.await;
        self.notes.inner.lock().leases.push(*renewals.seen.lock());
        ended.map_err(|error| Status::internal(error.to_string()))?;
        turn
    }

    /// Acquires the lock, performs some writes and, unless `silent`, releases it.
    async fn hold(
        &mut self,
        renewals: &Renewals,
        silent: bool,
        (over, stop): (&CancellationToken, &CancellationToken),
    ) -> Result<(), Status> {
        let key = match stop.run_until_cancelled(self.take(renewals.lease)).await {
            Some(key) => key?,
            None => return Ok(()),
        };
        let from = self.now();
        let Some(token) = self.token(&key, renewals).await? else { return Ok(()) };
        for _ in 0..self.rng.random_range(1..=GUARDED_WRITES) {
            if !self.write(&key, token, renewals).await.unwrap_or(true) {
                break;
            }
            sleep(THINK).await;
        }
        if silent {
            over.cancel();
        }
        // The lock is guaranteed to be held until it is released or until the earliest time at which its
        // lease can expire. If that time precedes the response to the lock request, no hold interval is
        // recorded.
        let promised = renewals.seen.lock().promised;
        let until = if silent { promised } else { promised.min(self.now()) };
        if until > from {
            self.notes.inner.lock().holders.push(HoldInterval { token, from, until });
        }
        if silent {
            return self.write_after_expiry(&key, token, renewals).await;
        }
        LockClient::new(self.quick()).unlock(UnlockRequest { key }).await.map(drop)
    }

    /// Keeps writing without renewing, until well after the lease has expired.
    async fn write_after_expiry(
        &mut self,
        key: &Bytes,
        token: i64,
        renewals: &Renewals,
    ) -> Result<(), Status> {
        self.notes.inner.lock().silent += 1;
        let until = renewals.seen.lock().promised + u64::try_from(ZOMBIE.as_nanos()).unwrap_or(u64::MAX);
        while self.now() < until {
            // Continue regardless of the result.
            let _unknown = self.write(key, token, renewals).await;
            sleep(AFTER_FAILURE * 3).await;
        }
        Ok(())
    }

    async fn grant(&self) -> Result<Renewals, Status> {
        let sent = self.now();
        let request = pb::LeaseGrantRequest { ttl: LOCK_TTL, id: 0 };
        let granted = LeaseClient::new(self.quick()).lease_grant(request).await?.into_inner();
        let lease = Lease { promised: sent + seconds(granted.ttl), lost: None };
        Ok(Renewals { lease: granted.id, seen: Arc::new(Mutex::new(lease)) })
    }

    /// Waits to acquire the lock, retrying on the next member after a failure.
    async fn take(&mut self, lease: i64) -> Result<Bytes, Status> {
        let deadline = Instant::now() + LOCK_TIMEOUT;
        loop {
            let member = self.blocking[self.at % self.blocking.len()].clone();
            let request = LockRequest { name: LOCK.into(), lease };
            let refusal = match timeout(LOCK_TIMEOUT, LockClient::new(member).lock(request)).await {
                Ok(Ok(held)) => return Ok(held.into_inner().key),
                Ok(Err(refusal)) => refusal,
                Err(_elapsed) => Status::deadline_exceeded("the lock does not come"),
            };
            if Instant::now() > deadline {
                return Err(refusal);
            }
            self.at += 1;
            sleep(AFTER_FAILURE).await;
        }
    }

    /// Returns the fencing token (the lock key's create revision), or `None` if the key was deleted.
    async fn token(&self, key: &Bytes, renewals: &Renewals) -> Result<Option<i64>, Status> {
        let request = pb::RangeRequest { key: key.clone(), ..Default::default() };
        let found = KvClient::new(self.quick()).range(request).await?.into_inner().kvs;
        if found.is_empty() {
            renewals.lost(self.now());
        }
        Ok(found.first().map(|kv| kv.create_revision))
    }

    /// Writes the protected key and returns whether the transaction succeeded.
    async fn write(&self, key: &Bytes, token: i64, renewals: &Renewals) -> Result<bool, Status> {
        let compare = match self.guards {
            Guards::Checked => vec![equals(key.clone(), pb::compare::TargetUnion::CreateRevision(token))],
            Guards::Trusted => vec![],
        };
        let success = vec![put(GUARDED.into(), token.to_string().into())];
        let txn = pb::TxnRequest { compare, success, failure: vec![] };
        let response = timeout(CALL, KvClient::new(self.quick()).txn(txn)).await;
        let response = response.map_err(|_elapsed| Status::deadline_exceeded("no answer"))??.into_inner();
        if response.succeeded {
            self.record.note_change();
        } else {
            renewals.lost(self.now());
            self.notes.inner.lock().fenced += 1;
        }
        Ok(response.succeeded)
    }

    fn quick(&self) -> Channel {
        self.quick[self.at % self.quick.len()].clone()
    }

    fn now(&self) -> u64 {
        nanoseconds(self.begin.elapsed())
    }
}

impl Renewals {
    fn lost(&self, at: u64) {
        self.seen.lock().lost.get_or_insert(at);
    }
}

/// Renews a lease until it expires or the task is canceled.
async fn renew(
    renewals: Renewals,
    members: Vec<Channel>,
    mut at: usize,
    (begin, notes): (Instant, LockRecorder),
) {
    loop {
        sleep(Duration::from_nanos(seconds(LOCK_TTL)) / 4).await;
        let sent = nanoseconds(begin.elapsed());
        let member = members[at % members.len()].clone();
        match timeout(CALL, renew_once(member, renewals.lease)).await {
            Ok(Ok(ttl)) if ttl > 0 => {
                let lease = &mut *renewals.seen.lock();
                lease.promised = lease.promised.max(sent + seconds(ttl));
                notes.inner.lock().renewed += 1;
            }
            Ok(Ok(_gone)) => return renewals.lost(nanoseconds(begin.elapsed())),
            Ok(Err(_)) | Err(_) => at += 1,
        }
    }
}

async fn renew_once(member: Channel, lease: i64) -> Result<i64, Status> {
    let request = tokio_stream::iter([pb::LeaseKeepAliveRequest { id: lease }]);
    let mut responses = LeaseClient::new(member).lease_keep_alive(request).await?.into_inner();
    let response = responses.message().await?;
    response
        .map(|response| response.ttl)
        .ok_or_else(|| Status::unavailable("the stream closed without a response"))
}

fn seconds(count: i64) -> u64 {
    u64::try_from(count).unwrap_or(0) * 1_000_000_000
}

fn nanoseconds(span: Duration) -> u64 {
    u64::try_from(span.as_nanos()).expect("a test takes less than centuries")
}
