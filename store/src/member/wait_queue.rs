//! The key queue behind locks and elections, as in etcd's `concurrency` package.
//!
//! Each caller creates the key `NAME/LEASE`, where `LEASE` is its lease ID in hexadecimal. The owner of the
//! oldest key is the lock holder or leader. Each caller watches only the key immediately before its own, so
//! one deletion wakes one caller. If a caller dies, its key is deleted when the lease expires.
//!
//! etcd's Go client uses the same protocol and keys, so it can share the queue. A [`Session`](super::Session)
//! also uses this protocol, but appends a sequence number to the key.

use std::future::ready;
use std::sync::Arc;

use bytes::Bytes;
use futures::stream::{self, BoxStream};
use futures::{StreamExt as _, TryStreamExt as _};
use store_client::{
    ChangeKind, Compare, Error, KeyRange, KeyValue, Kv, LeaseId, Op, OpResult, Order, Outage, Range,
    Revision, Target, Txn, TxnResult, Watch,
};
use tokio::sync::oneshot;

use super::Handle;
use super::failover::retry_briefly;
use super::keys::{ChangeStream, flatten};
use crate::limits::SESSION_TTL_S;
use crate::metrics::request_context::in_context;

/// An error from a lock or election operation.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum LockError {
    /// The session has ended, or the lock's key was deleted. A guarded write had no effect.
    #[error("the lock or its session was lost")]
    Lost,
    /// The store rejected the request or failed to execute it.
    #[error(transparent)]
    Store(#[from] Error),
}

/// A caller's key in a wait queue.
#[derive(Clone, Debug)]
pub struct QueueKey {
    /// The key.
    pub key: Bytes,
    /// The key's create revision, which serves as a fencing token.
    pub created: Revision,
    /// The lease that the key is attached to.
    pub lease: LeaseId,
}

/// Returns a queue's key prefix.
fn prefix(name: &[u8]) -> Bytes {
    [name, b"/"].concat().into()
}

/// The oldest key of a queue.
pub async fn first(handle: &Handle, name: &[u8]) -> Result<(Revision, Option<KeyValue>), Error> {
    let result = handle.range(Range::new(KeyRange::prefix(prefix(name)))).await?;
    let first = result.kvs.into_iter().min_by_key(|kv| kv.create_revision);
    Ok((result.revision, first))
}

/// Streams a queue's oldest key and the revision at which it was read, and then each new value of that key and
/// each later oldest key. The stream ends after an error.
///
/// Transient errors are retried until the member stops. With `fails_fast`, this begins only after the first read,
/// so that a client can choose another member if this one has no quorum.
pub fn observe(
    handle: Handle,
    name: Bytes,
    fails_fast: bool,
) -> BoxStream<'static, Result<(Revision, KeyValue), Error>> {
    let observer = Observer { handle, name, fails_fast, changes: None, leader: None };
    Box::pin(stream::try_unfold(observer, |mut observer| async move {
        let mut backoff = retry::FAILOVER.backoff();
        loop {
            match observer.step().await {
                Ok(Some(news)) => return Ok(Some((news, observer))),
                Ok(None) => {}
                Err(error)
                    if error.is_retryable() && !observer.fails_fast && !observer.handle.is_stopped() =>
                {
                    backoff.wait().await;
                }
                Err(error) => return Err(error),
            }
        }
    }))
}

/// The state of [`observe`].
struct Observer {
    handle: Handle,
    name: Bytes,
    fails_fast: bool,
    /// The changes of the queue since `leader` was read. `None` if it must be read again.
    changes: Option<ChangeStream>,
    /// The oldest key, or `None` if the queue is empty.
    leader: Option<KeyValue>,
}

impl Observer {
    /// Reads the queue or takes its next change. Returns the leader if it is new or has a new value.
    async fn step(&mut self) -> Result<Option<(Revision, KeyValue)>, Error> {
        let Some(mut changes) = self.changes.take() else {
            let (revision, leader) = first(&self.handle, &self.name).await?;
            let keys = KeyRange::prefix(prefix(&self.name));
            self.changes = Some(changes_after(&self.handle, keys, revision).await?);
            self.fails_fast = false;
            return Ok(self.set_leader(leader).map(|leader| (revision, leader)));
        };
        let Some(change) = changes.try_next().await? else { return Ok(None) };
        let is_leader = self.leader.as_ref().is_none_or(|leader| leader.key == change.kv.key);
        if is_leader && change.kind == ChangeKind::Delete {
            return Ok(None);
        }
        self.changes = Some(changes);
        let news = is_leader.then(|| self.set_leader(Some(change.kv))).flatten();
        Ok(news.map(|leader| (leader.mod_revision, leader)))
    }

    /// Returns the leader unless it is unchanged. A repeated request rewrites its key with the same value.
    fn set_leader(&mut self, leader: Option<KeyValue>) -> Option<KeyValue> {
        let old = std::mem::replace(&mut self.leader, leader.clone());
        leader.filter(|new| {
            old.is_none_or(|old| {
                (&old.key, old.create_revision, &old.value) != (&new.key, new.create_revision, &new.value)
            })
        })
    }
}

impl QueueKey {
    /// Creates the caller's key, or reuses an existing one with the same lease. Without a lease, a new one is
    /// granted and never renewed. Dropping the guard before [`wait`](Self::wait) completes deletes a newly
    /// created key.
    pub async fn put(
        handle: &Handle,
        name: &[u8],
        lease: LeaseId,
        value: Bytes,
    ) -> Result<(Self, DeleteOnDrop), Error> {
        let (sender, receiver) = oneshot::channel();
        let (handle, name) = (handle.clone(), Bytes::copy_from_slice(name));
        // Run in a task, so that the key is still cleaned up if the caller is canceled during the put.
        tasks::detach("queue key creation", async move {
            let put = async {
                let lease = match lease {
                    LeaseId(0) => handle.lease_grant(LeaseId(0), SESSION_TTL_S).await?.id,
                    given => given,
                };
                Self::try_put(&name, lease, "", value, |txn| handle.txn(txn)).await
            };
            let put = put.await.map(|(key, is_new, written)| {
                let guard = DeleteOnDrop { handle, key: is_new.then(|| key.clone()), written };
                (key, guard)
            });
            // If the caller was canceled, the send fails and drops the guard, which deletes a newly created
            // key.
            drop(sender.send(put));
        });
        let stopped = |_| Error::Outage(Outage::Stopped);
        receiver.await.map_err(stopped)?
    }

    /// Puts the queue key with `send`. Returns the key, whether it was newly created, and the revision of the
    /// write.
    ///
    /// An existing key is rewritten, which changes its mod revision. This protects the key from an earlier
    /// attempt that is stuck on another member, because that attempt's cleanup deletes the key only if it is
    /// unmodified.
    pub(super) async fn try_put<E: From<Error>, F: Future<Output = Result<TxnResult, E>>>(
        name: &[u8],
        lease: LeaseId,
        suffix: &str,
        value: Bytes,
        send: impl FnOnce(Txn) -> F,
    ) -> Result<(Self, bool, Revision), E> {
        // Go formats a negative number with a sign, and its clients must find the same key.
        let (sign, magnitude) = (if lease.0 < 0 { "-" } else { "" }, lease.0.unsigned_abs());
        let key = Bytes::from([name, format!("/{sign}{magnitude:x}{suffix}").as_bytes()].concat());
        let put = Op::put_leased(key.clone(), value.clone(), lease);
        let absent = created_at(&key, Revision(0));
        let again = put_keeping_lease(key.clone(), value);
        let txn =
            Txn { compare: vec![absent], success: vec![put], failure: vec![Op::get(key.clone()), again] };
        let result = send(txn).await?;
        let created = match result.results.first() {
            Some(OpResult::Range(read)) => read.kvs.first().map(|kv| kv.create_revision),
            Some(OpResult::Put { .. } | OpResult::Delete { .. } | OpResult::Txn(_)) | None => {
                Some(result.revision)
            }
        };
        let created =
            created.ok_or_else(|| Error::Internal("failed to read the wait queue key".to_owned()))?;
        Ok((Self { key, created, lease }, result.succeeded, result.revision))
    }

    /// Returns a transaction condition that holds if the key still exists with its original create revision.
    fn exists(&self) -> Compare {
        created_at(&self.key, self.created)
    }

    /// Waits until there is no older key in the queue. The key is deleted on error or cancellation.
    pub async fn wait(
        &self,
        handle: &Handle,
        name: &[u8],
        mut guard: DeleteOnDrop,
    ) -> Result<Revision, LockError> {
        // A pre-existing key may already hold the lock, so enable delete-on-drop only once the key is known
        // to be waiting in the queue.
        let revision = self.wait_first(handle, name, Some(&mut guard)).await?;
        guard.key = None;
        Ok(revision)
    }

    /// Waits until this key is the oldest in the queue. Arms `guard` if an older key exists.
    pub(super) async fn wait_first(
        &self,
        handle: &Handle,
        name: &[u8],
        mut guard: Option<&mut DeleteOnDrop>,
    ) -> Result<Revision, LockError> {
        loop {
            let read = || Range::new(KeyRange::prefix(prefix(name))).configure(|it| it.keys_only = true);
            // Read in a separate request context, so that the memory reserved for the response is released
            // before the potentially long wait.
            let queue = retry_briefly(handle, || in_context(Arc::default(), handle.range(read()))).await?;
            if !queue.kvs.iter().any(|kv| kv.key == self.key && kv.create_revision == self.created) {
                return Err(LockError::Lost);
            }
            let earlier = queue.kvs.into_iter().filter(|kv| kv.create_revision < self.created);
            let Some(before) = earlier.max_by_key(|kv| kv.create_revision) else { return Ok(queue.revision) };
            if let Some(guard) = &mut guard {
                guard.key.get_or_insert_with(|| self.clone());
            }
            deletion(handle, KeyRange::Key(before.key), queue.revision).await?;
        }
    }

    /// Waits until the key is deleted.
    pub(super) async fn deleted(&self, handle: &Handle) -> Result<(), Error> {
        loop {
            let keys = KeyRange::Key(self.key.clone());
            let found = handle.range(Range::new(keys.clone())).await?;
            if !self.exists().holds(&found.kvs) {
                return Ok(());
            }
            deletion(handle, keys, found.revision).await?;
        }
    }

    /// Runs an operation, atomically with a check that the key still exists.
    pub(super) async fn guarded(&self, handle: &Handle, op: Op) -> Result<TxnResult, LockError> {
        self.guarded_with(op, |txn| handle.txn(txn)).await
    }

    /// Like [`guarded`](Self::guarded), but runs the transaction with `send`.
    pub(super) async fn guarded_with<E: Into<LockError>, F: Future<Output = Result<TxnResult, E>>>(
        &self,
        op: Op,
        send: impl FnOnce(Txn) -> F,
    ) -> Result<TxnResult, LockError> {
        let txn = Txn { compare: vec![self.exists()], success: vec![op], failure: vec![] };
        let result = send(txn).await.map_err(Into::into)?;
        if result.succeeded { Ok(result) } else { Err(LockError::Lost) }
    }

    /// Replaces the value of the key.
    pub async fn proclaim(&self, handle: &Handle, value: Bytes) -> Result<Revision, LockError> {
        let put = match self.lease {
            // A key without a lease would block the election forever once its owner has died.
            LeaseId(0) => put_keeping_lease(self.key.clone(), value),
            lease => Op::put_leased(self.key.clone(), value, lease),
        };
        Ok(self.guarded(handle, put).await?.revision)
    }

    /// Deletes the key if it still has its original create revision.
    pub async fn delete(&self, handle: &Handle) -> Result<Revision, Error> {
        let txn = Txn {
            compare: vec![self.exists()],
            success: vec![Op::delete(self.key.clone())],
            failure: vec![],
        };
        Ok(handle.txn(txn).await?.revision)
    }
}

fn put_keeping_lease(key: Bytes, value: Bytes) -> Op {
    Op::Put { key, value, lease: LeaseId(0), prev_kv: false, ignore_value: false, ignore_lease: true }
}

fn created_at(key: &Bytes, created: Revision) -> Compare {
    let target = Target::CreateRevision(created);
    Compare { keys: KeyRange::Key(key.clone()), target, order: Order::Equal }
}

/// Waits for the deletion of a key after a revision. Also returns if changes were missed, so the caller must read
/// again.
async fn deletion(handle: &Handle, keys: KeyRange, after: Revision) -> Result<(), Error> {
    let mut changes = changes_after(handle, keys, after).await?;
    while changes.try_next().await?.is_some_and(|change| change.kind != ChangeKind::Delete) {}
    Ok(())
}

/// Watches keys after a revision. The stream ends without an error if changes were missed, as when the member
/// installs a snapshot, so the caller must read again.
async fn changes_after(handle: &Handle, keys: KeyRange, after: Revision) -> Result<ChangeStream, Error> {
    #[cfg(test)]
    if handle.shared.faults.breaks_watch() {
        return Ok(Box::pin(stream::empty()));
    }
    let watch = Watch::new(keys, Revision(after.0 + 1));
    let changes = match handle.watch(watch).await {
        Err(Error::Compacted { .. }) => return Ok(Box::pin(stream::empty())),
        other => flatten(other?),
    };
    Ok(Box::pin(
        changes.take_while(|change| ready(!matches!(change, Err(Error::Compacted { .. } | Error::Slow)))),
    ))
}

/// Deletes a queue key on drop, after the wait has failed or been canceled.
pub struct DeleteOnDrop {
    handle: Handle,
    key: Option<QueueKey>,
    /// The revision of this caller's last write. The key is not deleted if it has been modified since.
    pub written: Revision,
}

impl Drop for DeleteOnDrop {
    fn drop(&mut self) {
        let Some(QueueKey { key, .. }) = self.key.take() else { return };
        let (handle, target) = (self.handle.clone(), Target::ModRevision(self.written));
        let untouched = Compare { keys: KeyRange::Key(key.clone()), target, order: Order::Equal };
        // If this fails, the key is deleted when its lease ends.
        tasks::detach("queue key deletion", async move {
            let delete = Txn { compare: vec![untouched], success: vec![Op::delete(key)], failure: vec![] };
            if let Err(error) = retry_briefly(&handle, || handle.txn(delete.clone())).await {
                tracing::debug!(%error, "failed to delete a queue key; it will expire with its lease");
            }
        });
    }
}
