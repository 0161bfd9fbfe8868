//! Paginated queries of the store's change log, newest first, including each change's author.

use api::{GroupResource, Reason, Status};
use bytes::Bytes;
use jiff::Timestamp;
use store_client::{
    ChangeKind, KeyRange, Revision,
    past::{self as log, Record},
};

use super::{
    layout,
    read::{self, PastObject},
    timeline,
};
use crate::{
    catalog, limits,
    storage::{author, codec},
    verbs::Core,
};

/// A change log query. The default returns the newest changes in the whole cluster.
#[derive(Clone, Debug, Default)]
pub struct Changes {
    /// Restricts the query to this resource.
    pub resource: Option<GroupResource>,
    /// Restricts the query to this namespace, including the Namespace object. Empty means all namespaces.
    pub namespace: String,
    /// Restricts the query to this object. Requires `resource`, and `namespace` for namespaced resources.
    pub name: String,
    /// Resources to exclude.
    pub skip: Vec<GroupResource>,
    /// The exclusive lower revision bound, or 0 for all retained changes.
    pub after: i64,
    /// The inclusive upper revision bound, or 0 for the latest revision.
    pub until: i64,
    /// The page size, or 0 for the maximum, [`limits::PAST_CHUNK`]. A revision's changes are never split
    /// across pages.
    pub limit: usize,
    /// Omits [`Change::before`] and [`Change::after`], which account for most of the query's cost.
    pub without_objects: bool,
}

/// One page of changes.
#[derive(Clone, Debug, Default)]
pub struct Page {
    /// The changes, newest first. May be short or empty even if another page follows.
    pub changes: Vec<Change>,
    /// The [`Changes::until`] value that requests the next page, if more changes may exist.
    pub next: Option<i64>,
}

/// The type of a change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// The object was created.
    Created,
    /// The object was updated.
    Updated,
    /// The object was deleted.
    Deleted,
}

/// A recorded change to an object.
#[derive(Clone, Debug)]
pub struct Change {
    /// The store's revision.
    pub revision: i64,
    /// The time of the write, by the clock of the server that handled it.
    pub time: Timestamp,
    /// The authenticated user, after impersonation; empty if the write did not come through the API.
    pub user: String,
    /// The impersonating user, or empty.
    pub impersonator: String,
    /// The resource of the object.
    pub resource: GroupResource,
    /// The object's namespace, or empty.
    pub namespace: String,
    /// The object's name.
    pub name: String,
    /// The type of change.
    pub action: Action,
    /// The object before the change, as JSON in its storage version.
    pub before: Option<Bytes>,
    /// The object after the change.
    pub after: Option<Bytes>,
    /// Why `before` or `after` is missing although the object existed.
    pub unreadable: Option<String>,
}

impl Changes {
    fn selects(&self, resource: &GroupResource, namespace: &str, name: &str) -> bool {
        let within = if is_namespaces(resource) { name } else { namespace };
        (self.namespace.is_empty() || self.namespace == within)
            && (self.name.is_empty() || self.name == name)
            && self.resource.as_ref().is_none_or(|only| only == resource)
            && !self.skip.contains(resource)
    }

    /// Returns the smallest key range that covers the query.
    fn keys(&self) -> KeyRange {
        let Some(resource) = &self.resource else { return KeyRange::prefix(layout::OBJECTS) };
        let mut prefix = catalog::prefix(&resource.group, &resource.resource);
        if !self.namespace.is_empty() && !is_namespaces(resource) {
            prefix = format!("{prefix}{}/", self.namespace);
        }
        match self.name.as_str() {
            "" => KeyRange::prefix(prefix),
            name => KeyRange::Key(format!("{prefix}{name}").into()),
        }
    }
}

fn is_namespaces(resource: &GroupResource) -> bool {
    resource.group.is_empty() && resource.resource == "namespaces"
}

/// See [`crate::Registry::changes`].
pub(super) async fn page(core: &Core, query: &Changes) -> Result<Page, Status> {
    // Reject key separators in the name and namespace, so that a request authorized for one object cannot
    // resolve to another object's store key (invariant C2).
    if query.name.contains(['/', '\0']) || query.namespace.contains(['/', '\0']) {
        return Err(Status::bad_request("a name or a namespace cannot contain a slash"));
    }
    let (source, options) = (timeline::log(core)?, &core.options.history);
    if query.resource.as_ref().is_some_and(|resource| !options.lists_changes(resource)) {
        return Ok(Page::default());
    }
    let _turn = read::acquire_permit(core).await?;
    let Revision(newest) = core.storage.query(core.storage.kv.read_revision()).await?;
    let limit = if query.limit == 0 { limits::PAST_CHUNK } else { query.limit.min(limits::PAST_CHUNK) };
    let chunk = if query.resource.is_some() { limit + 1 } else { limits::PAST_LOG_CHUNK };
    let (after, until) =
        (query.after.max(0), if query.until <= 0 { newest } else { query.until.min(newest) });
    let (mut changes, mut next) = (Vec::<Change>::new(), Some(until).filter(|until| *until > after));
    let mut bytes = 0;
    for _ in 0..limits::PAST_LOG_READS_MAX {
        let Some(until) = next else { break };
        let span =
            log::Changes { keys: query.keys(), after: Revision(after), until: Revision(until), limit: chunk };
        let found = core.storage.query(source.changes(span)).await?;
        for record in found.records {
            let is_full = changes.len() >= limit || bytes >= limits::PAST_PAGE_BYTES;
            if is_full && changes.last().is_some_and(|last| last.revision != record.revision.0) {
                return Ok(Page { changes, next: Some(record.revision.0) });
            }
            let is_wanted = layout::name_of(&record.key).and_then(layout::split).is_some_and(
                |(resource, namespace, name)| {
                    query.selects(&resource, namespace, name) && options.lists_changes(&resource)
                },
            );
            if !is_wanted {
                continue;
            }
            match Box::pin(load(core, &record, !query.without_objects)).await {
                Ok(Some(change)) => {
                    bytes += change.before.iter().chain(&change.after).map(Bytes::len).sum::<usize>();
                    changes.push(change);
                }
                // The change expired after it was listed.
                Err(status) if status.is(Reason::Expired) => {}
                Ok(None) => {}
                Err(status) => return Err(status),
            }
        }
        next = found.next.map(|until| until.0).filter(|until| *until > after);
        tokio::task::yield_now().await;
    }
    Ok(Page { changes, next })
}

async fn load(core: &Core, record: &Record, with_objects: bool) -> Result<Option<Change>, Status> {
    let Some((resource, namespace, name)) = layout::name_of(&record.key).and_then(layout::split) else {
        return Ok(None);
    };
    let Revision(revision) = record.revision;
    let action = match (record.kind, record.existed) {
        (ChangeKind::Delete, _) => Action::Deleted,
        (ChangeKind::Put, true) => Action::Updated,
        (ChangeKind::Put, false) => Action::Created,
    };
    let (time, (user, impersonator)) = match &record.author {
        Some(by) => (timeline::time(by.unix_us), author::names(by)),
        None => (timeline::point(core, revision).await?.time, Default::default()),
    };
    let mut sides: Vec<PastObject> = Vec::new();
    for (at, exists) in [(revision - 1, action != Action::Created), (revision, action != Action::Deleted)] {
        if exists && with_objects {
            let (kvs, _) = read::page(core, KeyRange::Key(record.key.clone()), at, 1).await?;
            sides.extend(kvs.into_iter().filter_map(PastObject::of));
        }
    }
    read::open(core, &mut sides).await?;
    let mut change = Change {
        revision,
        time,
        user,
        impersonator,
        resource,
        namespace: namespace.to_owned(),
        name: name.to_owned(),
        action,
        before: None,
        after: None,
        unreadable: None,
    };
    for PastObject { revision, value, .. } in sides {
        match value.and_then(|stored| codec::wire(&stored, revision).map_err(|why| why.to_string())) {
            Ok(json) if revision == change.revision => change.after = Some(json),
            Ok(json) => change.before = Some(json),
            Err(why) if revision == change.revision => change.unreadable = Some(why),
            Err(why) => change.unreadable = Some(format!("the previous revision is unavailable: {why}")),
        }
    }
    Ok(Some(change))
}
