//! The queue of keys that locks and elections are made of, as in etcd's package `concurrency`.
//!
//! A caller puts the key `NAME/LEASE`, with the id of its lease in hexadecimal. The oldest key holds the lock, or
//! leads. Each caller waits only for the deletion of the key right before its own, so that one deletion wakes one
//! caller. If a caller dies, its lease deletes the key.
//!
//! etcd's Go client does the same with the same keys, so it can wait in the same queue.

use std::sync::Arc;

use bytes::Bytes;
use futures::StreamExt;
use store_client::{
    ChangeKind, Compare, Error, KeyRange, KeyValue, Kv, LeaseId, Op, OpResult, Order, Outage, Range,
    Revision, Target, Txn, Watch, WatchMessage,
};
use tokio::sync::oneshot;
use tonic::Status;

use super::error;
use crate::limits::SESSION_TTL_S;
use crate::member::Handle;
use crate::metrics::request_context::in_context;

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
pub fn prefix(name: &[u8]) -> Bytes {
    [name, b"/"].concat().into()
}

/// The oldest key of a queue.
pub async fn first(handle: &Handle, name: &[u8]) -> Result<(Revision, Option<KeyValue>), Error> {
    let result = handle.range(Range::new(KeyRange::prefix(prefix(name)))).await?;
    let first = result.kvs.into_iter().min_by_key(|kv| kv.create_revision);
    Ok((result.revision, first))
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
            let put = Self::try_put(&handle, &name, lease, value).await;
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
    async fn try_put(
        handle: &Handle,
        name: &[u8],
        lease: LeaseId,
        value: Bytes,
    ) -> Result<(Self, bool, Revision), Error> {
        let lease = match lease {
            LeaseId(0) => handle.lease_grant(LeaseId(0), SESSION_TTL_S).await?.id,
            given => given,
        };
        let key = Bytes::from([name, format!("/{:x}", lease.0).as_bytes()].concat());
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
    pub fn exists(&self) -> Compare {
        created_at(&self.key, self.created)
    }

    /// Waits until there is no older key in the queue. On an error, or if the caller goes away, the key is deleted.
    pub async fn wait(
        &self,
        handle: &Handle,
        name: &[u8],
        mut guard: DeleteOnDrop,
    ) -> Result<Revision, Status> {
        let revision = self.wait_first(handle, name, &mut guard).await?;
        guard.key = None;
        Ok(revision)
    }

    async fn wait_first(
        &self,
        handle: &Handle,
        name: &[u8],
        guard: &mut DeleteOnDrop,
    ) -> Result<Revision, Status> {
        loop {
            let read = Range { keys_only: true, ..Range::new(KeyRange::prefix(prefix(name))) };
            // In a context of its own: the memory for this answer is free again before the wait, which may be long.
            let queue = in_context(Arc::default(), handle.range(read)).await.map_err(error::status)?;
            if !queue.kvs.iter().any(|kv| kv.key == self.key && kv.create_revision == self.created) {
                return Err(error::session_expired());
            }
            let earlier = queue.kvs.into_iter().filter(|kv| kv.create_revision < self.created);
            let Some(before) = earlier.max_by_key(|kv| kv.create_revision) else { return Ok(queue.revision) };
            // A key that was there already may have held the lock, and must not be deleted then. Now it is known that
            // it did not.
            guard.key.get_or_insert_with(|| self.clone());
            gone(handle, before.key, Revision(queue.revision.0 + 1)).await.map_err(error::status)?;
        }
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

/// Returns once the key is deleted, at or after a revision. A watch that breaks ends the wait too: the caller looks
/// again.
async fn gone(handle: &Handle, key: Bytes, start: Revision) -> Result<(), Error> {
    let watch = Watch { keys: KeyRange::Key(key), start, prev_kv: false, progress: false };
    let mut changes = handle.watch(watch).await?;
    while let Some(message) = changes.next().await {
        let deleted = match message {
            Ok(WatchMessage::Changes { changes, .. }) => {
                changes.iter().any(|change| change.kind == ChangeKind::Delete)
            }
            Ok(WatchMessage::Created { .. } | WatchMessage::Progress { .. }) => false,
            Err(Error::Compacted { .. } | Error::Slow) => true,
            Err(error) => return Err(error),
        };
        if deleted {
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
