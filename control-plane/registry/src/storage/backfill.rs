//! Reads the recent past of a resource back from the store.
//!
//! A cache remembers only what happened since it was filled. After a restart of the server, or at a server where nobody has asked for
//! the resource yet, every watch that resumes would be expired and all clients would list at once. Instead the first of them has the
//! history extended, once for all.

use std::sync::Arc;

use futures::StreamExt as _;
use store_client::{
    Change as StoreChange, ChangeKind, Error, KeyRange, Revision, Watch, WatchMessage, WatchStream,
};
use tokio::time::Instant;

use super::{Cache, Change, Storage, codec, encryption::is_sealed, history::History, selection::Selection};
use crate::limits;

/// What earlier attempts to extend a history have shown.
#[derive(Default)]
pub(super) struct Limit {
    /// It cannot be extended back to this revision.
    out_of_reach: i64,
    /// After a failure nobody tries before this, or all who waited in line would wait for a failure of their own.
    retry_at: Option<Instant>,
}

impl Storage {
    /// Tries to make the history of a cache reach back to `revision` for a watch. If it fails, watches from there are expired.
    pub(crate) async fn backfill(&self, cache: &Cache, revision: i64, selection: &Selection) {
        let span = self.reached() - revision;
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
            // Further back than was asked for, because other watches will come from a little earlier.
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
        let watch = Watch { keys, start: Revision(after + 1), prev_kv: true, progress: true };
        collect(cache, self.kv.watch(watch).await?, after, until).await
    }
}

/// The history after a revision and up to `until`, from a watch that begins there.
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
                        // A history has no gaps (invariant S3), so it begins after what cannot be told.
                        None => history.begin(change.kv.mod_revision.0),
                    }
                    tokio::task::consume_budget().await;
                }
            }
        }
    }
    Ok(history)
}

/// `None` if a value is still encrypted, or the state before is compacted.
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
            // The second is an update whose previous state is compacted.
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
