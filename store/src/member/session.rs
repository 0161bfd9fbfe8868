//! Sessions: leases that are renewed in the background. The keys in the wait queues of locks and elections
//! are attached to these leases.
//!
//! An abandoned key would block a lock's wait queue for as long as the session's lease is renewed. Each key
//! is therefore owned by a task that keeps running if the caller is canceled. That task either deletes the
//! key or ends the session.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use async_recursion::async_recursion as boxed;
use bytes::Bytes;
use store_client::{Error, Kv, LeaseId, Txn, TxnResult};
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep_until, timeout_at};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::failover::{retry, retry_briefly, write_fenced};
use super::keys::to_bytes;
use super::wait_queue::QueueKey;
use super::{Handle, Lock, LockError};

/// A lease that is renewed in the background and holds locks. Cheap to clone.
///
/// The lease is revoked when all clones and all of their locks have been dropped.
///
/// ```
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # let server = kontiki_store::Server::start(kontiki_store::Options::in_memory()).await?;
/// let session = server.handle().session(std::time::Duration::from_secs(15)).await?;
/// let lock = session.lock("locks/report").await?;
/// lock.put("report", "done").await?;
/// lock.release().await?;
/// # Ok(()) }
/// ```
#[derive(Clone)]
pub struct Session {
    pub(super) member: Handle,
    lease: LeaseId,
    ended: CancellationToken,
    /// A counter that gives every lock acquisition its own key, so that tasks sharing the session still
    /// exclude each other.
    sequence: Arc<AtomicU64>,
    _end: Arc<DropGuard>,
}

impl Handle {
    /// Starts a session. If this process dies, its locks are released after `ttl`, rounded up to whole
    /// seconds. Set `ttl` to several election timeouts so that the session survives the loss of the Raft
    /// leader.
    #[boxed]
    pub async fn session(&self, ttl: Duration) -> Result<Session, Error> {
        // A lease from an attempt with an unknown outcome has no keys, and expires.
        let grant = || async {
            let requested = Instant::now();
            Ok((requested, self.lease_grant(LeaseId(0), ttl.as_secs_f64().ceil() as i64).await?))
        };
        let (requested, granted) = retry_briefly(self, grant).await?;
        let (lease, ttl) = (granted.id, Duration::from_secs(granted.granted_ttl_s.unsigned_abs()));
        let (member, ended) = (self.clone(), self.shared.stop.child_token());
        let session = Session {
            member: member.clone(),
            lease,
            ended: ended.clone(),
            sequence: Arc::default(),
            _end: Arc::new(ended.clone().drop_guard()),
        };
        tasks::detach_on(&self.shared.runtime, "session", async move {
            ended.run_until_cancelled(keep_alive(&member, lease, ttl, requested)).await;
            ended.cancel();
            if let Err(error) = revoke(&member, lease).await {
                tracing::debug!(%error, "failed to revoke a session lease; it will expire");
            }
        });
        Ok(session)
    }
}

impl Session {
    /// The session's lease. Keys that are attached to it are deleted when the session ends.
    pub fn lease(&self) -> LeaseId {
        self.lease
    }

    /// Whether the session is known to be [lost](Self::lost).
    pub fn is_lost(&self) -> bool {
        self.ended.is_cancelled()
    }

    /// Waits until the session is closed, its member stops, a renewal finds the lease revoked, or no renewal
    /// is confirmed within the time to live. A lost session never recovers. Cancel-safe.
    pub async fn lost(&self) {
        self.ended.cancelled().await;
    }

    /// Acquires a lock. Waiters are served in FIFO order. The lock is not reentrant and reserves all keys
    /// under `NAME/`.
    ///
    /// Cancel-safe: dropping the future removes the caller from the queue. While there is no Raft leader,
    /// the call waits for as long as the session lasts. If the store refuses to repeat a request whose
    /// outcome is unknown, as on a full disk, the session ends, because the lock's key could still be
    /// created.
    pub async fn lock(&self, name: impl AsRef<[u8]>) -> Result<Lock, LockError> {
        self.campaign(name, Bytes::new()).await
    }

    /// Waits to become the leader of an election: a [`lock`](Self::lock) whose holder publishes a value.
    pub async fn campaign(&self, name: impl AsRef<[u8]>, value: impl Into<Bytes>) -> Result<Lock, LockError> {
        self.acquire(to_bytes(name), value.into()).await
    }

    /// Ends the session, including its clones, and releases its locks. If revoking the lease fails, the lease
    /// is left to expire.
    pub async fn close(self) -> Result<(), Error> {
        self.ended.cancel();
        revoke(&self.member, self.lease).await
    }

    /// Runs an idempotent transaction, and repeats it after a leader change. See [`write_fenced`].
    #[boxed]
    pub(super) async fn write(&self, txn: Txn) -> Result<TxnResult, LockError> {
        let write = write_fenced(self.lease, self.member.revision(), txn, |txn| self.member.txn(txn));
        match self.ended.run_until_cancelled(write).await {
            Some(Err(Error::LeaseNotFound)) => {
                self.ended.cancel();
                Err(LockError::Lost)
            }
            Some(result) => Ok(result?),
            None => Err(LockError::Lost),
        }
    }

    #[boxed]
    async fn acquire(&self, name: Bytes, value: Bytes) -> Result<Lock, LockError> {
        if self.is_lost() {
            return Err(LockError::Lost);
        }
        let ended = self.ended.child_token();
        let release = ended.clone().drop_guard();
        let (sender, acquired) = oneshot::channel();
        let holding = self.clone().hold(name, value, sender, ended.clone());
        tasks::detach_on(&self.member.shared.runtime, "lock", holding);
        let key = acquired.await.unwrap_or(Err(LockError::Lost))?;
        Ok(Lock { key, ended, _release: release, session: self.clone() })
    }

    /// Adds a key to a lock's wait queue and keeps it there until `ended` is canceled. Notifies `acquired`
    /// when the key reaches the front of the queue.
    async fn hold(
        self,
        name: Bytes,
        value: Bytes,
        acquired: oneshot::Sender<Result<QueueKey, LockError>>,
        ended: CancellationToken,
    ) {
        let key = match self.enqueue(&name, value).await {
            Ok(key) => key,
            Err(error) => {
                drop(acquired.send(Err(error)));
                return;
            }
        };
        let holding = async {
            let first = retry(|| key.wait_first(&self.member, &name, None)).await;
            // After an error, the caller cancels `ended`.
            drop(acquired.send(first.map(|_| key.clone())));
            retry(|| key.deleted(&self.member)).await
        };
        ended.run_until_cancelled(Box::pin(holding)).await;
        ended.cancel();
        if let Some(Err(error)) = self.ended.run_until_cancelled(retry(|| key.delete(&self.member))).await {
            tracing::warn!(%error, "ending a session because one of its locks could not be released");
            self.ended.cancel();
        }
    }

    async fn enqueue(&self, name: &[u8], value: Bytes) -> Result<QueueKey, LockError> {
        let suffix = format!("-{}", self.sequence.fetch_add(1, Ordering::Relaxed));
        let put = QueueKey::try_put(name, self.lease, &suffix, value, |txn| self.write(txn)).await;
        if matches!(&put, Err(LockError::Store(error)) if error.is_outcome_unknown()) {
            self.ended.cancel();
        }
        Ok(put?.0)
    }
}

impl fmt::Debug for Session {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Session").field("lease", &self.lease).finish_non_exhaustive()
    }
}

/// Keeps renewing a lease, and returns once the lease may have expired. The TTL is measured from when each
/// request was sent, so this returns by the time the leader expires the lease.
async fn keep_alive(member: &Handle, lease: LeaseId, ttl: Duration, mut renewed: Instant) {
    loop {
        sleep_until(renewed + ttl / 3).await;
        match timeout_at(renewed + ttl, renew(member, lease)).await {
            Ok(Some(sent)) => renewed = sent,
            Ok(None) | Err(_) => return,
        }
    }
}

/// Renews a lease and returns when the successful request was sent, or `None` if the lease is gone. Even a
/// refusal is retried, because a leader with a full disk hands over to a member that accepts the request.
async fn renew(member: &Handle, lease: LeaseId) -> Option<Instant> {
    let mut backoff = retry::FAILOVER.backoff();
    loop {
        let sent = Instant::now();
        match member.lease_keep_alive(lease).await {
            Ok(_) => return Some(sent),
            Err(Error::LeaseNotFound) => return None,
            Err(_) => backoff.wait().await,
        }
    }
}

async fn revoke(member: &Handle, lease: LeaseId) -> Result<(), Error> {
    match retry_briefly(member, || member.lease_revoke(lease)).await {
        Ok(_) | Err(Error::LeaseNotFound) => Ok(()),
        Err(error) => Err(error),
    }
}
