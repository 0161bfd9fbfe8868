//! Who changed what: pages of the archive, the newest change first.

use api::{GroupResource, Status};
use bytes::Bytes;
use jiff::Timestamp;

use super::{
    archiver,
    layout::{self, Entry, OBJECTS, State, Version},
    read::{self, Found},
    timeline,
};
use crate::{catalog, limits, storage::codec, verbs::Core};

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
    fn wants(&self, state: &State, entry: &Entry) -> bool {
        let Some((resource, namespace, name)) = layout::split(&entry.name) else { return false };
        let within = if is_namespaces(&resource) { name } else { namespace };
        let text = resource.to_string();
        (self.namespace.is_empty() || self.namespace == within)
            && (self.name.is_empty() || self.name == name)
            && self.resource.as_ref().is_none_or(|only| *only == resource)
            && !self.skip.contains(&resource)
            && !state.not_archived.contains(&text)
            && entry.revision > state.floor_of(&text).revision
    }

    /// The name in the archive, if one object is asked for.
    fn object(&self) -> Option<String> {
        let resource = self.resource.as_ref().filter(|_| !self.name.is_empty())?;
        let prefix = catalog::prefix(&resource.group, &resource.resource);
        let prefix = prefix.strip_prefix(OBJECTS)?;
        Some(match self.namespace.is_empty() || is_namespaces(resource) {
            true => format!("{prefix}{}", self.name),
            false => format!("{prefix}{}/{}", self.namespace, self.name),
        })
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
    let mut state = timeline::state(core).await?;
    if asked.until <= 0 || asked.until > state.position.revision {
        state = Box::pin(archiver::catch_up(core)).await?;
    }
    let _turn = read::turn(core).await?;
    let until =
        if asked.until <= 0 { state.position.revision } else { asked.until.min(state.position.revision) };
    let after = asked.after.max(state.floor.revision);
    let limit = if asked.limit == 0 { limits::PAST_CHUNK } else { asked.limit.min(limits::PAST_CHUNK) };
    let object = asked.object();
    let mut rest =
        Some(object.as_ref().map_or_else(|| layout::log(until), |name| layout::versions(name, until)));
    let (mut page, mut bytes, mut seen, mut last) = (Page::default(), 0, 0, 0);
    while let Some(keys) = rest {
        let chunk = if object.is_some() { limit + 1 } else { limits::ARCHIVE_LOG_CHUNK };
        let (kvs, next) = read::page(core, keys, state.read_at, chunk, object.is_some()).await?;
        for kv in kvs {
            let entries: Vec<Entry> = match Version::decode(&kv) {
                Some(Version { name, revision, .. }) => vec![Entry { revision, time: 0, name, bytes: 0 }],
                None => layout::decode(&kv.value)?,
            };
            for entry in entries.into_iter().rev() {
                if entry.revision <= after {
                    return Ok(page);
                }
                if entry.revision > until {
                    continue;
                }
                let is_full = page.changes.len() >= limit
                    || bytes >= limits::PAST_PAGE_BYTES
                    || seen >= limits::PAST_LOG_ENTRIES_MAX;
                if is_full && entry.revision != last {
                    return Ok(Page { next: Some(entry.revision), ..page });
                }
                (seen, last) = (seen + 1, entry.revision);
                if asked.wants(&state, &entry)
                    && let Some(change) = Box::pin(load(core, &state, &entry)).await?
                {
                    bytes += change.before.iter().chain(&change.after).map(Bytes::len).sum::<usize>();
                    page.changes.push(change);
                }
            }
            tokio::task::yield_now().await;
        }
        rest = next;
    }
    Ok(page)
}

async fn load(core: &Core, state: &State, entry: &Entry) -> Result<Option<Change>, Status> {
    let Some((resource, namespace, name)) = layout::split(&entry.name) else { return Ok(None) };
    let after = version(core, state, &entry.name, entry.revision).await?;
    let Some(after) = after.filter(|version| version.revision == entry.revision) else { return Ok(None) };
    let before = match after.action {
        Action::Created => None,
        Action::Updated | Action::Deleted => version(core, state, &entry.name, entry.revision - 1).await?,
    };
    let mut change = Change {
        revision: after.revision,
        time: layout::time(after.author.time),
        user: after.author.user.clone(),
        impersonator: after.author.impersonator.clone(),
        resource,
        namespace: namespace.to_owned(),
        name: name.to_owned(),
        action: after.action,
        before: None,
        after: None,
        unreadable: None,
    };
    let mut sides: Vec<Found> = [before, Some(after)].into_iter().flatten().filter_map(Found::of).collect();
    read::open(core, &mut sides).await?;
    for Found { revision, value, .. } in sides {
        match value.and_then(|stored| codec::wire(&stored, revision).map_err(|why| why.to_string())) {
            Ok(json) if revision == change.revision => change.after = Some(json),
            Ok(json) => change.before = Some(json),
            Err(why) => change.unreadable = Some(why),
        }
    }
    Ok(Some(change))
}

/// The version of an object that is in force at a revision.
async fn version(core: &Core, state: &State, name: &str, revision: i64) -> Result<Option<Version>, Status> {
    let (kvs, _) = read::page(core, layout::versions(name, revision), state.read_at, 1, false).await?;
    Ok(kvs.first().and_then(Version::decode))
}
