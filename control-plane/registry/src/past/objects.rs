//! Get, list, watch and the resource catalog at a past revision.

use std::sync::Arc;

use api::{
    Reason, Status,
    objects::{Scope, Target},
};
use bytes::Bytes;
use futures::stream;
use serde_json::Value;
use store_client::{KeyValue, Revision};
use tokio::sync::OwnedSemaphorePermit;

use super::{
    Unreadable,
    layout::OBJECTS,
    read::{PastObject, Scan},
    read_only,
};
use crate::{
    Catalog, Registry, Resource,
    contract::{Encoded, Event, EventKind, ListOptions, Listed, WatchOptions, WatchStream},
    custom, limits,
    past_state::View,
    storage::{Cache, codec, selection::Selection, token::Token},
    verbs::{Core, convert::is_selected_converted, core::check_scope, facet::Facet, list::parse_version},
};

const DEFINITIONS: &str = "apiextensions.k8s.io/customresourcedefinitions/";

/// The resources that were served at a revision.
pub(crate) async fn catalog(core: &Core, revision: i64) -> Result<Arc<Catalog>, Status> {
    let today = core.catalog.load_full();
    let custom = match Box::pin(custom_rows(core, &today, revision)).await {
        // CRDs may have a shorter retention than other resources. Fall back to the current ones.
        Err(status) if status.is(Reason::Expired) => {
            today.rows().iter().filter(|row| row.is_custom()).cloned().collect()
        }
        rows => rows?,
    };
    Ok(Arc::new(today.with_custom(custom).without_live_readings()))
}

async fn custom_rows(core: &Core, today: &Catalog, revision: i64) -> Result<Vec<Arc<Resource>>, Status> {
    let mut scan = Scan::of_prefix(core, revision, DEFINITIONS, "").await?;
    let mut rows = Vec::new();
    while let Some(chunk) = scan.next().await? {
        for PastObject { name, revision, value } in chunk {
            let Ok(stored) = value else { continue };
            let (plural, group) = name[DEFINITIONS.len()..].split_once('.').unwrap_or_default();
            let known = rows.len();
            // Reuse resources that were compiled from the same CRD revision.
            for row in today.rows() {
                let is_same = row.location.as_ref().is_some_and(|location| location.declared_at == revision);
                if is_same && row.plural == plural && row.group == group {
                    rows.push(Arc::clone(row));
                }
            }
            if rows.len() == known {
                let converter =
                    core.options.converters.get(&name[DEFINITIONS.len()..]).cloned().unwrap_or_default();
                let compile = move || {
                    let definition: Value =
                        api::json::trusted::from_slice(&codec::wire(&stored, revision).ok()?).ok()?;
                    Some(custom::established_rows(&definition, revision, converter))
                };
                let compiled = tokio::task::spawn_blocking(compile).await.map_err(Status::internal)?;
                rows.extend(compiled.unwrap_or_default());
            }
        }
    }
    Ok(rows)
}

/// A stored resource in a historical view.
struct Source {
    row: Arc<Resource>,
    /// The resource's key prefix, without `/registry/`.
    prefix: String,
    /// An empty cache, used only for decoding.
    decoder: Cache,
}

impl Source {
    fn new(view: &View, scope: &Scope) -> Result<Self, Status> {
        let row = view.catalog.get(&scope.resource).cloned().ok_or_else(Status::no_such_resource)?;
        let location = row.location.clone().ok_or_else(read_only)?;
        let prefix = location.prefix.strip_prefix(OBJECTS).unwrap_or_default().to_owned();
        Ok(Self { row, prefix, decoder: Cache::new(location) })
    }

    /// Returns the key prefix for a namespace.
    fn within(&self, namespace: &str) -> String {
        if namespace.is_empty() { self.prefix.clone() } else { format!("{}{namespace}/", self.prefix) }
    }

    fn object(&self, found: &PastObject) -> Result<Arc<Encoded>, String> {
        let (key, value) = (Bytes::from(found.name.clone()), found.value.clone()?);
        let kv = KeyValue { key, value, mod_revision: Revision(found.revision), ..KeyValue::default() };
        self.decoder.object(&kv).ok_or_else(|| "its stored value is corrupt".to_owned())
    }
}

/// See [`Registry::get`].
pub(crate) async fn get(core: &Core, view: &View, target: &Target) -> Result<Bytes, Status> {
    let source = Source::new(view, &target.scope)?;
    let row = &source.row;
    let facet = Facet::of(row, &target.subresource)?;
    check_scope(row, &target.scope.namespace, true)?;
    let name = format!("{}{}", source.within(&target.scope.namespace), target.name);
    let found = Scan::of_object(core, view.revision, &name).await?.next().await?;
    let found = found.unwrap_or_default().into_iter().find(|found| found.name == name);
    let found = found.ok_or_else(|| Status::not_found(&row.group_resource(), &target.name))?;
    let object = source.object(&found).map_err(|why| {
        let resource = row.group_resource();
        Status::failure(Reason::Gone, format!("{resource} {:?} existed at that time, but {why}", target.name))
    })?;
    let objects = if row.is_custom() { core.served(row, vec![object]).await? } else { vec![object] };
    let json = objects.first().map(|object| object.json.bytes()).unwrap_or_default();
    core.show(row, facet, json).await
}

/// See [`Registry::list_past`]. The resource version in `options` is ignored.
pub(crate) async fn list(
    core: &Core,
    view: &View,
    scope: &Scope,
    options: &ListOptions,
) -> Result<(Listed, Vec<Unreadable>), Status> {
    let source = Source::new(view, scope)?;
    let row = &source.row;
    check_scope(row, &scope.namespace, false)?;
    let selection =
        Selection::parse(row, &scope.namespace, &options.label_selector, &options.field_selector)?;
    let is_converted = is_selected_converted(row, &selection);
    let stored = if is_converted { selection.without_fields() } else { selection.clone() };
    let only = selection.required("metadata.name");
    let (mut listed, unreadable) = Box::pin(page(core, view, &source, &stored, only, options)).await?;
    if is_converted {
        listed.items = core.served_to_select(row, listed.items).await?;
        listed.items.retain(|object| selection.matches(object));
    } else {
        listed.items = core.served(row, listed.items).await?;
    }
    charge_to_budget(core, &mut listed.items)?;
    Ok((listed, unreadable))
}

/// Reads a page of objects in the storage version. If `only` is set, reads only the object with that name,
/// because the caller may not be authorized to see any others.
async fn page(
    core: &Core,
    view: &View,
    source: &Source,
    selection: &Selection,
    only: Option<&str>,
    options: &ListOptions,
) -> Result<(Listed, Vec<Unreadable>), Status> {
    let start = match options.continue_token.as_str() {
        "" => String::new(),
        token => format!("{}{}", source.prefix, Token::parse(token)?.start),
    };
    let within = source.within(&selection.namespace);
    let mut scan = match only.filter(|_| !selection.namespace.is_empty() || !source.row.namespaced) {
        Some(name) => Scan::of_object(core, view.revision, &format!("{within}{name}")).await?,
        None => Scan::of_prefix(core, view.revision, &within, &start).await?,
    };
    let mut listed =
        Listed { revision: view.revision, continue_token: String::new(), remaining: None, items: Vec::new() };
    let (mut unreadable, mut bytes) = (Vec::new(), 0);
    // Scale the page size with the remaining memory budget for historical reads, so that stalled watches,
    // which each hold a page, cannot exhaust it.
    let share = core.past.held_kib.available_permits() * 1024
        / (limits::PAST_HELD_BYTES_MAX / limits::PAST_PAGE_BYTES);
    let page_bytes = share.max(limits::PAST_PAGE_BYTES_MIN);
    while let Some(chunk) = scan.next().await? {
        for found in chunk {
            let key = &found.name[source.prefix.len()..];
            let (namespace, name) = key.split_once('/').unwrap_or(("", key));
            if only.is_some_and(|only| only != name) {
                continue;
            }
            let object = source.object(&found);
            if object.as_ref().is_ok_and(|object| !selection.matches(object)) {
                continue;
            }
            let count = listed.items.len() + unreadable.len();
            if options.limit > 0 && (count >= options.limit || bytes >= page_bytes) {
                listed.continue_token = Token::new(view.revision, key).encode();
                return Ok((listed, unreadable));
            }
            if bytes >= limits::PAST_LIST_BYTES_MAX {
                let message = "the historical list is too large for one response: paginate with `limit`";
                return Err(Status::bad_request(message));
            }
            bytes += key.len() + object.as_ref().map_or_else(String::len, |object| object.json.len());
            match object {
                Ok(object) => listed.items.push(object),
                Err(why) => {
                    unreadable.push(Unreadable { namespace: namespace.into(), name: name.into(), why })
                }
            }
        }
    }
    Ok((listed, unreadable))
}

/// The JSON of a list's last object, together with the memory permit for the whole list.
struct BudgetedJson {
    json: Bytes,
    _share: OwnedSemaphorePermit,
}

impl AsRef<[u8]> for BudgetedJson {
    fn as_ref(&self) -> &[u8] {
        &self.json
    }
}

/// Charges a large list to the memory budget until its last object is dropped. These objects are not shared
/// with a cache, and clients may read them slowly.
fn charge_to_budget(core: &Core, items: &mut [Arc<Encoded>]) -> Result<(), Status> {
    let Some((last, others)) = items.split_last_mut() else { return Ok(()) };
    let bytes = others.iter().map(|object| object.json.len()).sum::<usize>();
    if bytes < limits::PAST_PAGE_BYTES_MIN {
        return Ok(());
    }
    let kib = (bytes + last.json.len()) / 1024;
    let share =
        Arc::clone(&core.past.held_kib).try_acquire_many_owned(u32::try_from(kib).unwrap_or(u32::MAX));
    let share = share.map_err(|_| Status::too_many_requests("too many historical lists are in flight", 1))?;
    let json = Bytes::from_owner(BudgetedJson { json: last.json.bytes(), _share: share });
    *last = Arc::new(last.with_json(json.into()));
    Ok(())
}

/// See [`Registry::watch`]. Sends the initial events if requested, and then stays idle.
pub(crate) async fn watch(
    registry: &Registry,
    scope: &Scope,
    options: &WatchOptions,
) -> Result<WatchStream, Status> {
    let version = parse_version(&options.resource_version)?;
    let is_initial = options.send_initial_events || version.unwrap_or(0) == 0;
    let query = ListOptions {
        label_selector: options.label_selector.clone(),
        field_selector: options.field_selector.clone(),
        limit: limits::PAST_CHUNK,
        ..ListOptions::default()
    };
    if !is_initial {
        return Ok(Box::pin(stream::pending::<Result<Event, Status>>()));
    }
    let first = registry.list(scope, &query).await?;
    let watcher = Watcher {
        registry: registry.clone(),
        scope: scope.clone(),
        query: ListOptions { continue_token: first.continue_token, ..query },
        items: first.items.into_iter(),
        end: (options.send_initial_events && options.bookmarks).then_some(first.revision),
    };
    Ok(Box::pin(stream::unfold(Some(watcher), |watcher| async move {
        let mut watcher = watcher?;
        let event = watcher.next().await;
        let goes_on = event.is_ok().then_some(watcher);
        Some((event, goes_on))
    })))
}

/// A historical watch. It reads the next page only after the client has consumed the previous one.
struct Watcher {
    registry: Registry,
    scope: Scope,
    query: ListOptions,
    items: std::vec::IntoIter<Arc<Encoded>>,
    /// The revision of the pending bookmark that ends the initial events.
    end: Option<i64>,
}

impl Watcher {
    async fn next(&mut self) -> Result<Event, Status> {
        loop {
            if let Some(object) = self.items.next() {
                return Ok(Event { kind: EventKind::Added, revision: object.revision, object: Some(object) });
            }
            if self.query.continue_token.is_empty() {
                break;
            }
            let page = self.registry.list(&self.scope, &self.query).await?;
            (self.items, self.query.continue_token) = (page.items.into_iter(), page.continue_token);
        }
        match self.end.take() {
            Some(revision) => Ok(Event { kind: EventKind::InitialEventsEnd, object: None, revision }),
            None => std::future::pending().await,
        }
    }
}
