//! The queue of keys that locks and elections are made of, as in etcd's package `concurrency`.
//!
//! A caller puts the key `NAME/LEASE`, with the id of its lease in hexadecimal. The oldest key holds the lock, or
//! leads. Each caller waits only for the deletion of the key right before its own, so that one deletion wakes one
//! caller. If a caller dies, its lease deletes the key.
//!
//! etcd's Go client does the same with the same keys, so it can wait in the same queue. So does a
//! [`Session`](super::Session), which appends a sequence number to the key.

use std::sync::Arc;

use bytes::Bytes;
use futures::StreamExt;
use futures::stream::{self, BoxStream};
use store_client::{
    ChangeKind, Compare, Error, KeyRange, KeyValue, Kv, LeaseId, Op, OpResult, Order, Outage, Range,
    Revision, Target, Txn, TxnResult, Watch, WatchMessage,
};
use tokio::sync::oneshot;

use super::Handle;
use crate::limits::SESSION_TTL_S;
use crate::metrics::request_context::in_context;

/// Why a lock or an election could not be acquired or used.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum LockError {
    /// The session has ended, or the lock's key was deleted. A guarded write had no effect.
    #[error("the lock or its session was lost")]
    Lost,
    /// The store refused or failed the request.
    #[error(transparent)]
    Store(#[from] Error),
}

/// The key of a caller in a queue.
#[derive(Clone, Debug)]
pub struct QueueKey {
    /// The key.
    pub key: Bytes,
    /// The revision that created it. It serves as a fencing token.
    pub created: Revision,
    /// The lease that the key is attached to.
    pub lease: LeaseId,
}

/// The prefix of all keys of a queue.
fn prefix(name: &[u8]) -> Bytes {
    [name, b"/"].concat().into()
}

/// The oldest key of a queue.
pub async fn first(handle: &Handle, name: &[u8]) -> Result<(Revision, Option<KeyValue>), Error> {
    let result = handle.range(Range::new(KeyRange::prefix(prefix(name)))).await?;
    let first = result.kvs.into_iter().min_by_key(|kv| kv.create_revision);
    Ok((result.revision, first))
}

/// Streams the oldest key of a queue whenever it or its value changes, with the revision at which it was read.
pub fn observe(handle: Handle, name: Bytes) -> BoxStream<'static, Result<(Revision, KeyValue), Error>> {
    Box::pin(stream::try_unfold(None, move |last: Option<KeyValue>| {
        let (handle, name) = (handle.clone(), name.clone());
        async move {
            loop {
                let (revision, current) = first(&handle, &name).await?;
                if let Some(kv) = current.filter(|kv| Some(kv) != last.as_ref()) {
                    return Ok::<_, Error>(Some(((revision, kv.clone()), Some(kv))));
                }
                changed(&handle, KeyRange::prefix(prefix(&name)), revision, None).await?;
            }
        }
    }))
}

impl QueueKey {
    /// Puts the key of a caller, or finds the one that it put with the same lease before. Without a lease, a new one is
    /// granted, which nobody renews. Dropping the guard deletes a new key again, unless the [wait](Self::wait) is over:
    /// then the caller is gone.
    pub async fn put(
        handle: &Handle,
        name: &[u8],
        lease: LeaseId,
        value: Bytes,
    ) -> Result<(Self, DeleteOnDrop), Error> {
        let (tell, told) = oneshot::channel();
        let (handle, name) = (handle.clone(), Bytes::copy_from_slice(name));
        // In a task, because the caller may go away while the key is put. Then nobody would know that it has to be
        // deleted.
        tokio::spawn(async move {
            let put = Self::try_put(&handle, &name, lease, "", value).await;
            let put = put.map(|(key, is_new, written)| {
                let guard = DeleteOnDrop { handle, key: is_new.then(|| key.clone()), written };
                (key, guard)
            });
            // If nobody receives it, the guard is dropped here.
            drop(tell.send(put));
        });
        let stopped = |_| Error::Outage(Outage::Stopped);
        told.await.map_err(stopped)?
    }

    /// Puts the key; returns whether it is new, and the revision at which it was written. A key that was there is
    /// written again, with the new value: the same caller may have put it through a member that hangs since, and that
    /// member must not delete it any more.
    pub(super) async fn try_put(
        handle: &Handle,
        name: &[u8],
        lease: LeaseId,
        suffix: &str,
        value: Bytes,
    ) -> Result<(Self, bool, Revision), Error> {
        let lease = match lease {
            LeaseId(0) => handle.lease_grant(LeaseId(0), SESSION_TTL_S).await?.id,
            given => given,
        };
        let key = Bytes::from([name, format!("/{:x}{suffix}", lease.0).as_bytes()].concat());
        let put = Op::put_leased(key.clone(), value.clone(), lease);
        let absent = created_at(&key, Revision(0));
        let again = Op::Put {
            key: key.clone(),
            value,
            lease: LeaseId(0),
            prev_kv: false,
            ignore_value: false,
            ignore_lease: true,
        };
        let txn =
            Txn { compare: vec![absent], success: vec![put], failure: vec![Op::get(key.clone()), again] };
        let result = handle.txn(txn).await?;
        let created = match result.results.first() {
            Some(OpResult::Range(read)) => read.kvs.first().map(|kv| kv.create_revision),
            Some(OpResult::Put { .. } | OpResult::Delete { .. } | OpResult::Txn(_)) | None => {
                Some(result.revision)
            }
        };
        let created = created.ok_or_else(|| Error::Internal("the key of a queue was not read".to_owned()))?;
        Ok((Self { key, created, lease }, result.succeeded, result.revision))
    }

    /// A condition for transactions: the key is still the one that was created.
    fn exists(&self) -> Compare {
        created_at(&self.key, self.created)
    }

    /// Waits until there is no older key in the queue. On an error, or if the caller goes away, the key is deleted.
    pub async fn wait(
        &self,
        handle: &Handle,
        name: &[u8],
        mut guard: DeleteOnDrop,
    ) -> Result<Revision, LockError> {
        // An existing key may hold the lock, so it is only deleted once it is known to be waiting.
        let revision = self.wait_first(handle, name, Some(&mut guard)).await?;
        guard.key = None;
        Ok(revision)
    }

    /// Waits until this key is the oldest. Arms `guard` if it has to wait.
    pub(super) async fn wait_first(
        &self,
        handle: &Handle,
        name: &[u8],
        mut guard: Option<&mut DeleteOnDrop>,
    ) -> Result<Revision, LockError> {
        loop {
            let read = Range { keys_only: true, ..Range::new(KeyRange::prefix(prefix(name))) };
            // In a context of its own: the memory for this answer is free again before the wait, which may be long.
            let queue = in_context(Arc::default(), handle.range(read)).await?;
            if !queue.kvs.iter().any(|kv| kv.key == self.key && kv.create_revision == self.created) {
                return Err(LockError::Lost);
            }
            let earlier = queue.kvs.into_iter().filter(|kv| kv.create_revision < self.created);
            let Some(before) = earlier.max_by_key(|kv| kv.create_revision) else { return Ok(queue.revision) };
            if let Some(guard) = &mut guard {
                guard.key.get_or_insert_with(|| self.clone());
            }
            changed(handle, KeyRange::Key(before.key), queue.revision, Some(ChangeKind::Delete)).await?;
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
            changed(handle, keys, found.revision, Some(ChangeKind::Delete)).await?;
        }
    }

    /// Runs an operation, atomically with a check that the key still exists.
    pub(super) async fn guarded(&self, handle: &Handle, op: Op) -> Result<TxnResult, LockError> {
        let txn = Txn { compare: vec![self.exists()], success: vec![op], failure: vec![] };
        let result = handle.txn(txn).await?;
        if result.succeeded { Ok(result) } else { Err(LockError::Lost) }
    }

    /// Replaces the value of the key.
    pub async fn proclaim(&self, handle: &Handle, value: Bytes) -> Result<Revision, LockError> {
        Ok(self.guarded(handle, Op::put_leased(self.key.clone(), value, self.lease)).await?.revision)
    }

    /// Deletes the key, if it is still the one that was created.
    pub async fn delete(&self, handle: &Handle) -> Result<Revision, Error> {
        let txn = Txn {
            compare: vec![self.exists()],
            success: vec![Op::delete(self.key.clone())],
            failure: vec![],
        };
        Ok(handle.txn(txn).await?.revision)
    }
}

fn created_at(key: &Bytes, created: Revision) -> Compare {
    let target = Target::CreateRevision(created);
    Compare { keys: KeyRange::Key(key.clone()), target, order: Order::Equal }
}

/// Waits for a change after a revision, optionally of one kind only. Also returns if changes were missed, so the caller
/// must read again.
async fn changed(
    handle: &Handle,
    keys: KeyRange,
    after: Revision,
    kind: Option<ChangeKind>,
) -> Result<(), Error> {
    let watch = Watch { keys, start: Revision(after.0 + 1), prev_kv: false, progress: false };
    let mut changes = match handle.watch(watch).await {
        Err(Error::Compacted { .. }) => return Ok(()),
        other => other?,
    };
    while let Some(message) = changes.next().await {
        let is_done = match message {
            Ok(WatchMessage::Changes { changes, .. }) => {
                changes.iter().any(|change| kind.is_none_or(|kind| change.kind == kind))
            }
            Ok(WatchMessage::Created { .. } | WatchMessage::Progress { .. }) => false,
            Err(Error::Compacted { .. } | Error::Slow) => true,
            Err(error) => return Err(error),
        };
        if is_done {
            break;
        }
    }
    Ok(())
}

/// Deletes a key when it is dropped, because the wait has failed or the caller has gone away.
pub struct DeleteOnDrop {
    handle: Handle,
    key: Option<QueueKey>,
    /// The revision at which we wrote the key last. If somebody has written it since, it stays.
    written: Revision,
}

impl Drop for DeleteOnDrop {
    fn drop(&mut self) {
        let Some(QueueKey { key, .. }) = self.key.take() else { return };
        let (handle, target) = (self.handle.clone(), Target::ModRevision(self.written));
        let untouched = Compare { keys: KeyRange::Key(key.clone()), target, order: Order::Equal };
        // If this fails, the lease deletes the key later.
        tokio::spawn(async move {
            let delete = Txn { compare: vec![untouched], success: vec![Op::delete(key)], failure: vec![] };
            if let Err(error) = handle.txn(delete).await {
                tracing::debug!(%error, "a key in a queue is left to its lease");
            }
        });
    }
}
