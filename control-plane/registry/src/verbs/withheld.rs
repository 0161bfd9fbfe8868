//! The old values that no list or watch returns (invariant C9): purged values, and the objects of an earlier
//! namespace of the same name.
//!
//! A request for such values fails with 410, as if the revision had been compacted. Omitting the values
//! instead would make clients miss deletions. Requests across all namespaces require cluster-wide
//! permissions, so they may read earlier namespaces.

use std::{collections::VecDeque, sync::Arc};

use api::Status;
use store_client::{KeyRange, Range};

use super::Core;
use crate::{
    Resource,
    admission::Lookup as _,
    catalog,
    contract::{Encoded, EventKind, Listed},
    storage::{Cache, Change, selection::Selection},
};

/// Whether a list page at an exact revision must be refused, because it could expose purged values or objects
/// of a deleted namespace with the same name.
pub(super) async fn in_list(
    core: &Core,
    row: &Resource,
    selection: &Selection,
    listed: &Listed,
) -> Result<bool, Status> {
    let objects: Vec<&Arc<Encoded>> = listed.items.iter().collect();
    Ok(created_after(core, &selection.namespace, listed.revision).await?.is_some()
        || any_purged(core, row, &objects).await?)
}

/// Whether a watch that resumes after `revision`, and would first replay these changes, must be refused.
pub(super) async fn in_replay(
    core: &Core,
    row: &Resource,
    cache: &Cache,
    selection: &Selection,
    revision: i64,
    replay: &VecDeque<Arc<Change>>,
) -> Result<bool, Status> {
    // A role in a namespace also grants access to the Namespace object itself.
    let namespace = match selection.required("metadata.name") {
        Some(name) if row.group.is_empty() && row.plural == "namespaces" => name,
        _ => selection.namespace.as_str(),
    };
    // Also consider changes that the selectors exclude. Otherwise, whether the watch is refused would reveal
    // the names and labels of withheld objects.
    if let Some(created) = created_after(core, namespace, revision).await?
        && (replay.front().is_some_and(|first| first.revision < created)
            || cache.has_changes(namespace, revision, created))
    {
        return Ok(true);
    }
    let mut sent = Vec::new();
    for change in replay {
        match selection.event(change) {
            Some(EventKind::Deleted) => sent.extend(change.before.as_ref()),
            _ => sent.push(&change.object),
        }
    }
    any_purged(core, row, &sent).await
}

/// The revision at which a namespace was created, if that is later than `revision`.
async fn created_after(core: &Core, namespace: &str, revision: i64) -> Result<Option<i64>, Status> {
    // Check the namespace cache first, which avoids a store read in nearly all cases. This is safe because
    // the cache is at least as new as the role bindings that authorized the request.
    if namespace.is_empty()
        || core.cached("", "namespaces", "", namespace).is_some_and(|cached| cached.revision <= revision)
    {
        return Ok(None);
    }
    let key = KeyRange::Key(format!("{}{namespace}", catalog::prefix("", "namespaces")).into());
    let found = core.storage.query(core.storage.encrypted.raw().range(Range::new(key))).await?;
    Ok(found.kvs.first().map(|kv| kv.create_revision.0).filter(|created| *created > revision))
}

async fn any_purged(core: &Core, row: &Resource, objects: &[&Arc<Encoded>]) -> Result<bool, Status> {
    let Some(location) = row.location.as_ref().filter(|location| location.is_secret()) else {
        return Ok(false);
    };
    let values: Vec<_> = objects
        .iter()
        .map(|object| (core.storage.key(location, &object.namespace, &object.name), object.revision))
        .collect();
    Ok(core.storage.are_purged(&values).await?.contains(&true))
}
