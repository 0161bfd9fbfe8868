//! Resolves points in time to revisions, and finds the oldest readable revision.

use api::{GroupResource, Reason, Status};
use jiff::Timestamp;
use store_client::{KeyRange, Revision, past::Past};

use super::{
    Point, PointInTime,
    layout::{self, OBJECTS},
    read,
};
use crate::verbs::Core;

/// Returns the store's history interface, or `None` for an external store. Fails if history is disabled.
pub(super) fn source(core: &Core) -> Result<Option<&dyn Past>, Status> {
    if !core.options.history.enabled {
        return Err(Status::failure(Reason::NotFound, "history is disabled in this cluster"));
    }
    Ok(core.storage.encrypted.raw().past())
}

/// Like `source`, but fails for an external store.
pub(super) fn log(core: &Core) -> Result<&dyn Past, Status> {
    let why = "this cluster has an external store, which does not record times, authors or changes: only \
     revisions can be read";
    source(core)?.ok_or_else(|| Status::failure(Reason::NotFound, why))
}

/// See [`crate::Registry::resolve`].
pub(super) async fn resolve(core: &Core, moment: PointInTime) -> Result<Point, Status> {
    source(core)?;
    let Revision(newest) = core.storage.query(core.storage.kv.read_revision()).await?;
    let revision = match moment {
        PointInTime::Revision(0) => newest,
        PointInTime::Revision(revision) if revision > newest => {
            return Err(Status::bad_request(format!(
                "there is no revision {revision}: the newest is {newest}"
            )));
        }
        PointInTime::Revision(revision) => revision,
        PointInTime::Time(time) => {
            let unix_us = u64::try_from(time.as_microsecond()).unwrap_or(0);
            core.storage.query(log(core)?.revision_at(unix_us)).await?.map_or(0, |found| found.0)
        }
    };
    let oldest = floor(core, None, "").await?;
    if revision < oldest {
        return Err(too_old(None, point(core, oldest).await?));
    }
    point(core, revision).await
}

/// See [`crate::Registry::oldest`].
pub(super) async fn oldest(
    core: &Core,
    resource: Option<&GroupResource>,
    namespace: &str,
) -> Result<Point, Status> {
    point(core, floor(core, resource, namespace).await?).await
}

/// Returns the error for a point in time before `oldest`.
pub(super) fn too_old(resource: Option<&GroupResource>, oldest: Point) -> Status {
    let of = resource.map(|resource| format!(" for {resource}")).unwrap_or_default();
    Status::expired(format!("the requested point in time is too old{of}: the oldest available is {oldest}"))
}

pub(super) fn time(unix_us: u64) -> Timestamp {
    i64::try_from(unix_us).ok().and_then(|us| Timestamp::from_microsecond(us).ok()).unwrap_or_default()
}

pub(super) async fn point(core: &Core, revision: i64) -> Result<Point, Status> {
    let unix_us = match source(core)? {
        Some(past) => core.storage.query(past.time_of(Revision(revision))).await?,
        None => 0,
    };
    Ok(Point { revision, time: time(unix_us) })
}

/// Returns the oldest readable revision of `resource`, or of any resource if `None`. Never returns 0, because
/// the store interprets 0 as the latest revision.
async fn floor(core: &Core, resource: Option<&GroupResource>, namespace: &str) -> Result<i64, Status> {
    let Some(past) = source(core)? else { return Box::pin(first_uncompacted(core)).await };
    let keys = resource.map_or_else(|| KeyRange::prefix(OBJECTS), |of| layout::keys_in(of, namespace));
    let oldest = core.storage.query(past.oldest(keys)).await?;
    Ok(if resource.is_some() { oldest.all.0 } else { oldest.any.0 }.max(1))
}

/// Finds an external store's first uncompacted revision by binary search, because not every store reports it
/// in the error.
async fn first_uncompacted(core: &Core) -> Result<i64, Status> {
    let Revision(mut high) = core.storage.query(core.storage.kv.read_revision()).await?;
    let mut low = 1;
    while low < high {
        let middle = low + (high - low) / 2;
        match read::page(core, KeyRange::Key(OBJECTS.into()), middle, 1).await {
            Ok(_) => high = middle,
            Err(status) if status.is(Reason::Expired) => low = middle + 1,
            Err(status) => return Err(status),
        }
    }
    Ok(low)
}
