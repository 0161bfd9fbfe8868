//! Reads the objects that a restore is about, as they were and as they are. Nothing here is authorized: what the caller may not
//! read is left out when the plan is applied.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use api::{
    Reason, Status, meta,
    objects::{Scope, Target},
};
use registry::{Catalog, ListOptions, Registry, Resource};
use serde_json::Value;

use super::{
    Mode, content, is_container, is_definitions,
    plan::{self, Item, Items, Key},
};
use crate::{limits, selection::is_namespaces};

/// Records of what happened, which nobody wants back.
const NEVER: [&str; 3] = ["events", "events.events.k8s.io", "leases.coordination.k8s.io"];
/// Kinds that controllers make in nearly all cases, and whose past is short: it is no failure if that is gone.
const SHORT_LIVED: [&str; 3] = ["pods", "endpoints", "endpointslices.discovery.k8s.io"];

/// Objects whose past cannot be read: one, or without a name all of a kind.
pub struct Gap {
    pub key: Key,
    pub row: Arc<Resource>,
    pub why: String,
}

pub struct Loader<'a> {
    present: &'a Registry,
    past: &'a Registry,
    mode: Mode,
    bytes: usize,
    pub items: Items,
    pub gaps: Vec<Gap>,
}

impl<'a> Loader<'a> {
    pub fn new(present: &'a Registry, past: &'a Registry, mode: Mode) -> Self {
        Self { present, past, mode, bytes: 0, items: Items::new(), gaps: Vec::new() }
    }

    /// Loads an object. If it is gone, or this is an undelete, then also what went with it. `is_namespace` asks for the contents of
    /// a Namespace in any case.
    pub async fn load(&mut self, root: &Key, is_namespace: bool) -> Result<(), Status> {
        let rows = stored_rows(&self.past.catalog());
        let absent = || Status::failure(Reason::NotFound, format!("{root} did not exist at that moment"));
        let row = rows.iter().find(|row| row.group_resource() == root.resource).ok_or_else(absent)?.clone();
        if row.namespaced == root.namespace.is_empty() {
            let has = if row.namespaced { "needs a" } else { "has no" };
            return Err(Status::bad_request(format!("a {} {has} namespace", row.kind)));
        }
        let then = find(self.past, &row, root).await?.filter(|then| !meta::is_terminating(then));
        let now = find(self.present, &row, root).await?;
        if now.as_ref().is_some_and(meta::is_terminating) {
            let why = format!("{root} is still being deleted: try again when it is gone");
            return Err(Status::failure(Reason::Conflict, why));
        }
        let with_contents = is_namespace || now.is_none() || self.mode == Mode::Undelete;
        // The rollback of a creation is a deletion, but never that of a whole namespace or kind.
        if then.is_none() && (with_contents || is_container(&root.resource)) {
            return Err(absent());
        }
        self.items.insert(root.clone(), Item { row, then, now });
        if !with_contents {
            return Ok(());
        }
        let namespaced: Vec<Arc<Resource>> = rows.iter().filter(|row| row.namespaced).cloned().collect();
        if is_namespaces(&root.resource) {
            for row in &namespaced {
                self.kind(row, &root.name).await?;
            }
            return Ok(());
        }
        if is_definitions(&root.resource) {
            for row in &rows {
                if row.group_resource().to_string() == root.name {
                    self.kind(row, "").await?;
                }
            }
        }
        self.dependents(&namespaced).await
    }

    /// Loads all objects of a kind, but for those that a controller makes.
    async fn kind(&mut self, row: &Arc<Resource>, namespace: &str) -> Result<(), Status> {
        let name = row.group_resource().to_string();
        if NEVER.contains(&name.as_str()) {
            return Ok(());
        }
        let keep: fn(&Resource, &Value) -> bool = |row, object| {
            content::holds_state(&row.group_resource(), object) || content::controller(object).is_none()
        };
        let (then, unreadable) = match self.list(true, row, namespace, keep).await {
            Ok(listed) => listed,
            Err(status) if status.is(Reason::Expired) && SHORT_LIVED.contains(&name.as_str()) => {
                return Ok(());
            }
            Err(status) if status.is(Reason::RequestEntityTooLarge) => return Err(status),
            Err(status) => {
                let key = Key::new(row.group_resource(), namespace, "");
                self.gaps.push(Gap { key, row: row.clone(), why: status.message });
                return Ok(());
            }
        };
        let mut now = match self.present.resource(&row.gvr()).await {
            Some(_) => self.list(false, row, namespace, keep).await?.0,
            None => BTreeMap::new(),
        };
        for gap in unreadable {
            // What was there and cannot be read was not made since.
            if now.remove(&gap.key).is_none() || self.mode == Mode::Rollback {
                self.gaps.push(gap);
            }
        }
        for (key, then) in then {
            let item = Item { row: row.clone(), then: Some(then), now: now.remove(&key) };
            self.items.insert(key, item);
        }
        for (key, now) in now {
            self.items.insert(key, Item { row: row.clone(), then: None, now: Some(now) });
        }
        Ok(())
    }

    /// Loads what the loaded objects owned in their namespaces, and is missing.
    async fn dependents(&mut self, rows: &[Arc<Resource>]) -> Result<(), Status> {
        let namespaces: BTreeSet<String> = self
            .items
            .keys()
            .map(|key| key.namespace.clone())
            .filter(|namespace| !namespace.is_empty())
            .collect();
        let mut owned = Items::new();
        for namespace in namespaces.into_iter().take(limits::DEPENDENTS_NAMESPACES_MAX) {
            for row in rows {
                let name = row.group_resource().to_string();
                if NEVER.contains(&name.as_str()) || SHORT_LIVED.contains(&name.as_str()) {
                    continue;
                }
                match self
                    .list(true, row, &namespace, |_, object| content::owners(object).next().is_some())
                    .await
                {
                    Ok((listed, _)) => {
                        for (key, then) in listed {
                            owned.insert(key, Item { row: row.clone(), then: Some(then), now: None });
                        }
                    }
                    Err(status) if status.is(Reason::Expired) => {}
                    Err(status) => return Err(status),
                }
            }
        }
        for (key, item) in plan::dependents(&self.items, owned) {
            if !self.items.contains_key(&key) && find(self.present, &item.row, &key).await?.is_none() {
                self.items.insert(key, item);
            }
        }
        Ok(())
    }

    async fn list(
        &mut self,
        is_past: bool,
        row: &Arc<Resource>,
        namespace: &str,
        keep: fn(&Resource, &Value) -> bool,
    ) -> Result<(BTreeMap<Key, Value>, Vec<Gap>), Status> {
        let scope = Scope { resource: row.gvr(), namespace: namespace.to_owned() };
        let key = |namespace: &str, name: &str| Key::new(row.group_resource(), namespace, name);
        let mut options = ListOptions { limit: limits::LIST_PAGE, ..ListOptions::default() };
        let (mut objects, mut gaps) = (BTreeMap::new(), Vec::new());
        loop {
            let (page, unreadable) = match is_past {
                true => self.past.list_past(&scope, &options).await?,
                false => (self.present.list(&scope, &options).await?, Vec::new()),
            };
            for one in unreadable {
                gaps.push(Gap { key: key(&one.namespace, &one.name), row: row.clone(), why: one.why });
            }
            for encoded in &page.items {
                let object: Value =
                    serde_json::from_slice(&encoded.json.bytes()).map_err(Status::internal)?;
                if keep(row, &object) && !(is_past && meta::is_terminating(&object)) {
                    self.bytes += encoded.json.len();
                    objects.insert(key(&encoded.namespace, &encoded.name), object);
                }
                if self.bytes > limits::LOADED_BYTES_MAX {
                    let why = format!(
                        "the objects have more than {} MiB: restore them one by one",
                        limits::LOADED_BYTES_MAX >> 20
                    );
                    return Err(Status::failure(Reason::RequestEntityTooLarge, why));
                }
            }
            if page.continue_token.is_empty() {
                return Ok((objects, gaps));
            }
            options.continue_token = page.continue_token;
            tokio::task::yield_now().await;
        }
    }
}

/// One row for each place in the store. It is of the stored version if that is served: another may need a webhook that is gone too.
fn stored_rows(catalog: &Catalog) -> Vec<Arc<Resource>> {
    let mut by_place: BTreeMap<&str, &Arc<Resource>> = BTreeMap::new();
    for row in catalog.rows().iter().filter(|row| row.serves("create") && row.serves("list")) {
        let Some(location) = &row.location else { continue };
        let chosen = by_place.entry(location.prefix.as_str()).or_insert(row);
        if location.kind == row.gvk() {
            *chosen = row;
        }
    }
    by_place.into_values().cloned().collect()
}

pub async fn find(registry: &Registry, row: &Resource, key: &Key) -> Result<Option<Value>, Status> {
    get(registry, Target::new(row.gvr(), &key.namespace, &key.name)).await
}

pub async fn get(registry: &Registry, target: Target) -> Result<Option<Value>, Status> {
    match registry.get(&target, "").await {
        Ok(json) => serde_json::from_slice(&json).map(Some).map_err(Status::internal),
        Err(status) if status.is(Reason::NotFound) => Ok(None),
        Err(status) => Err(status),
    }
}
