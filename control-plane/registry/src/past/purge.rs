//! Purges old values of a Secret.
//!
//! A mark hides them at once. When the store's window has passed the mark, every member erases them.

use std::collections::HashMap;

use api::{Reason, Status};
use store_client::{Compare, KeyRange, KeyValue, Op, Revision, Txn, past::Changes};

use super::{
    layout::{self, OBJECTS, PURGED},
    read::{self, Found},
    timeline,
};
use crate::{limits, verbs::Core};

const SECRETS: &str = "core/secrets/";
pub(super) const WHY: &str = "its value was purged";

/// See [`crate::Registry::purge_secret`].
pub(super) async fn secret(core: &Core, namespace: &str, name: &str) -> Result<usize, Status> {
    if !api::names::is_dns_subdomain(namespace) || !api::names::is_dns_subdomain(name) {
        return Err(Status::bad_request("a purge needs the namespace and the name of a Secret"));
    }
    let is_counted = timeline::source(core)?.is_some();
    let key = format!("{OBJECTS}{SECRETS}{namespace}/{name}");
    let mark = format!("{PURGED}{key}");
    // Read first and compared below, so that a slow purge cannot lower the mark of a later one.
    let (marked, _) = read::one(core, &mark).await?;
    let (present, newest) = read::one(core, &key).await?;
    let kept = present.as_ref().map_or(newest + 1, |kv| kv.mod_revision.0);
    let kept_before = marked.as_ref().map_or(0, kept_from);
    let mut purged = 0;
    if is_counted {
        purged = Box::pin(replaced(core, key, kept_before, kept.min(newest))).await?;
        // Another member may keep more than this one has counted. But a name that means nothing gets no mark, which would stay for ever.
        if purged == 0 && (present.is_none() || kept == kept_before) {
            return Ok(0);
        }
    }
    let unchanged = Compare::mod_revision(mark.clone(), marked.map_or(Revision(0), |kv| kv.mod_revision));
    let txn =
        Txn { compare: vec![unchanged], success: vec![Op::put(mark, kept.to_string())], failure: Vec::new() };
    if !core.storage.request(core.storage.encrypted.raw().txn(txn)).await?.succeeded {
        return Err(Status::failure(Reason::Conflict, "the Secret was purged at the same time; try again"));
    }
    Ok(purged)
}

/// How many values of a key were replaced or deleted after one revision and up to another.
async fn replaced(core: &Core, key: String, after: i64, until: i64) -> Result<usize, Status> {
    let (log, keys) = (timeline::log(core)?, KeyRange::Key(key.into()));
    let (mut next, mut count) = (Some(Revision(until)), 0);
    while let Some(until) = next.filter(|until| until.0 > after) {
        let asked =
            Changes { keys: keys.clone(), after: Revision(after), until, limit: limits::PAST_LOG_CHUNK };
        let page = core.storage.request(log.changes(asked)).await?;
        count += page.records.iter().filter(|record| record.existed).count();
        next = page.next;
    }
    Ok(count)
}

/// The oldest revision that a mark lets through. One that cannot be read lets none through that is older than itself.
fn kept_from(mark: &KeyValue) -> i64 {
    serde_json::from_slice(&mark.value).unwrap_or(mark.mod_revision.0)
}

/// Takes the values away that are older than the mark of their Secret. `found` is of one resource, and sorted by name.
pub(super) async fn hide(core: &Core, found: &mut [Found]) -> Result<(), Status> {
    let (Some(first), Some(last)) = (found.first(), found.last()) else { return Ok(()) };
    if !first.name.starts_with(SECRETS) {
        return Ok(());
    }
    let (start, end) = (first.name.clone(), layout::after(&last.name));
    let prefix = format!("{PURGED}{OBJECTS}");
    let mut rest = Some(layout::interval(format!("{prefix}{start}"), format!("{prefix}{end}")));
    while let Some(keys) = rest {
        let (marks, next) = read::page(core, keys, 0, limits::RANGE_CHUNK).await?;
        let kept: HashMap<&[u8], i64> =
            marks.iter().map(|mark| (&mark.key[prefix.len()..], kept_from(mark))).collect();
        for one in &mut *found {
            if kept.get(one.name.as_bytes()).is_some_and(|kept| one.revision < *kept) {
                one.value = Err(WHY.to_owned());
            }
        }
        rest = next;
    }
    Ok(())
}
