//! Reads the recent past of a resource back from the store.
//!
//! A cache remembers only what happened since it was filled. After a restart of the server, or at a server where nobody has asked for
//! the resource yet, every watch that resumes would be expired and all clients would list at once. Instead the first of them has the
//! history extended, once for all.

use std::{collections::VecDeque, sync::Arc};

use futures::StreamExt as _;
use store_client::{Change as StoreChange, ChangeKind, Error, KeyRange, Revision, Watch, WatchMessage};
use tokio::time::Instant;

use super::{Cache, Change, Storage, codec, encryption::is_sealed};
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
    /// Tries to make the history of a cache reach back to `revision`. If it fails, watches from there are expired.
    pub(crate) async fn backfill(&self, cache: &Cache, revision: i64) {
        let span = self.reached() - revision;
        let floor = || cache.extensible_floor().filter(|floor| revision < *floor);
        if span > limits::BACKFILL_REVISIONS_MAX || floor().is_none() {
            return;
        }
        let mut limit = cache.backfill_limit.lock().await;
        if limit.retry_at.is_some_and(|at| Instant::now() < at) {
            return;
        }
        let Some(floor) = floor().filter(|_| revision > limit.out_of_reach) else { return };
        let read = async {
            // Twice as far back as was asked for, because other watches will come from a little earlier.
            match self.changes(cache, (revision - span.max(0)).max(1), floor).await {
                Err(Error::Compacted { .. }) => self.changes(cache, revision, floor).await,
                read => read,
            }
        };
        match tokio::time::timeout(limits::BACKFILL_TIME_MAX, read).await {
            Ok(Ok((after, changes))) if after < floor => cache.extend_history(floor, after, changes),
            Ok(Err(Error::Compacted { .. })) => limit.out_of_reach = revision,
            Ok(Ok(_)) => limit.out_of_reach = floor,
            Ok(Err(_)) | Err(_) => limit.retry_at = Some(Instant::now() + limits::BACKFILL_RETRY),
        }
    }

    /// The changes after a revision and up to `until`. If they are more than a history holds, that revision is later than `after`.
    async fn changes(
        &self,
        cache: &Cache,
        mut after: i64,
        until: i64,
    ) -> Result<(i64, Vec<Arc<Change>>), Error> {
        let keys = KeyRange::prefix(cache.location.prefix.clone());
        let mut messages =
            self.kv.watch(Watch { keys, start: Revision(after + 1), prev_kv: true, progress: true }).await?;
        let (mut kept, mut bytes, mut seen) = (VecDeque::new(), 0, after);
        while seen < until {
            match messages.next().await.ok_or_else(|| Error::Unavailable("the watch ended".into()))?? {
                WatchMessage::Created { .. } => {}
                WatchMessage::Progress { revision } => seen = revision.0,
                WatchMessage::Changes { revision, changes } => {
                    seen = revision.0;
                    if seen <= until {
                        bytes += changes.iter().map(size).sum::<usize>();
                        kept.extend(changes);
                    }
                }
            }
            while kept.len() > limits::HISTORY_CHANGES_MAX || bytes > limits::HISTORY_BYTES_MAX {
                let Some(oldest) = kept.pop_front() else { break };
                bytes -= size(&oldest);
                after = oldest.kv.mod_revision.0;
            }
        }
        let mut changes = Vec::with_capacity(kept.len());
        for change in kept {
            match decode(cache, &change) {
                Some(change) => changes.push(Arc::new(change)),
                // A history has no gaps (invariant S3), so it begins after what cannot be told.
                None => after = change.kv.mod_revision.0,
            }
            tokio::task::consume_budget().await;
        }
        changes.retain(|change| change.revision > after);
        Ok((after, changes))
    }
}

fn size(change: &StoreChange) -> usize {
    change.kv.value.len() + change.prev_kv.as_ref().map_or(0, |before| before.value.len())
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
