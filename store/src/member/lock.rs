//! Guards for acquired locks and election leadership, and methods for observing the current holder.

use bytes::Bytes;
use futures::TryStreamExt as _;
use futures::stream::BoxStream;
use store_client::{Error, KeyValue, Op, OpResult, Revision, Txn, TxnResult};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::failover::retry_briefly;
use super::keys::{has_deleted, to_bytes};
use super::wait_queue::{self, QueueKey};
use super::{Handle, LockError, Session};

/// A lock from [`Session::lock`], or leadership from [`Session::campaign`]. Released in the background on
/// drop.
///
/// A lock can be lost at any time, for example while the process is paused. Write through [`put`](Self::put),
/// [`delete`](Self::delete) and [`txn`](Self::txn), and pass the [fencing token](Self::fencing_token) to
/// other systems.
///
/// A write that fails with [`LockError::Store`] may have an [unknown outcome](crate::client::Error).
#[derive(Debug)]
#[must_use = "dropping a lock releases it"]
pub struct Lock {
    pub(super) key: QueueKey,
    pub(super) ended: CancellationToken,
    pub(super) _release: DropGuard,
    pub(super) session: Session,
}

impl Lock {
    /// Returns the fencing token, which is greater than the token of every previous holder.
    pub fn fencing_token(&self) -> Revision {
        self.key.created
    }

    /// Waits until the session is [lost](Session::lost) or the lock's key is deleted. Cancel-safe.
    pub async fn lost(&self) {
        self.ended.cancelled().await;
    }

    /// Like [`Handle::put`], but fails with [`LockError::Lost`] unless the lock is held when the write is
    /// applied.
    pub async fn put(&self, key: impl AsRef<[u8]>, value: impl Into<Bytes>) -> Result<Revision, LockError> {
        Ok(self.key.guarded(&self.session.member, Op::put(to_bytes(key), value)).await?.revision)
    }

    /// Like [`Handle::delete`], but fails unless the lock is still held, as [`put`](Self::put) does.
    pub async fn delete(&self, key: impl AsRef<[u8]>) -> Result<bool, LockError> {
        let result = self.key.guarded(&self.session.member, Op::delete(to_bytes(key))).await?;
        Ok(has_deleted(&result.results))
    }

    /// Runs a transaction only if the lock is still held, like [`put`](Self::put). If the lock is lost,
    /// neither branch runs.
    pub async fn txn(&self, txn: Txn) -> Result<TxnResult, LockError> {
        let mut outer = self.key.guarded(&self.session.member, Op::Txn(txn)).await?;
        let Some(OpResult::Txn(inner)) = outer.results.pop() else {
            return Err(Error::Internal("a nested transaction has no result".to_owned()).into());
        };
        Ok(TxnResult { revision: outer.revision, ..inner })
    }

    /// Changes the value that observers of the election see. The request is repeated after a change of the
    /// Raft leader.
    pub async fn proclaim(&self, value: impl Into<Bytes>) -> Result<Revision, LockError> {
        let put = Op::put_leased(self.key.key.clone(), value.into(), self.key.lease);
        Ok(self.key.guarded_with(put, |txn| self.session.write(txn)).await?.revision)
    }

    /// Releases the lock and waits for confirmation. On error or cancellation, the lock is released in the
    /// background.
    pub async fn release(self) -> Result<(), Error> {
        let member = &self.session.member;
        retry_briefly(member, || self.key.delete(member)).await?;
        Ok(())
    }
}

impl Handle {
    /// Returns the current leader of an election. `value` is the leader's published value, and
    /// `create_revision` is its fencing token.
    pub async fn election_leader(&self, name: impl AsRef<[u8]>) -> Result<Option<KeyValue>, Error> {
        let name = to_bytes(name);
        Ok(retry_briefly(self, || wait_queue::first(self, &name)).await?.1)
    }

    /// Streams the [leader](Self::election_leader) of an election, and every later leader or value.
    /// Short-lived leaders and compacted values may be skipped, and a vacancy is not reported. The stream
    /// continues across changes of the Raft leader, and ends after an error.
    pub fn observe_election(&self, name: impl AsRef<[u8]>) -> BoxStream<'static, Result<KeyValue, Error>> {
        Box::pin(wait_queue::observe(self.clone(), to_bytes(name), false).map_ok(|(_, leader)| leader))
    }
}
