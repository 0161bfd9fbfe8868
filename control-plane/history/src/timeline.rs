//! Presents recorded writes to users, either individually (history) or aggregated (diff).

use std::collections::{BTreeMap, BTreeSet, btree_map};

use api::{GroupResource, Reason, Status, meta};
use apiserver::endpoint::{Access, Call};
use jiff::Timestamp;
use registry::{
    Catalog, Encoded, Registry,
    past::{self, Change, Changes, Point, PointInTime},
};
use serde_json::Value;
use tokio::time::Instant;

use crate::{
    authorship,
    fields::{self, View},
    limits,
    permissions::Permissions,
    restore::{controller, is_claims, unbound},
    selection::{self, Selection, is_namespaces, is_secret},
    wire::{Action, Diff, Difference, Entry, Fields, Gap, History, Object},
};

/// Resources whose changes are not recorded by default. Their missing history is reported only if the query
/// names them.
const UNLISTED: [&str; 6] = [
    "endpoints",
    "endpointslices.discovery.k8s.io",
    "events",
    "events.events.k8s.io",
    "ipaddresses.networking.k8s.io",
    "leases.coordination.k8s.io",
];

/// A write with its before and after states parsed.
pub struct Write {
    pub change: Change,
    pub before: Option<Value>,
    after: Option<Value>,
}

impl Write {
    pub fn new(change: Change) -> Self {
        let before = change.before.clone().and_then(|json| Encoded::unstored(json).tree().ok());
        let after = change.after.clone().and_then(|json| Encoded::unstored(json).tree().ok());
        Self { change, before, after }
    }

    /// Returns the user-visible action of this write, if any; see [`meaning`]. Also returns `None` for a
    /// write that only binds a PVC to its volume.
    pub fn meaning(&self) -> Option<Action> {
        if is_claims(&self.change.resource) && self.change.user.starts_with("system:") {
            let (before, after) = (self.before.as_ref().map(unbound), self.after.as_ref().map(unbound));
            return meaning(self.literal(), before.as_ref(), after.as_ref());
        }
        meaning(self.literal(), self.before.as_ref(), self.after.as_ref())
    }

    fn literal(&self) -> Action {
        match self.change.action {
            past::Action::Created => Action::Created,
            past::Action::Updated => Action::Updated,
            past::Action::Deleted => Action::Deleted,
        }
    }

    /// Returns whether this is a cluster component's write to a controller-owned object.
    fn is_routine(&self) -> bool {
        authorship::is_cluster(&self.change.user)
            && self.before.iter().chain(&self.after).any(|object| controller(object).is_some())
    }

    fn object(&self, catalog: &Catalog) -> Object {
        let Change { resource, namespace, name, .. } = &self.change;
        let row =
            catalog.rows().iter().find(|row| row.group == resource.group && row.plural == resource.resource);
        let stored = self.after.as_ref().or(self.before.as_ref());
        let text = |key: &str| stored.and_then(|object| object[key].as_str()).unwrap_or_default();
        let version = text("apiVersion").rsplit('/').next().unwrap_or_default();
        Object {
            group: resource.group.clone(),
            version: row.map_or(version, |row| row.version.as_str()).to_owned(),
            resource: resource.resource.clone(),
            kind: row.map_or(text("kind"), |row| row.kind.as_str()).to_owned(),
            namespace: namespace.clone(),
            name: name.clone(),
        }
    }
}

/// Maps a write to its user-visible action. A deletion is attributed to the user who requested it, not to the
/// controller that removed the last finalizer. Status-only writes return `None`. For an update, a missing
/// `before` or `after` means that the state was unreadable.
fn meaning(literal: Action, before: Option<&Value>, after: Option<&Value>) -> Option<Action> {
    if before.is_some_and(meta::is_terminating) {
        return None;
    }
    match (literal, before, after) {
        (Action::Updated, _, Some(after)) if meta::is_terminating(after) => Some(Action::Deleted),
        (Action::Updated, Some(before), Some(after)) => {
            let found = fields::compare(before, after, View { hides_values: true, ..View::default() });
            (!found.changes.is_empty()).then_some(Action::Updated)
        }
        _ => Some(literal),
    }
}

/// Pages backward through the selected writes that the caller may see.
struct Scan<'a> {
    registry: &'a Registry,
    permissions: Permissions<'a>,
    selection: Selection,
    /// Whether to include routine writes, such as status updates.
    all: bool,
    /// Resources omitted as noise.
    skip: Vec<GroupResource>,
    /// The query for the next page, or `None` after the last page.
    next: Option<Changes>,
    /// Whether to show Secret values. The caller must name the Secret and be allowed to read its history.
    shows_secrets: bool,
}

impl<'a> Scan<'a> {
    async fn open(access: &'a Access, call: &'a Call, after: i64, until: i64) -> Result<Scan<'a>, Status> {
        let registry = access.registry();
        let selection = Selection::of(&call.query, &registry.catalog())?;
        let mut permissions = Permissions::new(access, &call.caller);
        let Selection { resource, namespace, name } = selection.clone();
        let mut shows_secrets = false;
        if let Some(resource) = resource.as_ref().filter(|_| !(namespace.is_empty() && name.is_empty())) {
            permissions.follow(resource, &namespace, &name).await?;
            shows_secrets = !name.is_empty() && permissions.read(resource, &namespace, &name).await.is_ok();
        }
        let all = call.query.flag("all");
        // Skip pods in cluster-wide queries by default, because most writes in a cluster are pod status
        // updates.
        let is_cluster = resource.is_none() && namespace.is_empty();
        let skip = if is_cluster && !all { vec![selection::resource("", "pods")] } else { Vec::new() };
        let next = Some(Changes {
            resource,
            namespace,
            name,
            skip: skip.clone(),
            after,
            until,
            ..Changes::default()
        });
        Ok(Scan { registry, permissions, selection, all, skip, next, shows_secrets })
    }

    async fn page(&mut self) -> Result<Vec<Change>, Status> {
        let Some(changes_query) = self.next.take() else { return Ok(Vec::new()) };
        tokio::task::yield_now().await;
        let page = self.registry.changes(&changes_query).await?;
        self.next = page.next.map(|until| Changes { until, ..changes_query });
        let mut visible = Vec::new();
        for change in page.changes {
            // Permission to get objects does not include permission to list their names.
            let is_named = !self.selection.name.is_empty()
                || (is_namespaces(&change.resource) && change.name == self.selection.namespace);
            let name = if is_named { change.name.as_str() } else { "" };
            match self.permissions.follow(&change.resource, &change.namespace, name).await {
                Ok(()) => {}
                Err(refusal) if refusal.is(Reason::Forbidden) => continue,
                Err(failure) => return Err(failure),
            }
            if self.permissions.reaches(&change.resource, &change.namespace, name, change.revision).await? {
                visible.push(change);
            }
        }
        Ok(visible)
    }

    /// Finds the selected resources whose history is incomplete after revision `after`. Call this after
    /// reading the changes, because history may expire during the read.
    async fn gaps(&mut self, after: i64) -> Result<Vec<Gap>, Status> {
        let Selection { resource, namespace, name } = self.selection.clone();
        let mut resources: BTreeSet<GroupResource> = resource.iter().cloned().collect();
        if resource.is_none() {
            let catalog = self.registry.catalog();
            let rows = catalog
                .rows()
                .iter()
                .filter(|row| row.location.is_some() && (row.namespaced || namespace.is_empty()));
            resources.extend(rows.map(|row| row.group_resource()));
            resources.retain(|one| {
                !self.skip.contains(one)
                    && (self.registry.lists_changes(one) || !UNLISTED.contains(&one.to_string().as_str()))
            });
        }
        let mut by_end: BTreeMap<Option<Timestamp>, Vec<String>> = BTreeMap::new();
        for resource in resources {
            let oldest = self.registry.oldest_in(&resource, &namespace).await?;
            let until = self.registry.lists_changes(&resource).then_some(oldest.time);
            // Always report periods of missing history for a cluster-wide query. Even a user without
            // cluster-wide permission gets results from it, for the namespaces that they may read.
            if (until.is_none() || oldest.revision > after)
                && (namespace.is_empty()
                    || self.permissions.follow(&resource, &namespace, &name).await.is_ok())
            {
                by_end.entry(until).or_default().push(resource.to_string());
            }
        }
        Ok(by_end.into_iter().map(|(until, resources)| Gap { resources, until }).collect())
    }

    /// Whether controller-managed objects are omitted.
    fn is_quiet(&self) -> bool {
        !self.all && self.selection.resource.is_none()
    }

    fn compare(&self, resource: &GroupResource, before: Option<&Value>, after: Option<&Value>) -> Fields {
        let view = View { with_status: self.all, hides_values: is_secret(resource) && !self.shows_secrets };
        before.zip(after).map(|(before, after)| fields::compare(before, after, view)).unwrap_or_default()
    }
}

pub async fn history(access: &Access, call: &Call) -> Result<History, Status> {
    let (registry, query) = (access.registry(), &call.query);
    let limit = match query.get("limit") {
        None => limits::ENTRIES_DEFAULT,
        Some(text) => text.parse::<usize>().map_err(|_| Status::bad_request("limit must be a number"))?,
    };
    let limit = limit.clamp(1, limits::ENTRIES_MAX);
    let (after, is_from_start) = match selection::parse_point_in_time(query, "from")? {
        Some(from) => start(registry, from).await.map(|(point, clamped)| (point.revision, clamped))?,
        None => (0, true),
    };
    let to = match selection::parse_point_in_time(query, "to")? {
        Some(to) => Some(registry.resolve(to).await?.revision),
        None => None,
    };
    let until = selection::before(query)?.into_iter().chain(to).min().unwrap_or(0);
    let mut scan = Scan::open(access, call, after, until).await?;
    let (catalog, deadline) = (registry.catalog(), Instant::now() + limits::HISTORY_SCAN_MAX);
    let mut items: Vec<Entry> = Vec::new();
    let next = 'pages: loop {
        for change in scan.page().await? {
            // Never split a revision's writes across pages.
            if let Some(last) =
                items.last().filter(|last| items.len() >= limit && last.revision != change.revision)
            {
                break 'pages Some(last.revision);
            }
            items.extend(entry(&scan, &catalog, Write::new(change)));
        }
        if scan.next.is_none() || items.len() >= limit || Instant::now() >= deadline {
            break scan.next.as_ref().map(|next| next.until + 1);
        }
    };
    let mut oldest = registry.oldest(None).await?;
    let mut gaps = Box::pin(scan.gaps(after.max(oldest.revision))).await?;
    // The first revision of a store is empty, so nothing precedes it.
    if is_from_start && next.is_none() && oldest.revision > 1 {
        gaps.push(Gap { resources: Vec::new(), until: Some(oldest.time) });
    }
    if let Some(resource) = &scan.selection.resource {
        oldest = registry.oldest_in(resource, &scan.selection.namespace).await?;
    }
    Ok(History { items, next, oldest: oldest.time, gaps })
}

fn entry(scan: &Scan<'_>, catalog: &Catalog, write: Write) -> Option<Entry> {
    // Show a user's changes to a pod, but not its controller's.
    if scan.is_quiet() && write.is_routine() {
        return None;
    }
    let action = if scan.all { write.literal() } else { write.meaning()? };
    let fields = match action {
        Action::Updated => scan.compare(&write.change.resource, write.before.as_ref(), write.after.as_ref()),
        Action::Created | Action::Deleted => Fields::default(),
    };
    let object = write.object(catalog);
    let Change { revision, time, user, impersonator, unreadable, .. } = write.change;
    Some(Entry { revision, time, user, impersonator, action, object, fields, note: unreadable })
}

/// Resolves `from`, clamping it to the oldest retained point. Also returns whether it was clamped.
async fn start(registry: &Registry, from: PointInTime) -> Result<(Point, bool), Status> {
    match registry.resolve(from).await {
        Ok(point) => Ok((point, false)),
        Err(status) if status.is(Reason::Expired) => Ok((registry.oldest(None).await?, true)),
        Err(status) => Err(status),
    }
}

/// The writes to one object between two points in time.
struct Span {
    object: Object,
    users: Vec<String>,
    /// The action of the earliest write, and the state before it.
    first: (Action, Option<Value>),
    /// The action of the latest write, and the state after it.
    last: (Action, Option<Value>),
    note: Option<String>,
}

pub async fn diff(access: &Access, call: &Call) -> Result<Diff, Status> {
    let (registry, query) = (access.registry(), &call.query);
    let from = selection::parse_point_in_time(query, "from")?
        .ok_or_else(|| Status::bad_request("from is required"))?;
    let (from, clamped) = start(registry, from).await?;
    let to = match selection::parse_point_in_time(query, "to")? {
        Some(to) => Some(registry.resolve(to).await?),
        None => None,
    };
    if to.is_some_and(|to| to.revision < from.revision) {
        return Err(Status::bad_request("from must not be later than to"));
    }
    let mut scan = Scan::open(access, call, from.revision, to.map_or(0, |to| to.revision)).await?;
    let (spans, truncated) = spans(&mut scan).await?;
    let gaps = Box::pin(scan.gaps(from.revision)).await?;
    let unread = gaps.into_iter().flat_map(|gap| gap.resources).collect();
    let difference = |((_, resource, _), span): (Key, Span)| {
        let action = sum(span.first.0, span.last.0)?;
        let fields = match action {
            Action::Updated => scan.compare(&resource, span.first.1.as_ref(), span.last.1.as_ref()),
            Action::Created | Action::Deleted => Fields::default(),
        };
        let is_as_before = action == Action::Updated && fields.changes.is_empty() && span.note.is_none();
        (!is_as_before).then_some(Difference {
            action,
            users: span.users,
            object: span.object,
            fields,
            note: span.note,
        })
    };
    let items = spans.into_iter().filter_map(difference).collect();
    Ok(Diff { from: from.time, to: to.map(|to| to.time), clamped, items, truncated, unread })
}

/// Namespace, resource and name.
type Key = (String, GroupResource, String);

/// Returns a summary of the writes to each object, and whether a limit truncated the scan.
async fn spans(scan: &mut Scan<'_>) -> Result<(BTreeMap<Key, Span>, bool), Status> {
    let (catalog, deadline) = (scan.registry.catalog(), Instant::now() + limits::DIFF_SCAN_MAX);
    let (mut spans, mut bytes) = (BTreeMap::<Key, Span>::new(), 0);
    // A cluster component's deletion of an owned object is not listed on its own, but still determines the
    // final state of an object that a user wrote earlier.
    let mut collected = BTreeSet::<Key>::new();
    while scan.next.is_some() {
        if Instant::now() >= deadline {
            return Ok((spans, true));
        }
        for change in scan.page().await? {
            let write = Write::new(change);
            let action = if scan.all { Some(write.literal()) } else { write.meaning() };
            let Some(action) = action else { continue };
            if spans.len() >= limits::DIFF_OBJECTS_MAX || bytes > limits::LOADED_BYTES_MAX {
                return Ok((spans, true));
            }
            let (object, is_hidden) = (write.object(&catalog), scan.is_quiet() && write.is_routine());
            let Write { change, before, after } = write;
            let span = match spans.entry((change.namespace, change.resource, change.name)) {
                btree_map::Entry::Occupied(known) => known.into_mut(),
                btree_map::Entry::Vacant(free) if is_hidden => {
                    if action == Action::Deleted {
                        bytes += size_of::<Key>() + object.name.len();
                        collected.insert(free.into_key());
                    }
                    continue;
                }
                btree_map::Entry::Vacant(free) => {
                    let last = if collected.contains(free.key()) {
                        (Action::Deleted, None)
                    } else {
                        (action, after)
                    };
                    bytes += change.before.iter().chain(&change.after).map(|json| json.len()).sum::<usize>();
                    free.insert(Span { object, users: Vec::new(), first: (action, None), last, note: None })
                }
            };
            span.first = (action, before);
            span.note = change.unreadable.or(span.note.take());
            if !change.user.is_empty()
                && span.users.len() < limits::USERS_MAX
                && !span.users.contains(&change.user)
            {
                span.users.push(change.user);
            }
        }
    }
    Ok((spans, false))
}

/// Returns the net effect of a sequence of writes, given the first and the last.
fn sum(first: Action, last: Action) -> Option<Action> {
    match (first == Action::Created, last == Action::Deleted) {
        (true, true) => None,
        (true, false) => Some(Action::Created),
        (false, true) => Some(Action::Deleted),
        (false, false) => Some(Action::Updated),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn deletion_is_attributed_to_the_requester_and_status_is_ignored() {
        let live = json!({"metadata": {}, "spec": {"a": 1}});
        let ending = json!({"metadata": {"deletionTimestamp": "2026-01-01T00:00:00Z"}, "spec": {"a": 1}});
        assert_eq!(meaning(Action::Updated, Some(&live), Some(&ending)), Some(Action::Deleted));
        assert_eq!(meaning(Action::Deleted, Some(&ending), None), None);
        assert_eq!(meaning(Action::Deleted, Some(&live), None), Some(Action::Deleted));
        let ready = json!({"metadata": {}, "spec": {"a": 1}, "status": {"ready": true}});
        assert_eq!(meaning(Action::Updated, Some(&live), Some(&ready)), None);
        let mut placed = live.clone();
        placed["metadata"]["annotations"] = json!({"multicluster.kontiki.io/local-replicas": "1", "multicluster.kontiki.io/placed-by": "web"});
        assert_eq!(meaning(Action::Updated, Some(&live), Some(&placed)), None);
        let other = json!({"metadata": {}, "spec": {"a": 2}});
        assert_eq!(meaning(Action::Updated, Some(&live), Some(&other)), Some(Action::Updated));
        assert_eq!(meaning(Action::Updated, None, Some(&other)), Some(Action::Updated));
    }

    #[test]
    fn nulls_added_after_an_upgrade_are_not_a_change() {
        let before = json!({"apiVersion": "rbac.authorization.k8s.io/v1", "kind": "Role", "metadata": {}});
        let mut after = before.clone();
        after["rules"] = Value::Null;
        let write = Write::new(Change {
            revision: 2,
            time: Timestamp::UNIX_EPOCH,
            user: String::new(),
            impersonator: String::new(),
            resource: GroupResource { group: "rbac.authorization.k8s.io".into(), resource: "roles".into() },
            namespace: "d".into(),
            name: "x".into(),
            action: past::Action::Updated,
            before: Some(before.to_string().into()),
            after: Some(after.to_string().into()),
            unreadable: None,
        });
        assert_eq!(write.meaning(), None);
    }

    #[test]
    fn creation_followed_by_deletion_has_no_net_effect() {
        assert_eq!(sum(Action::Created, Action::Deleted), None);
        assert_eq!(sum(Action::Created, Action::Updated), Some(Action::Created));
        assert_eq!(sum(Action::Deleted, Action::Created), Some(Action::Updated));
    }
}
