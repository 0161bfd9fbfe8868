//! Loads the past and current states of the objects in a restore. Performs no authorization: objects that the
//! requesting user may not read are omitted later, when the plan is applied.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use api::{
    GroupResource, Reason, Status, meta,
    objects::{Scope, Target},
};
use apiserver::endpoint::Access;
use registry::{
    Catalog, Encoded, ListOptions, Registry, Resource,
    past::{Action, Changes},
};
use serde_json::Value;

use super::{
    Mode, content, effects, is_container, is_definitions,
    plan::{self, Item, Items, Key, Run, Task},
};
use crate::{
    authorship::{self, Author},
    limits,
    selection::{self, is_namespaces},
    wire::Verb,
};

/// Transient records that are never restored.
const NEVER: [&str; 3] = ["events", "events.events.k8s.io", "leases.coordination.k8s.io"];
/// Resources that are nearly always created by controllers and have short history retention. A restore does
/// not treat their expired history as a failure.
const SHORT_LIVED: [&str; 3] = ["pods", "endpoints", "endpointslices.discovery.k8s.io"];

/// An object whose history cannot be read. An empty name stands for all objects of the kind.
pub struct Gap {
    pub key: Key,
    pub row: Arc<Resource>,
    pub why: String,
    /// Whether the kind is [`SHORT_LIVED`].
    pub is_expected: bool,
}

/// The objects of one kind.
#[derive(Default)]
struct Listing {
    whole: BTreeMap<Key, Value>,
    /// The [outlines](content::outline) of the objects that were not requested in full.
    outlines: BTreeMap<Key, Value>,
    /// The objects that were terminating at the restore point, and are therefore in neither map.
    terminating: Vec<Key>,
    gaps: Vec<Gap>,
}

/// A predicate that selects the objects to load in full.
type Keep = fn(&GroupResource, &Value) -> bool;

pub struct Loader<'a> {
    access: &'a Access,
    present: &'a Registry,
    past: &'a Registry,
    mode: Mode,
    bytes: usize,
    pub items: Items,
    pub gaps: Vec<Gap>,
}

impl<'a> Loader<'a> {
    pub fn new(access: &'a Access, past: &'a Registry, mode: Mode) -> Self {
        Self {
            access,
            present: access.registry(),
            past,
            mode,
            bytes: 0,
            items: Items::new(),
            gaps: Vec::new(),
        }
    }

    /// Loads an object. If it no longer exists or this is an undelete, also loads the objects deleted with
    /// it. With `is_namespace`, always loads the contents of the Namespace.
    pub async fn load(&mut self, root: &Key, is_namespace: bool) -> Result<(), Status> {
        let rows = stored_rows(&self.past.catalog());
        let absent = || Status::failure(Reason::NotFound, format!("{root} did not exist at that time"));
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
        // Rolling back a creation deletes the object, but never a whole namespace or CRD.
        if then.is_none() && (with_contents || is_container(&root.resource)) {
            return Err(absent());
        }
        let is_rescaled = then.as_ref().zip(now.as_ref()).is_some_and(|(then, now)| {
            then["spec"]["volumeClaimTemplates"].is_array() && plan::ordinals(then) != plan::ordinals(now)
        });
        self.items.insert(root.clone(), Item::new(&row, then, now));
        if !with_contents {
            if is_rescaled && root.resource.to_string() == effects::STATEFUL_SETS {
                Box::pin(self.claims_in(&rows, &root.namespace)).await?;
            }
            return Ok(());
        }
        if is_namespaces(&root.resource) {
            let mut kinds = stored_rows(&self.present.catalog());
            kinds.retain(|new| rows.iter().all(|old| old.group_resource() != new.group_resource()));
            kinds.extend(rows);
            kinds.retain(|row| row.namespaced);
            let mut claims = Vec::new();
            for row in &kinds {
                let terminating = self.kind(row, &root.name).await?;
                if content::is_claims(&row.group_resource()) {
                    claims.extend(terminating.into_iter().map(|key| (key, row.clone())));
                }
            }
            Box::pin(self.claims(claims)).await?;
        } else {
            for row in &rows {
                if is_definitions(&root.resource) && row.group_resource().to_string() == root.name {
                    self.kind(row, "").await?;
                }
            }
            self.dependents(&rows).await?;
        }
        let after = self.past.revision().unwrap_or_default();
        for (key, item) in &mut self.items {
            let may_rerun = item.then.as_ref().is_some_and(|then| {
                content::runs_once(&key.resource, then)
                    && content::controller(then).is_none()
                    && !content::has_finished(&key.resource, then)
            });
            if may_rerun && item.now.as_ref().is_none_or(meta::is_terminating) {
                item.run = run_after(self.present, key, after).await?;
            }
        }
        Ok(())
    }

    /// Loads the current objects that [`effects::review`] needs for these tasks.
    pub async fn load_affected(&mut self, tasks: &[Task<'_>]) -> Result<Items, Status> {
        let mut namespaces: BTreeSet<String> = tasks
            .iter()
            .filter(|task| effects::needs_present(task))
            .map(|task| task.key.namespace.clone())
            .collect();
        if namespaces.contains("") {
            namespaces.retain(String::is_empty);
        }
        let deletes = tasks.iter().any(|task| task.verb == Verb::Delete);
        let mut affected = Items::new();
        for row in stored_rows(&self.present.catalog()) {
            let resource = row.group_resource();
            let is_sets = resource.to_string() == effects::STATEFUL_SETS;
            if resource.resource == "events" || !(deletes || is_sets || content::is_claims(&resource)) {
                continue;
            }
            for namespace in &namespaces {
                let namespace = if row.namespaced { namespace.as_str() } else { "" };
                let keep: Keep = if is_sets { |_, _| true } else { |_, _| false };
                let listing = self.list(false, &row, namespace, keep).await?;
                for (key, now) in listing.whole.into_iter().chain(listing.outlines) {
                    affected.insert(key, Item::new(&row, None, Some(now)));
                }
            }
        }
        Ok(affected)
    }

    /// Loads all objects of a kind, except those that a controller routinely creates and replaces. Returns
    /// those that were left out because they were terminating at the restore point.
    async fn kind(&mut self, row: &Arc<Resource>, namespace: &str) -> Result<Vec<Key>, Status> {
        if NEVER.contains(&row.group_resource().to_string().as_str()) {
            return Ok(Vec::new());
        }
        let mut then = match self.past.catalog().get(&row.gvr()) {
            Some(_) => self.list_past(row, namespace, is_relevant).await?,
            None => Listing::default(),
        };
        let mut now = match self.present.resource(&row.gvr()).await {
            Some(_) => self.list(false, row, namespace, is_relevant).await?,
            None => Listing::default(),
        };
        for gap in std::mem::take(&mut then.gaps) {
            // An object with unreadable history may have existed, so do not treat it as newly created.
            if gap.key.name.is_empty() {
                for objects in [&mut now.whole, &mut now.outlines] {
                    objects
                        .retain(|key, _| !gap.key.namespace.is_empty() && key.namespace != gap.key.namespace);
                }
            }
            now.outlines.remove(&gap.key);
            if now.whole.remove(&gap.key).is_none() || self.mode == Mode::Rollback {
                self.gaps.push(gap);
            }
        }
        // Controller-owned objects are listed with their metadata only. An object that was adopted or
        // orphaned since the restore point is therefore complete in only one of the past and current
        // listings.
        for (key, then) in then.whole {
            let now = match now.outlines.remove(&key).is_some() {
                true => find(self.present, row, &key).await?,
                false => now.whole.remove(&key),
            };
            let author = match &now {
                Some(now)
                    if content::controller(&then).is_some()
                        && !plan::changes(&key.resource, &then, now).changes.is_empty() =>
                {
                    self.author(row, &key, &then).await?
                }
                _ => Author::Cluster,
            };
            self.items.insert(key, Item { author, ..Item::new(row, Some(then), now) });
        }
        for (objects, is_whole) in [(now.whole, true), (now.outlines, false)] {
            for (key, now) in objects {
                if then.outlines.get(&key).is_some_and(|then| meta::uid(then) == meta::uid(&now)) {
                    continue;
                }
                let author = self.author(row, &key, &now).await?;
                let now = match author {
                    _ if is_whole => Some(now),
                    Author::Cluster | Author::Unknown => continue,
                    Author::User | Author::Operator => {
                        let now = find(self.present, row, &key).await?;
                        self.charge(now.as_ref().map_or(0, |now| now.to_string().len()))?;
                        now
                    }
                };
                self.items.insert(key, Item { author, ..Item::new(row, None, now) });
            }
        }
        Ok(then.terminating)
    }

    /// Determines [`Item::author`] for an object.
    async fn author(&self, row: &Resource, key: &Key, object: &Value) -> Result<Author, Status> {
        let Some(owner) = content::controller(object).filter(|_| self.mode == Mode::Rollback) else {
            return Ok(Author::Cluster);
        };
        let after = self.past.revision().unwrap_or_default();
        Box::pin(authorship::find(self.access, row, (&key.namespace, &key.name), owner, after)).await
    }

    /// Loads the dependents of the loaded objects that are missing or about to be deleted, and the claims of
    /// StatefulSets.
    async fn dependents(&mut self, rows: &[Arc<Resource>]) -> Result<(), Status> {
        // PersistentVolumes have no dependents, and restoring them must not require the history of every
        // namespace.
        let mut namespaces: BTreeSet<String> = (self.items.keys())
            .filter(|key| {
                !is_definitions(&key.resource) && !selection::is_core(&key.resource, "persistentvolumes")
            })
            .map(|key| key.namespace.clone())
            .collect();
        if namespaces.contains("") || namespaces.len() > limits::DEPENDENTS_NAMESPACES_MAX {
            namespaces = BTreeSet::from([String::new()]);
        }
        let (mut candidates, mut claims) = (Items::new(), Vec::new());
        for namespace in &namespaces {
            for row in rows {
                if NEVER.contains(&row.group_resource().to_string().as_str())
                    || !(row.namespaced || namespace.is_empty())
                {
                    continue;
                }
                let listing = self.list_past(row, namespace, |_, _| false).await?;
                if content::is_claims(&row.group_resource()) {
                    // A claim that is deleted just before its StatefulSet terminates until its pod is gone.
                    let keys = listing.outlines.keys().cloned().chain(listing.terminating);
                    claims.extend(keys.map(|key| (key, row.clone())));
                }
                for (key, then) in listing.outlines {
                    candidates.insert(key, Item::new(row, Some(then), None));
                }
                for gap in listing.gaps {
                    if !gap.is_expected
                        && (gap.key.name.is_empty() || find(self.present, row, &gap.key).await?.is_none())
                    {
                        self.gaps.push(Gap { why: format!("dependents may be missing: {}", gap.why), ..gap });
                    }
                }
            }
        }
        let mut surviving = BTreeSet::new();
        for (key, Item { row, then: outline, .. }) in plan::dependents(&self.items, candidates) {
            if self.items.contains_key(&key)
                || !outline.is_some_and(|outline| is_relevant(&key.resource, &outline))
            {
                continue;
            }
            let (then, now) = (find(self.past, &row, &key).await?, find(self.present, &row, &key).await?);
            self.charge(then.iter().chain(&now).map(|object| object.to_string().len()).sum())?;
            if now.is_some() {
                surviving.insert(key.clone());
            }
            self.items.insert(key, Item::new(&row, then, now));
        }
        for key in plan::pending_deletions(&self.items) {
            surviving.remove(key);
        }
        self.items.retain(|key, _| !surviving.contains(key));
        Box::pin(self.claims(claims)).await
    }

    /// Runs [`Self::claims`] on all claims that a namespace had.
    async fn claims_in(&mut self, rows: &[Arc<Resource>], namespace: &str) -> Result<(), Status> {
        let Some(row) = rows.iter().find(|row| content::is_claims(&row.group_resource())) else {
            return Ok(());
        };
        let Listing { outlines, terminating, gaps, .. } =
            self.list_past(row, namespace, |_, _| false).await?;
        self.gaps.extend(gaps);
        let candidates = outlines.into_keys().chain(terminating).map(|key| (key, row.clone())).collect();
        self.claims(candidates).await
    }

    /// Loads the `candidates` that belonged to a loaded StatefulSet and have been deleted since. Without them,
    /// its pods would get empty volumes.
    async fn claims(&mut self, mut candidates: Vec<(Key, Arc<Resource>)>) -> Result<(), Status> {
        let sets: Vec<(&Key, &Item)> =
            self.items.iter().filter(|(key, _)| key.resource.to_string() == effects::STATEFUL_SETS).collect();
        candidates.retain(|(claim, _)| {
            self.items.get(claim).is_none_or(|item| item.then.is_none())
                && sets.iter().any(|(key, set)| match (self.mode, &set.then) {
                    (Mode::Undelete, Some(then)) => plan::claim_ordinal(key, then, claim).is_some(),
                    // A running replica may have been given a new claim on purpose.
                    (Mode::Rollback, _) | (_, None) => plan::needs_claim(key, set, claim),
                })
        });
        for (key, row) in candidates {
            let (then, now) = (find(self.past, &row, &key).await?, find(self.present, &row, &key).await?);
            let is_intact = (then.as_ref().zip(now.as_ref()))
                .is_some_and(|(then, now)| meta::uid(then) == meta::uid(now) && !meta::is_terminating(now));
            let item = Item::new(&row, then, now);
            if !is_intact || plan::is_leaving_with_pod(&key, &item) {
                self.charge(item.then.iter().chain(&item.now).map(|object| object.to_string().len()).sum())?;
                self.items.insert(key, item);
            }
        }
        Ok(())
    }

    /// Lists the objects of a kind at the restore point. Objects whose history cannot be read are recorded as
    /// gaps.
    async fn list_past(
        &mut self,
        row: &Arc<Resource>,
        namespace: &str,
        keep: Keep,
    ) -> Result<Listing, Status> {
        let is_short_lived = SHORT_LIVED.contains(&row.group_resource().to_string().as_str());
        let (mut all, mut scopes) = (Listing::default(), vec![namespace.to_owned()]);
        while let Some(namespace) = scopes.pop() {
            let status = match self.list(true, row, &namespace, keep).await {
                Ok(listing) => {
                    all.whole.extend(listing.whole);
                    all.outlines.extend(listing.outlines);
                    all.terminating.extend(listing.terminating);
                    all.gaps.extend(listing.gaps);
                    continue;
                }
                Err(status) if status.is(Reason::RequestEntityTooLarge) => return Err(status),
                Err(status) => status,
            };
            let is_expired = status.is(Reason::Expired);
            // Retention is per namespace. Expired history in one namespace must not hide the others.
            if is_expired && !is_short_lived && row.namespaced && namespace.is_empty() {
                scopes = self.past_namespaces().await;
                if !scopes.is_empty() {
                    continue;
                }
            }
            let key = Key::new(row.group_resource(), &namespace, "");
            all.gaps.push(Gap {
                key,
                row: row.clone(),
                why: status.message,
                is_expected: is_expired && is_short_lived,
            });
        }
        Ok(all)
    }

    /// Returns the namespaces at the restore point, or none if they cannot be read.
    async fn past_namespaces(&mut self) -> Vec<String> {
        let row = self.past.catalog().rows().iter().find(|row| is_namespaces(&row.group_resource())).cloned();
        let Some(row) = row else { return Vec::new() };
        let listing = self.list(true, &row, "", |_, _| false).await.unwrap_or_default();
        listing.outlines.into_keys().map(|key| key.name).collect()
    }

    async fn list(
        &mut self,
        is_past: bool,
        row: &Arc<Resource>,
        namespace: &str,
        keep: Keep,
    ) -> Result<Listing, Status> {
        let scope = Scope { resource: row.gvr(), namespace: namespace.to_owned() };
        let key = |namespace: &str, name: &str| Key::new(row.group_resource(), namespace, name);
        let mut options = ListOptions { limit: limits::LIST_PAGE, ..ListOptions::default() };
        let mut listing = Listing::default();
        loop {
            let (page, unreadable) = match is_past {
                true => self.past.list_past(&scope, &options).await?,
                false => (self.present.list(&scope, &options).await?, Vec::new()),
            };
            for one in unreadable {
                listing.gaps.push(Gap {
                    key: key(&one.namespace, &one.name),
                    row: row.clone(),
                    why: one.why,
                    is_expected: false,
                });
            }
            for encoded in &page.items {
                let object = encoded.tree()?;
                let key = key(&encoded.namespace, &encoded.name);
                if is_past && meta::is_terminating(&object) {
                    listing.terminating.push(key);
                    continue;
                }
                if keep(&key.resource, &object) {
                    self.charge(encoded.json.len())?;
                    listing.whole.insert(key, object);
                } else {
                    let outline = content::outline(&object);
                    self.charge(outline.to_string().len())?;
                    listing.outlines.insert(key, outline);
                }
            }
            if page.continue_token.is_empty() {
                return Ok(listing);
            }
            options.continue_token = page.continue_token;
            tokio::task::yield_now().await;
        }
    }

    fn charge(&mut self, bytes: usize) -> Result<(), Status> {
        self.bytes += bytes;
        if self.bytes <= limits::LOADED_BYTES_MAX {
            return Ok(());
        }
        let why =
            format!("the objects exceed {} MiB: restore them individually", limits::LOADED_BYTES_MAX >> 20);
        Err(Status::failure(Reason::RequestEntityTooLarge, why))
    }
}

/// Returns whether the object may need a restore step. This includes active ReplicaSets, which must be
/// restored for a paused Deployment.
fn is_relevant(resource: &GroupResource, object: &Value) -> bool {
    !content::is_derived(resource, object) || content::is_active_replica_set(resource, object)
}

/// Checks whether a Job or pod with this name finished after revision `after`. A pod that exits because it is
/// being deleted does not count.
async fn run_after(registry: &Registry, key: &Key, after: i64) -> Result<Run, Status> {
    let Key { resource, namespace, name } = key.clone();
    let mut changes_query =
        Changes { resource: Some(resource), namespace, name, after, ..Changes::default() };
    let mut run = Run::Unknown;
    for _ in 0..limits::RUN_PAGES_MAX {
        let page = match registry.changes(&changes_query).await {
            // An external store does not support listing changes.
            Err(status) if status.is(Reason::NotFound) => break,
            page => page?,
        };
        for change in page.changes {
            let Some(before) = change.before else { continue };
            let before: Value = api::json::from_slice(&before).map_err(Status::internal)?;
            if !meta::is_terminating(&before) && content::has_finished(&key.resource, &before) {
                return Ok(Run::Finished);
            }
            if change.action == Action::Deleted {
                run = Run::Unfinished;
            }
        }
        match page.next {
            Some(until) => changes_query.until = until,
            None => return Ok(run),
        }
    }
    Ok(Run::Unknown)
}

/// Returns one resource per storage prefix. Prefers the storage version if it is served, because other
/// versions may need a conversion webhook that was also deleted.
fn stored_rows(catalog: &Catalog) -> Vec<Arc<Resource>> {
    let mut by_prefix: BTreeMap<&str, &Arc<Resource>> = BTreeMap::new();
    for row in catalog.rows().iter().filter(|row| row.serves("create") && row.serves("list")) {
        let Some(location) = &row.location else { continue };
        let chosen = by_prefix.entry(location.prefix.as_str()).or_insert(row);
        if location.kind == row.gvk() {
            *chosen = row;
        }
    }
    by_prefix.into_values().cloned().collect()
}

pub async fn find(registry: &Registry, row: &Resource, key: &Key) -> Result<Option<Value>, Status> {
    get(registry, Target::new(row.gvr(), &key.namespace, &key.name)).await
}

pub async fn get(registry: &Registry, target: Target) -> Result<Option<Value>, Status> {
    match registry.get(&target, "").await {
        Ok(json) => Encoded::unstored(json).tree().map(Some),
        Err(status) if status.is(Reason::NotFound) => Ok(None),
        Err(status) => Err(status),
    }
}
