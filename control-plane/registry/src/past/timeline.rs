//! Which revision a moment is, and which is the oldest that can be read.

use api::{Reason, Status};
use store_client::Revision;

use super::{
    Moment, Point, archiver,
    layout::{self, Author, Entry, JOURNAL, STATE, State},
    read,
};
use crate::verbs::Core;

/// How far the archive reaches; `None` before its first write.
pub(super) async fn stored_state(core: &Core) -> Result<Option<State>, Status> {
    if !core.options.history.enabled {
        return Err(Status::failure(Reason::NotFound, "history is switched off in this cluster"));
    }
    let (found, read_at) = read::one(core, STATE, 0).await?;
    let Some(kv) = found else { return Ok(None) };
    let state: State = layout::decode(&kv.value)?;
    Ok(Some(State { modified: kv.mod_revision.0, read_at, ..state }))
}

/// The same, and it begins the archive if there is none.
pub(super) async fn state(core: &Core) -> Result<State, Status> {
    match stored_state(core).await? {
        Some(state) => Ok(state),
        None => Box::pin(archiver::catch_up(core)).await,
    }
}

/// See [`crate::Registry::resolve`].
pub(super) async fn resolve(core: &Core, moment: Moment) -> Result<Point, Status> {
    let state = state(core).await?;
    let newest = newest(core).await?;
    let time = match moment {
        Moment::Revision(revision) => {
            let revision = if revision == 0 { newest } else { revision };
            if revision > newest {
                return Err(Status::bad_request(format!(
                    "there is no revision {revision}: the newest is {newest}"
                )));
            }
            if revision < state.floor.revision {
                return Err(too_old("", state.floor));
            }
            return Ok(Point { revision, time: last_write(core, &state, revision).await?.time });
        }
        Moment::Time(time) if time < state.floor.time => return Err(too_old("", state.floor)),
        Moment::Time(time) => time,
    };
    let (mut found, mut low, mut high) = (state.floor, state.floor.revision, newest);
    while low < high {
        let middle = high - (high - low) / 2;
        let point = last_write(core, &state, middle).await?;
        if point.time <= time {
            (found, low) = (point, middle);
        } else {
            high = point.revision - 1;
        }
    }
    Ok(found)
}

/// The oldest moment at which a resource can be read.
pub(super) async fn oldest(core: &Core, state: &State, resource: &str) -> Result<Point, Status> {
    if !state.not_archived.contains(resource) {
        return Ok(state.floor_of(resource));
    }
    let revision = uncompacted(core, state.floor.revision).await?;
    Ok(Point { revision, time: last_write(core, state, revision).await?.time })
}

/// The answer to a moment before `oldest`; `resource` is empty if that holds for all.
pub(super) fn too_old(resource: &str, oldest: Point) -> Status {
    let of = if resource.is_empty() { String::new() } else { format!(" for {resource}") };
    Status::expired(format!("that moment is too old{of}: the oldest that can be read is {oldest}"))
}

pub(super) async fn newest(core: &Core) -> Result<i64, Status> {
    let Revision(newest) = core.storage.request(core.storage.kv.read_revision()).await?;
    Ok(newest)
}

/// The first revision from `from` on that the store has not compacted. Not every store names it in its refusal.
pub(super) async fn uncompacted(core: &Core, from: i64) -> Result<i64, Status> {
    let mut high = newest(core).await?;
    let mut low = from.max(1).min(high);
    while low < high {
        let middle = low + (high - low) / 2;
        match journal(core, middle).await {
            Ok(_) => high = middle,
            Err(status) if status.is(Reason::Expired) => low = middle + 1,
            Err(status) => return Err(status),
        }
    }
    Ok(low)
}

/// The last write at or before a revision, as the journal in the store has it.
pub(super) async fn journal(core: &Core, revision: i64) -> Result<Option<Point>, Status> {
    let (found, _) = read::one(core, JOURNAL, revision).await?;
    Ok(found.map(|kv| {
        let author: Author = layout::decode(&kv.value).unwrap_or_default();
        Point { revision: kv.mod_revision.0, time: layout::time(author.time) }
    }))
}

/// The last write at or before a revision that is still known, and not before the floor.
async fn last_write(core: &Core, state: &State, revision: i64) -> Result<Point, Status> {
    let found = match journal(core, revision).await {
        Err(status) if status.is(Reason::Expired) => {
            let (batches, _) = read::page(core, layout::log(revision), state.read_at, 1, false).await?;
            let entries: Option<Vec<Entry>> =
                batches.first().map(|kv| layout::decode(&kv.value)).transpose()?;
            entries.unwrap_or_default().iter().rfind(|entry| entry.revision <= revision).map(Entry::point)
        }
        found => found?,
    };
    Ok(found.filter(|point| point.revision > state.floor.revision).unwrap_or(state.floor))
}
