//! Reads stored values at a revision: from the store while it has that revision, and from the archive after that.

use api::{Reason, Status};
use bytes::Bytes;
use store_client::{KeyRange, KeyValue, Range, Revision};
use tokio::sync::SemaphorePermit;

use super::{
    Action, archiver,
    layout::{self, OBJECTS, State, VERSIONS, Version},
    purge, timeline,
};
use crate::{limits, verbs::Core};

/// An object that existed at a revision.
pub(crate) struct Found {
    /// The key without `/registry/`.
    pub(crate) name: String,
    /// The revision of its last change.
    pub(crate) revision: i64,
    /// Its stored form, or why that cannot be had.
    pub(crate) value: Result<Bytes, String>,
}

impl Found {
    /// `None` for a deletion.
    pub(super) fn of(version: Version) -> Option<Self> {
        let value = version.author.lost.map_or(Ok(version.stored), Err);
        (version.action != Action::Deleted).then_some(Self {
            name: version.name,
            revision: version.revision,
            value,
        })
    }
}

/// The objects of one resource at a revision, in the order of their keys and in chunks.
pub(crate) struct Scan<'a> {
    core: &'a Core,
    state: State,
    revision: i64,
    resource: String,
    /// The name at which it goes on.
    start: String,
    end: String,
    /// Keys in one read.
    limit: usize,
    is_compacted: bool,
    _turn: SemaphorePermit<'a>,
}

impl<'a> Scan<'a> {
    /// The objects whose names begin with `prefix`, which ends with a slash, and are not below `start`.
    pub(crate) async fn of_prefix(
        core: &'a Core,
        revision: i64,
        prefix: &str,
        start: &str,
    ) -> Result<Self, Status> {
        let mut scan = Self::of_object(core, revision, prefix).await?;
        (scan.start, scan.end, scan.limit) =
            (prefix.max(start).to_owned(), layout::end_of(prefix), limits::PAST_CHUNK);
        Ok(scan)
    }

    /// One object.
    pub(crate) async fn of_object(core: &'a Core, revision: i64, name: &str) -> Result<Self, Status> {
        let turn = turn(core).await?;
        let (state, resource) = (timeline::state(core).await?, layout::resource_of(name));
        if revision < state.floor_of(&resource).revision {
            return Err(timeline::too_old(&resource, timeline::oldest(core, &state, &resource).await?));
        }
        let (start, end) = (name.to_owned(), layout::after(name));
        Ok(Self { core, state, revision, resource, start, end, limit: 1, is_compacted: false, _turn: turn })
    }

    /// The next objects, decrypted, and perhaps none; `None` at the end.
    pub(crate) async fn next(&mut self) -> Result<Option<Vec<Found>>, Status> {
        if self.start >= self.end {
            return Ok(None);
        }
        let mut found = match self.read_store().await? {
            Some(found) => found,
            None => Box::pin(self.read_archive()).await?,
        };
        Box::pin(open(self.core, &mut found)).await?;
        // A store in this process may answer at once, and requests wait for this thread.
        tokio::task::yield_now().await;
        Ok(Some(found))
    }

    /// `None` if the revision is compacted.
    async fn read_store(&mut self) -> Result<Option<Vec<Found>>, Status> {
        if self.is_compacted {
            return Ok(None);
        }
        let keys = layout::interval(format!("{OBJECTS}{}", self.start), format!("{OBJECTS}{}", self.end));
        let (kvs, rest) = match page(self.core, keys, self.revision, self.limit, false).await {
            Err(status) if status.is(Reason::Expired) => {
                self.is_compacted = true;
                return Ok(None);
            }
            answer => answer?,
        };
        let last = kvs.last().filter(|_| rest.is_some()).and_then(|kv| kv.key.get(OBJECTS.len()..));
        self.start =
            last.map_or_else(|| self.end.clone(), |name| layout::after(&String::from_utf8_lossy(name)));
        let found = |kv: KeyValue| {
            let name = layout::name_of(&kv.key)?.to_owned();
            Some(Found { name, revision: kv.mod_revision.0, value: Ok(kv.value) })
        };
        Ok(Some(kvs.into_iter().filter_map(found).collect()))
    }

    async fn read_archive(&mut self) -> Result<Vec<Found>, Status> {
        let core = self.core;
        if self.state.position.revision < self.revision && !self.state.not_archived.contains(&self.resource) {
            self.state = archiver::catch_up(core).await?;
        }
        let is_kept = self.revision >= self.state.floor_of(&self.resource).revision;
        if !is_kept || self.state.not_archived.contains(&self.resource) {
            let oldest = timeline::oldest(core, &self.state, &self.resource).await?;
            return Err(timeline::too_old(&self.resource, oldest));
        }
        let start = layout::version_start(&self.start, self.revision);
        let keys = layout::interval(start, format!("{VERSIONS}{}", self.end));
        let (kvs, rest) = page(core, keys, self.state.read_at, self.limit, false).await?;
        let (found, next) = in_force(kvs.iter().filter_map(Version::decode), self.revision);
        self.start = next.filter(|_| rest.is_some()).unwrap_or_else(|| self.end.clone());
        Ok(found)
    }
}

/// What some versions in the order of the archive say of a revision, and the name at which to go on. Going on by name skips the other
/// versions of an object that has many.
fn in_force(versions: impl Iterator<Item = Version>, revision: i64) -> (Vec<Found>, Option<String>) {
    let (mut found, mut next) = (Vec::new(), None::<String>);
    for version in versions {
        if next.as_ref().is_some_and(|next| version.name < *next) {
            continue;
        }
        if version.revision > revision {
            next = Some(version.name);
        } else {
            next = Some(layout::after(&version.name));
            found.extend(Found::of(version));
        }
    }
    (found, next)
}

/// Hides what was purged and decrypts the rest. A value whose key is gone fails alone (invariant C5). `found` is sorted by name.
pub(super) async fn open(core: &Core, found: &mut [Found]) -> Result<(), Status> {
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

/// Waits until there are few enough scans.
pub(super) async fn turn(core: &Core) -> Result<SemaphorePermit<'_>, Status> {
    let turn = tokio::time::timeout(limits::PAST_SCAN_WAIT_MAX, core.past.scans.acquire()).await;
    turn.ok().and_then(Result::ok).ok_or_else(|| Status::too_many_requests("too many reads of the past", 1))
}

/// One key as it is stored, at a revision or 0, and the store's newest revision. A compacted revision fails with `Expired`.
pub(super) async fn one(core: &Core, key: &str, revision: i64) -> Result<(Option<KeyValue>, i64), Status> {
    let range = Range { revision: Revision(revision), ..Range::new(KeyRange::Key(key.to_owned().into())) };
    let found = core.storage.request(core.storage.encrypted.raw().range(range)).await?;
    Ok((found.kvs.into_iter().next(), found.revision.0))
}

/// The first keys of an interval as they are stored, and the rest of the interval if that may have more.
pub(super) async fn page(
    core: &Core,
    keys: KeyRange,
    revision: i64,
    limit: usize,
    keys_only: bool,
) -> Result<(Vec<KeyValue>, Option<KeyRange>), Status> {
    let range = Range { revision: Revision(revision), limit, keys_only, ..Range::new(keys.clone()) };
    let found = core.storage.request(core.storage.encrypted.raw().page(range)).await?;
    let rest = match (keys, found.kvs.last().filter(|_| found.more)) {
        (KeyRange::Interval { end, .. }, Some(last)) => {
            Some(KeyRange::Interval { start: [last.key.as_ref(), b"\0"].concat().into(), end })
        }
        _ => None,
    };
    Ok((found.kvs, rest))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_version_that_is_old_enough_is_in_force() {
        let check = |versions: &[(&str, i64, Action)], expect: &[(&str, i64)], next: &str| {
            let versions = versions.iter().map(|&(name, revision, action)| Version {
                name: name.to_owned(),
                revision,
                action,
                author: layout::Author::default(),
                stored: Bytes::new(),
            });
            let (found, goes_on) = in_force(versions, 10);
            let found: Vec<_> = found.iter().map(|one| (one.name.as_str(), one.revision)).collect();
            assert_eq!((found.as_slice(), goes_on.as_deref()), (expect, Some(next)));
        };
        let (created, updated, deleted) = (Action::Created, Action::Updated, Action::Deleted);
        check(&[("a", 12, deleted), ("a", 10, updated), ("a", 3, created)], &[("a", 10)], "a\u{1}");
        check(&[("a", 9, deleted), ("a", 3, created), ("a-b", 4, created)], &[("a-b", 4)], "a-b\u{1}");
        check(&[("a", 11, created), ("b", 13, updated), ("b", 12, updated)], &[], "b");
    }
}
