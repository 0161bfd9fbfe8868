//! Shorthands for the most common [`Kv`] requests.

use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream::{self, BoxStream};
use store_client::{
    Change, Error, KeyRange, KeyValue, Kv, Op, OpResult, Range, RangeResult, Revision, Txn, Watch,
    WatchMessage,
};

use super::Handle;

/// Changes in revision order. The stream ends only after an error. Dropping it cancels the watch.
pub type ChangeStream = BoxStream<'static, Result<Change, Error>>;

impl Handle {
    /// Reads a key. The read is linearizable.
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<KeyValue>, Error> {
        Ok(self.range(Range::new(KeyRange::Key(to_bytes(key)))).await?.kvs.pop())
    }

    /// Reads all keys with a prefix, in key order. The read is linearizable.
    pub async fn get_prefix(&self, prefix: impl AsRef<[u8]>) -> Result<RangeResult, Error> {
        self.range(Range::new(KeyRange::prefix(to_bytes(prefix)))).await
    }

    /// Writes a key and returns the new revision. A write that is canceled or times out may still take
    /// effect.
    pub async fn put(&self, key: impl AsRef<[u8]>, value: impl Into<Bytes>) -> Result<Revision, Error> {
        let txn = Txn { success: vec![Op::put(to_bytes(key), value)], ..Txn::default() };
        Ok(self.txn(txn).await?.revision)
    }

    /// Deletes a key and returns whether it existed. As with [`put`](Self::put), the outcome may be unknown.
    pub async fn delete(&self, key: impl AsRef<[u8]>) -> Result<bool, Error> {
        let txn = Txn { success: vec![Op::delete(to_bytes(key))], ..Txn::default() };
        Ok(has_deleted(&self.txn(txn).await?.results))
    }

    /// Watches all keys with a prefix for changes after a revision, such as that of
    /// [`get_prefix`](Self::get_prefix). With `None`, the watch starts at the next change that this member
    /// applies. [`Kv::watch`] has more options. After [`Error::Compacted`], list the keys again.
    pub async fn watch_prefix(
        &self,
        prefix: impl AsRef<[u8]>,
        after: Option<Revision>,
    ) -> Result<ChangeStream, Error> {
        let start = Revision(after.map_or(0, |after| after.0.saturating_add(1)));
        let watch = Watch::new(KeyRange::prefix(to_bytes(prefix)), start);
        Ok(flatten(self.watch(watch).await?))
    }
}

pub(super) fn flatten(messages: store_client::WatchStream) -> ChangeStream {
    Box::pin(messages.flat_map(|message| {
        let changes: Vec<Result<Change, Error>> = match message {
            Ok(WatchMessage::Changes { changes, .. }) => changes.into_iter().map(Ok).collect(),
            Ok(WatchMessage::Created { .. } | WatchMessage::Progress { .. }) => Vec::new(),
            Err(error) => vec![Err(error)],
        };
        stream::iter(changes)
    }))
}

pub(super) fn to_bytes(key: impl AsRef<[u8]>) -> Bytes {
    Bytes::copy_from_slice(key.as_ref())
}

pub(super) fn has_deleted(results: &[OpResult]) -> bool {
    matches!(results, [OpResult::Delete { deleted: 1.., .. }])
}
