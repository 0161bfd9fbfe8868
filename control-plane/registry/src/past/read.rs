//! Reads stored values at a revision.

use api::{Reason, Status};
use bytes::Bytes;
use store_client::{KeyRange, KeyValue, Range, Revision};
use tokio::sync::SemaphorePermit;

use super::{
    layout::{self, OBJECTS},
    purge, timeline,
};
use crate::{limits, verbs::Core};

/// An object that existed at a revision.
pub(crate) struct PastObject {
    /// The key without `/registry/`.
    pub(crate) name: String,
    /// The revision at which the object was last modified.
    pub(crate) revision: i64,
    /// The stored value, or the reason why it is unavailable.
    pub(crate) value: Result<Bytes, String>,
}

impl PastObject {
    /// Returns `None` if the key is not an object key.
    pub(super) fn of(kv: KeyValue) -> Option<Self> {
        let name = layout::name_of(&kv.key)?.to_owned();
        // The built-in store returns a purged value as empty with version 0. Some external stores always
        // report version 0, so check both.
        let is_erased = kv.version == 0 && kv.value.is_empty();
        let value = if is_erased { Err(purge::WHY.to_owned()) } else { Ok(kv.value) };
        Some(Self { name, revision: kv.mod_revision.0, value })
    }
}

/// A chunked scan of one resource's objects at a revision, in key order.
pub(crate) struct Scan<'a> {
    core: &'a Core,
    revision: i64,
    /// The requested name or prefix.
    name: String,
    rest: Option<KeyRange>,
    _turn: SemaphorePermit<'a>,
}

impl<'a> Scan<'a> {
    /// Scans the objects whose store keys, without `/registry/`, start with `prefix`. The scan begins at
    /// `start`. `prefix` must end with a slash.
    pub(crate) async fn of_prefix(
        core: &'a Core,
        revision: i64,
        prefix: &str,
        start: &str,
    ) -> Result<Self, Status> {
        let (start, end) = (prefix.max(start), layout::end_of(prefix));
        let rest = (start < end.as_str())
            .then(|| layout::interval(format!("{OBJECTS}{start}"), format!("{OBJECTS}{end}")));
        Ok(Self { core, revision, name: prefix.to_owned(), rest, _turn: acquire_permit(core).await? })
    }

    /// Scans a single object.
    pub(crate) async fn of_object(core: &'a Core, revision: i64, name: &str) -> Result<Self, Status> {
        let rest = Some(KeyRange::Key(format!("{OBJECTS}{name}").into()));
        Ok(Self { core, revision, name: name.to_owned(), rest, _turn: acquire_permit(core).await? })
    }

    /// Returns the next chunk of decrypted objects, which may be empty, or `None` at the end.
    pub(crate) async fn next(&mut self) -> Result<Option<Vec<PastObject>>, Status> {
        let Some(keys) = self.rest.take() else { return Ok(None) };
        let (kvs, rest) = match page(self.core, keys, self.revision, limits::PAST_CHUNK).await {
            Err(status) if status.is(Reason::Expired) => {
                let (resource, namespace) =
                    layout::split(&self.name).map(|(resource, namespace, _)| (resource, namespace)).unzip();
                let oldest =
                    Box::pin(timeline::oldest(self.core, resource.as_ref(), namespace.unwrap_or_default()))
                        .await?;
                return Err(timeline::too_old(resource.as_ref(), oldest));
            }
            result => result?,
        };
        self.rest = rest;
        let mut found: Vec<PastObject> = kvs.into_iter().filter_map(PastObject::of).collect();
        Box::pin(open(self.core, &mut found)).await?;
        // Yield to other requests, because an in-process store may respond without suspending.
        tokio::task::yield_now().await;
        Ok(Some(found))
    }
}

/// Hides purged values and decrypts the rest. A missing encryption key affects only the values encrypted with
/// it (invariant C5). `found` must be sorted by name.
pub(super) async fn open(core: &Core, found: &mut [PastObject]) -> Result<(), Status> {
    purge::hide(core, found).await?;
    for one in found {
        if let Ok(value) = &one.value {
            let key = Bytes::from(format!("{OBJECTS}{}", one.name));
            let decrypted = core.storage.encrypted.decrypt(key, value.clone()).await;
            one.value = decrypted.map_err(|why| format!("it cannot be decrypted: {why}"));
        }
    }
    Ok(())
}

/// Acquires one of the permits that limit concurrent historical reads. Fails with 429 on timeout.
pub(super) async fn acquire_permit(core: &Core) -> Result<SemaphorePermit<'_>, Status> {
    let turn = tokio::time::timeout(limits::PAST_SCAN_WAIT_MAX, core.past.scans.acquire()).await;
    turn.ok()
        .and_then(Result::ok)
        .ok_or_else(|| Status::too_many_requests("too many concurrent historical reads", 1))
}

/// Returns a key's current raw value and the store's latest revision.
pub(super) async fn current_value(core: &Core, key: &str) -> Result<(Option<KeyValue>, i64), Status> {
    let range = Range::new(KeyRange::Key(key.to_owned().into()));
    let found = core.storage.query(core.storage.encrypted.raw().range(range)).await?;
    Ok((found.kvs.into_iter().next(), found.revision.0))
}

/// Reads up to `limit` raw values at `revision` (0 for the latest), and returns them with the remaining
/// range, if any. Fails with `Expired` if the revision is no longer retained.
pub(super) async fn page(
    core: &Core,
    keys: KeyRange,
    revision: i64,
    limit: usize,
) -> Result<(Vec<KeyValue>, Option<KeyRange>), Status> {
    let range = Range::new(keys.clone()).configure(|it| {
        it.revision = Revision(revision);
        it.limit = limit;
    });
    let store = core.storage.encrypted.raw();
    let reading = match store.past().filter(|_| revision > 0) {
        Some(past) => past.page_at(range),
        None => store.page(range),
    };
    let found = core.storage.query(reading).await?;
    let rest = match (keys, found.kvs.last().filter(|_| found.more)) {
        (KeyRange::Interval { end, .. }, Some(last)) => {
            Some(KeyRange::Interval { start: [last.key.as_ref(), b"\0"].concat().into(), end })
        }
        _ => None,
    };
    Ok((found.kvs, rest))
}
