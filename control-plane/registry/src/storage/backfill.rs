//! Backfills a resource's watch history from the store.
//!
//! A watch cache records only the changes since it was loaded. After a restart, or for a resource not yet
//! cached on this server, every resumed watch would expire and all clients would relist at once. Instead, the
//! first resumed watch loads the older changes from the store, and later watches reuse them.

use std::sync::Arc;

use futures::StreamExt as _;
use store_client::{
    Change as StoreChange, ChangeKind, Error, KeyRange, Revision, Watch, WatchMessage, WatchStream,
};
use tokio::time::Instant;

use super::{Cache, Change, Storage, codec, encryption::is_sealed, history::History, selection::Selection};
use crate::limits;

/// The results of earlier attempts to load older changes into the watch history, kept to avoid repeating
/// attempts that would fail.
#[derive(Default)]
pub(super) struct Limit {
    /// The history cannot be extended back to this revision.
    out_of_reach: i64,
    /// The earliest time at which a failed backfill may be retried. Until then, queued callers return
    /// immediately instead of each waiting for its own attempt to fail.
    retry_at: Option<Instant>,
}

impl Storage {
    /// Tries to extend a cache's history back to `revision`. On failure, watches from that revision expire.
    pub(crate) async fn backfill(&self, cache: &Cache, revision: i64, selection: &Selection) {
        let span = self.applied_revision() - revision;
        let floor = || cache.extensible_floor(revision, selection);
        if span > limits::BACKFILL_REVISIONS_MAX || floor().is_none() {
            return;
        }
        let mut limit = cache.backfill_limit.lock().await;
        if limit.retry_at.is_some_and(|at| Instant::now() < at) {
            return;
        }
        let Some(until) = floor().filter(|_| revision > limit.out_of_reach) else { return };
        let read = async {
            // Read further back than requested, because other watches will resume from slightly older
            // revisions.
            match self.history(cache, (revision - span.max(0) / 2).max(1), until).await {
                Err(Error::Compacted { .. }) => self.history(cache, revision, until).await,
                read => read,
            }
        };
        match tokio::time::timeout(limits::BACKFILL_TIME_MAX, read).await {
            Ok(Ok(older)) => {
                cache.extend_history(until, older);
                if let Some(floor) = floor() {
                    limit.out_of_reach = floor - 1;
                }
            }
            Ok(Err(Error::Compacted { .. })) => limit.out_of_reach = revision,
            Ok(Err(_)) | Err(_) => limit.retry_at = Some(Instant::now() + limits::BACKFILL_RETRY),
        }
    }

    async fn history(&self, cache: &Cache, after: i64, until: i64) -> Result<History, Error> {
        let keys = KeyRange::prefix(cache.location.prefix.clone());
        let watch = Watch::new(keys, Revision(after + 1)).configure(|it| {
            it.prev_kv = true;
            it.progress = true;
        });
        collect(cache, self.kv.watch(watch).await?, after, until).await
    }
}

/// Collects the changes in `(after, until]` from a store watch.
async fn collect(cache: &Cache, mut messages: WatchStream, after: i64, until: i64) -> Result<History, Error> {
    let (mut history, mut seen) = (History::default(), after);
    history.begin(after);
    while seen < until {
        match messages.next().await.ok_or_else(|| Error::Unavailable("the watch ended".into()))?? {
            WatchMessage::Created { .. } => {}
            WatchMessage::Progress { revision } => seen = revision.0,
            WatchMessage::Changes { revision, .. } if revision.0 > until => break,
            WatchMessage::Changes { revision, changes } => {
                seen = revision.0;
                for change in changes {
                    match decode(cache, &change) {
                        Some(change) => history.push(Arc::new(change)),
                        // The history must have no gaps (invariant S3), so restart it after an undecodable
                        // change.
                        None => history.begin(change.kv.mod_revision.0),
                    }
                    tokio::task::consume_budget().await;
                }
            }
        }
    }
    Ok(history)
}

/// Returns `None` if a value is still encrypted or the previous value was compacted.
fn decode(cache: &Cache, change: &StoreChange) -> Option<Change> {
    let read = |kv: &store_client::KeyValue| if is_sealed(&kv.value) { None } else { cache.object(kv) };
    let (revision, deleted) = (change.kv.mod_revision.0, change.kind == ChangeKind::Delete);
    let is_new = !deleted && change.kv.create_revision == change.kv.mod_revision;
    let before = if is_new { None } else { Some(read(change.prev_kv.as_ref()?)?) };
    let object = if deleted { codec::at_revision(before.as_ref()?, revision) } else { read(&change.kv)? };
    Some(Change { revision, object, before, deleted })
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use store_client::KeyValue;

    use super::*;
    use crate::Catalog;

    #[tokio::test]
    async fn s3_a_history_begins_after_what_cannot_be_read_and_stops_at_its_end() {
        let catalog = Catalog::builtin();
        let pods = catalog.get(&api::GroupVersionResource::new("", "v1", "pods")).unwrap();
        let cache = Cache::new(pods.location.clone().unwrap());
        let put = |at: i64| {
            let value = codec::encode(&json!({"metadata": {"name": format!("p{at}")}})).unwrap();
            // The second change is an update whose previous state has been compacted.
            let (revision, create_revision) = (Revision(at), Revision(if at == 12 { 1 } else { at }));
            let kv = KeyValue { value, create_revision, mod_revision: revision, ..KeyValue::default() };
            let changes = vec![StoreChange { kind: ChangeKind::Put, kv, prev_kv: None }];
            Ok(WatchMessage::Changes { revision, changes })
        };
        let messages = Box::pin(futures::stream::iter([11, 12, 13, 15].map(put)));
        let history = collect(&cache, messages, 10, 14).await.unwrap();
        let all = Selection::parse(pods, "", "", "").unwrap();
        assert_eq!(history.since(11, &all).err(), Some(12));
        let revisions: Vec<_> = history.since(12, &all).unwrap().map(|change| change.revision).collect();
        assert_eq!(revisions, [13]);
    }
}
