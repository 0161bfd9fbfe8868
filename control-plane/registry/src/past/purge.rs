//! Purges the old values of a secret-bearing object from the history, along with those of its copies in
//! cluster set Work objects.
//!
//! A purge writes a marker that hides the purged values immediately. Every store member erases the values
//! once the marker is older than the store's compaction window.

use std::collections::BTreeSet;

use api::{GroupResource, Reason, Status, protected};
use bytes::Bytes;
use serde_json::Value;
use store_client::{Compare, KeyRange, Op, Revision, Txn, past::Changes};
use tokio::time::Instant;

use super::{
    layout::{self, OBJECTS},
    read::{self, PastObject},
    timeline,
};
use crate::{
    admission::Lookup as _,
    catalog, limits,
    storage::{
        Cache,
        purge_marks::{PURGED, oldest_readable},
    },
    verbs::Core,
};

pub(super) const WHY: &str = "its value was purged";

/// The outcome of a purge.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Purged {
    /// The number of old values of the object that became unreadable.
    pub values: usize,
    /// The number of cluster set Work objects that currently hold a copy of the Secret with different data. A
    /// purge never removes a current value, so these may still expose old data.
    pub differing_copies: usize,
}

/// See [`crate::Registry::purge`].
pub(super) async fn run(
    core: &Core,
    resource: &GroupResource,
    namespace: &str,
    name: &str,
) -> Result<Purged, Status> {
    let is_named = api::names::is_dns_subdomain(namespace) && api::names::is_dns_subdomain(name);
    if !is_named || !protected::is_secret(&resource.group, &resource.resource) {
        return Err(Status::bad_request("only the history of a single Secret can be purged"));
    }
    let prefix = catalog::prefix(&resource.group, &resource.resource);
    let values = Box::pin(mark(core, format!("{prefix}{namespace}/{name}"))).await?;
    let mut differing_copies = 0;
    let catalog = core.catalog.load_full();
    // Also purge the copies of a Secret, which are held by secret-bearing resources outside the core group.
    for row in catalog.rows() {
        if resource.group.is_empty() && !row.group.is_empty() && protected::is_secret(&row.group, &row.plural)
        {
            let holders = core.cache(row)?;
            differing_copies += Box::pin(wait_for_copies(core, &holders, namespace, name)).await?;
            for key in Box::pin(holder_keys(core, &holders, namespace)).await? {
                Box::pin(mark(core, key)).await?;
            }
        }
    }
    Ok(Purged { values, differing_copies })
}

/// Whether the object named `holder` contains copies of objects from `namespace`. Work objects are named
/// `NAMESPACE.PLACEMENT`.
fn holds_copies(holder: &str, namespace: &str) -> bool {
    holder.split_once('.').is_some_and(|(source, _)| source == namespace)
}

/// Whether a JSON value contains a Secret with this name but different data.
fn has_differing_copy(tree: &Value, name: &str, data: &Value) -> bool {
    match tree {
        Value::Object(_) if tree["kind"] == "Secret" => {
            api::meta::name(tree) == name && tree["data"] != *data
        }
        Value::Object(fields) => fields.values().any(|field| has_differing_copy(field, name, data)),
        Value::Array(items) => items.iter().any(|item| has_differing_copy(item, name, data)),
        _ => false,
    }
}

/// Waits for a Secret's last change to propagate to its copies, and returns the number of copies that still
/// differ.
async fn wait_for_copies(core: &Core, holders: &Cache, namespace: &str, name: &str) -> Result<usize, Status> {
    let deadline = Instant::now() + limits::PURGE_COPIES_WAIT_MAX;
    loop {
        let snapshot = core.storage.current(holders).await?;
        let secret = core.find("", "secrets", namespace, name).await?;
        let secret = secret.map(|secret| secret.tree()).transpose()?.unwrap_or_default();
        let mut differing = 0;
        for holder in snapshot.iter().filter(|holder| holds_copies(&holder.name, namespace)) {
            differing += usize::from(has_differing_copy(&holder.tree()?, name, &secret["data"]));
        }
        if differing == 0 || Instant::now() >= deadline {
            return Ok(differing);
        }
        tokio::time::sleep(limits::PURGE_COPIES_POLL).await;
    }
}

/// Returns the store keys of the objects that hold copies of objects from `namespace`. Includes deleted
/// holders if the store has a change log.
async fn holder_keys(core: &Core, holders: &Cache, namespace: &str) -> Result<BTreeSet<String>, Status> {
    let (snapshot, prefix) = (core.storage.current(holders).await?, &holders.location.prefix);
    let is_holder = |key: &String| holds_copies(key.rsplit('/').next().unwrap_or_default(), namespace);
    let mut found: BTreeSet<String> = snapshot
        .iter()
        .map(|one| format!("{prefix}{}/{}", one.namespace, one.name))
        .filter(is_holder)
        .collect();
    let Some(log) = timeline::source(core)? else { return Ok(found) };
    let mut next = Some(Revision(snapshot.revision()));
    while let Some(until) = next.filter(|until| until.0 > 0) {
        let keys = KeyRange::prefix(prefix.clone());
        let query = Changes { keys, after: Revision(0), until, limit: limits::PAST_LOG_CHUNK };
        let page = core.storage.request(log.changes(query)).await?;
        found.extend(
            page.records
                .iter()
                .map(|record| String::from_utf8_lossy(&record.key).into_owned())
                .filter(is_holder),
        );
        next = page.next;
        tokio::task::yield_now().await;
    }
    Ok(found)
}

/// Hides all past values of a key and returns their count. The current value stays readable.
async fn mark(core: &Core, key: String) -> Result<usize, Status> {
    let is_counted = timeline::source(core)?.is_some();
    let mark = format!("{PURGED}{key}");
    // Read the purge marker first and make the write conditional on it, so that a slow purge cannot lower the
    // revision recorded by a later purge.
    let (marked, _) = read::current_value(core, &mark).await?;
    let (present, newest) = read::current_value(core, &key).await?;
    let kept = present.as_ref().map_or(newest + 1, |kv| kv.mod_revision.0);
    let kept_before = marked.as_ref().map_or(0, oldest_readable);
    let mut purged = 0;
    if is_counted {
        purged = Box::pin(count_replaced(core, key, kept_before, kept.min(newest))).await?;
        // Write the purge marker even if this store member has no old values, because another member may
        // retain more. Skip the write only if the marker is already up to date, or if the object does not
        // exist, because a marker is never removed once written.
        if purged == 0 && (present.is_none() || kept == kept_before) {
            return Ok(0);
        }
    }
    let unchanged = Compare::mod_revision(mark.clone(), marked.map_or(Revision(0), |kv| kv.mod_revision));
    let txn =
        Txn { compare: vec![unchanged], success: vec![Op::put(mark, kept.to_string())], failure: Vec::new() };
    if !core.storage.request(core.storage.encrypted.raw().txn(txn)).await?.succeeded {
        return Err(Status::failure(Reason::Conflict, "the Secret was purged concurrently; try again"));
    }
    Ok(purged)
}

/// Counts the values of a key that were replaced or deleted in the revision range `(after, until]`.
async fn count_replaced(core: &Core, key: String, after: i64, until: i64) -> Result<usize, Status> {
    let (log, keys) = (timeline::log(core)?, KeyRange::Key(key.into()));
    let (mut next, mut count) = (Some(Revision(until)), 0);
    while let Some(until) = next.filter(|until| until.0 > after) {
        let query =
            Changes { keys: keys.clone(), after: Revision(after), until, limit: limits::PAST_LOG_CHUNK };
        let page = core.storage.request(log.changes(query)).await?;
        count += page.records.iter().filter(|record| record.existed).count();
        next = page.next;
    }
    Ok(count)
}

/// Replaces purged values with an error. All entries of `found` must belong to one resource.
pub(super) async fn hide(core: &Core, found: &mut [PastObject]) -> Result<(), Status> {
    let first = found.first().and_then(|first| layout::split(&first.name));
    if !first.is_some_and(|(resource, ..)| protected::is_secret(&resource.group, &resource.resource)) {
        return Ok(());
    }
    let values: Vec<_> =
        found.iter().map(|one| (Bytes::from(format!("{OBJECTS}{}", one.name)), one.revision)).collect();
    let purged = core.storage.are_purged(&values).await?;
    for (one, _) in found.iter_mut().zip(purged).filter(|(_, is_purged)| *is_purged) {
        one.value = Err(WHY.to_owned());
    }
    Ok(())
}
