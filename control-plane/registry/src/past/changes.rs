//! Who changed what: pages of the store's log of changes, the newest first.

use api::{GroupResource, Reason, Status};
use bytes::Bytes;
use jiff::Timestamp;
use store_client::{
    ChangeKind, KeyRange, Revision,
    past::{self as log, Record},
};

use super::{
    layout,
    read::{self, Found},
    timeline,
};
use crate::{
    catalog, limits,
    storage::{author, codec},
    verbs::Core,
};

/// Which changes are asked for. The default is the newest of the whole cluster.
#[derive(Clone, Debug, Default)]
pub struct Changes {
    /// Only those of this resource.
    pub resource: Option<GroupResource>,
    /// Only those in this namespace, and of the Namespace itself; empty for all.
    pub namespace: String,
    /// Only those of this object. It needs `resource`, and `namespace` if the resource has namespaces.
    pub name: String,
    /// Not those of these resources.
    pub skip: Vec<GroupResource>,
    /// Only those after this revision; 0 for all that are kept.
    pub after: i64,
    /// Only those up to this revision; 0 for the newest.
    pub until: i64,
    /// Changes in the page; 0 for the most, which is [`limits::PAST_CHUNK`]. Those of one revision are never parted.
    pub limit: usize,
    /// Leaves out [`Change::before`] and [`Change::after`], which are most of the cost.
    pub without_objects: bool,
}

/// Some changes.
#[derive(Clone, Debug, Default)]
pub struct Page {
    /// The newest first. There may be few or none, although another page follows.
    pub changes: Vec<Change>,
    /// [`Changes::until`] of the next page, if there may be one.
    pub next: Option<i64>,
}

/// What a change did to its object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// It did not exist before.
    Created,
    /// It existed before and after.
    Updated,
    /// It does not exist after.
    Deleted,
}

/// One change of one object.
#[derive(Clone, Debug)]
pub struct Change {
    /// The store's revision.
    pub revision: i64,
    /// By the clock of the server that took the write.
    pub time: Timestamp,
    /// The authenticated user, after impersonation; empty if the write did not come through the API.
    pub user: String,
    /// Who impersonated that user, or empty.
    pub impersonator: String,
    /// The resource of the object.
    pub resource: GroupResource,
    /// Its namespace, or empty.
    pub namespace: String,
    /// Its name.
    pub name: String,
    /// What happened to it.
    pub action: Action,
    /// The object before, as JSON in its stored version.
    pub before: Option<Bytes>,
    /// The object after.
    pub after: Option<Bytes>,
    /// Why `before` or `after` is missing although the object existed.
    pub unreadable: Option<String>,
}

impl Changes {
    fn wants(&self, resource: &GroupResource, namespace: &str, name: &str) -> bool {
        let within = if is_namespaces(resource) { name } else { namespace };
        (self.namespace.is_empty() || self.namespace == within)
            && (self.name.is_empty() || self.name == name)
            && self.resource.as_ref().is_none_or(|only| only == resource)
            && !self.skip.contains(resource)
    }

    /// The smallest range that has all keys that are asked for.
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
pub(super) async fn page(core: &Core, asked: &Changes) -> Result<Page, Status> {
    // What was authorized as one object must not be read as another (invariant C2).
    if asked.name.contains(['/', '\0']) || asked.namespace.contains(['/', '\0']) {
        return Err(Status::bad_request("a name or a namespace cannot contain a slash"));
    }
    let (source, options) = (timeline::log(core)?, &core.options.history);
    if asked.resource.as_ref().is_some_and(|resource| !options.lists_changes(resource)) {
        return Ok(Page::default());
    }
    let _turn = read::turn(core).await?;
    let Revision(newest) = core.storage.request(core.storage.kv.read_revision()).await?;
    let limit = if asked.limit == 0 { limits::PAST_CHUNK } else { asked.limit.min(limits::PAST_CHUNK) };
    let chunk = if asked.resource.is_some() { limit + 1 } else { limits::PAST_LOG_CHUNK };
    let (after, until) =
        (asked.after.max(0), if asked.until <= 0 { newest } else { asked.until.min(newest) });
    let (mut changes, mut next) = (Vec::<Change>::new(), Some(until).filter(|until| *until > after));
    let mut bytes = 0;
    for _ in 0..limits::PAST_LOG_READS_MAX {
        let Some(until) = next else { break };
        let span =
            log::Changes { keys: asked.keys(), after: Revision(after), until: Revision(until), limit: chunk };
        let found = core.storage.request(source.changes(span)).await?;
        for record in found.records {
            let is_full = changes.len() >= limit || bytes >= limits::PAST_PAGE_BYTES;
            if is_full && changes.last().is_some_and(|last| last.revision != record.revision.0) {
                return Ok(Page { changes, next: Some(record.revision.0) });
            }
            let is_wanted = layout::name_of(&record.key).and_then(layout::split).is_some_and(
                |(resource, namespace, name)| {
                    asked.wants(&resource, namespace, name) && options.lists_changes(&resource)
                },
            );
            if !is_wanted {
                continue;
            }
            match Box::pin(load(core, &record, !asked.without_objects)).await {
                Ok(Some(change)) => {
                    bytes += change.before.iter().chain(&change.after).map(Bytes::len).sum::<usize>();
                    changes.push(change);
                }
                // Its retention has ended meanwhile.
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
    let mut sides: Vec<Found> = Vec::new();
    for (at, exists) in [(revision - 1, action != Action::Created), (revision, action != Action::Deleted)] {
        if exists && with_objects {
            let (kvs, _) = read::page(core, KeyRange::Key(record.key.clone()), at, 1).await?;
            sides.extend(kvs.into_iter().filter_map(Found::of));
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
    for Found { revision, value, .. } in sides {
        match value.and_then(|stored| codec::wire(&stored, revision).map_err(|why| why.to_string())) {
            Ok(json) if revision == change.revision => change.after = Some(json),
            Ok(json) => change.before = Some(json),
            Err(why) => change.unreadable = Some(why),
        }
    }
    Ok(Some(change))
}
