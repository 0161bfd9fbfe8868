//! Keeps the catalog in sync with the stored CustomResourceDefinitions.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use api::{GroupVersionResource, Status, meta, objects::Scope};
use futures::{
    StreamExt as _,
    future::{AbortHandle, Abortable, BoxFuture, abortable},
    stream::FuturesUnordered,
};
use serde_json::Value;

use super::{cleanup, names, rows::rows};
use crate::{
    Converter, Resource, catalog, clock,
    contract::{Event, EventKind, WatchOptions},
    limits, storage,
    strategy::{definition::CLEANUP, rules::text},
    tree::{items_mut, take},
    verbs::{self, Core},
};

/// Waits until every CRD in this server's cache is served, so that a client that saw `Established` finds the
/// resource. Returns `false` on timeout.
pub(crate) async fn settled(core: &Core) -> bool {
    let Some(cache) = core.cache_of(GROUP, "v1", PLURAL) else { return true };
    let newest = cache.snapshot(0).revision();
    let mut followed = core.followed.subscribe();
    tokio::time::timeout(limits::DEFINITIONS_WAIT_MAX, followed.wait_for(|at| *at >= newest)).await.is_ok()
}

/// Waits until this server serves every CRD that was stored before the call, including through other servers.
/// Only then is it safe to report that a resource does not exist.
pub(crate) async fn current(core: &Core) -> Result<(), Status> {
    let Some(cache) = core.cache_of(GROUP, "v1", PLURAL) else { return Ok(()) };
    core.storage.wait_current(&cache).await?;
    core.follow_version();
    if settled(core).await { Ok(()) } else { Err(storage::behind()) }
}

pub(super) const GROUP: &str = "apiextensions.k8s.io";
pub(super) const PLURAL: &str = "customresourcedefinitions";

/// A cached CRD without its schemas.
struct CachedDefinition {
    brief: Value,
    /// The CRD state from which the served resources in `rows` were built. They are rebuilt when this state
    /// changes.
    built_from: (i64, Value, bool, bool),
    rows: Vec<Arc<Resource>>,
}

struct Follower {
    core: Arc<Core>,
    known: BTreeMap<String, CachedDefinition>,
    /// Initial events of CRDs that want new names. They wait until all names in use are known.
    deferred: Vec<(Value, i64)>,
    /// Names of the CRDs whose status could not be written.
    unwritten: BTreeSet<String>,
    /// The running cleanups by CRD name. One must not outlive its CRD, or it would delete the custom
    /// resources of a new CRD with that name.
    cleaning: BTreeMap<String, AbortHandle>,
    cleanups: FuturesUnordered<Abortable<BoxFuture<'static, String>>>,
}

/// Spawns a task that watches CRDs until the server shuts down.
pub(crate) fn follow(core: &Arc<Core>) {
    let mut follower = Follower {
        core: Arc::clone(core),
        known: BTreeMap::new(),
        deferred: Vec::new(),
        unwritten: BTreeSet::new(),
        cleaning: BTreeMap::new(),
        cleanups: FuturesUnordered::new(),
    };
    core.storage.tasks.spawn_until_stopped("CRD watch", async move {
        let mut backoff = retry::STARTUP.backoff();
        loop {
            if let Err(why) = follower.watch().await {
                tracing::debug!(%why, "the CustomResourceDefinition watch ended; restarting");
            }
            backoff.wait().await;
        }
    });
}

impl Follower {
    async fn watch(&mut self) -> Result<(), Status> {
        let scope =
            Scope { resource: GroupVersionResource::new(GROUP, "v1", PLURAL), namespace: String::new() };
        // Bookmarks are required, because one marks the end of the initial events.
        let options = WatchOptions { send_initial_events: true, bookmarks: true, ..WatchOptions::default() };
        let mut events = verbs::watch::watch(&self.core, &scope, &options).await?;
        let mut seen = Some(BTreeSet::new());
        self.deferred.clear();
        let mut failures = 0;
        loop {
            tokio::select! {
                event = events.next() => match event {
                    Some(event) => self.take(event?, &mut seen).await,
                    None => return Ok(()),
                },
                Some(finished) = self.cleanups.next(), if !self.cleanups.is_empty() => {
                    if let Ok(name) = finished {
                        self.cleaning.remove(&name);
                    }
                }
                () = tokio::time::sleep(retry::REQUEST.delay(failures)), if !self.unwritten.is_empty() => {
                    for name in std::mem::take(&mut self.unwritten) {
                        self.update_status(&name).await;
                    }
                    failures = if self.unwritten.is_empty() { 0 } else { failures + 1 };
                }
            }
        }
    }

    async fn take(&mut self, event: Event, seen: &mut Option<BTreeSet<String>>) {
        let revision = event.revision;
        if event.kind == EventKind::InitialEventsEnd {
            // Remove CRDs that were deleted while the watch was down.
            let seen = seen.take().unwrap_or_default();
            let gone: Vec<String> = self.known.keys().filter(|name| !seen.contains(*name)).cloned().collect();
            for name in gone {
                self.forget(&name).await;
            }
            let mut deferred = std::mem::take(&mut self.deferred);
            deferred.sort_by_key(|(definition, _)| !names::is_true(definition, "Established"));
            for (definition, revision) in deferred {
                self.sync_definition(definition, revision).await;
            }
        }
        if let Some(object) = &event.object {
            seen.iter_mut().for_each(|seen| _ = seen.insert(object.name.clone()));
            match (event.kind, object.tree()) {
                (EventKind::Deleted, _) => self.forget(&object.name).await,
                (_, Ok(definition)) if seen.is_some() && names::wants_names(&definition) => {
                    self.deferred.push((definition, revision));
                }
                (_, Ok(definition)) => self.sync_definition(definition, revision).await,
                (_, Err(why)) => {
                    tracing::error!(name = object.name, %why, "a CustomResourceDefinition cannot be read")
                }
            }
        }
        if seen.is_some() {
            // A watch's initial events are ordered by name rather than by revision, so they must not advance
            // the revision up to which CRDs count as processed.
            return;
        }
        self.core.followed.send_if_modified(|reached| {
            let moved = revision > *reached;
            *reached = revision.max(*reached);
            moved
        });
    }

    /// Starts serving the current state of a CRD and updates its status.
    async fn sync_definition(&mut self, definition: Value, revision: i64) {
        let name = meta::name(&definition).to_owned();
        if self.known.get(&name).is_some_and(|known| meta::uid(&known.brief) != meta::uid(&definition)) {
            self.forget(&name).await;
        }
        let others = self.known.values().map(|known| &known.brief);
        let settled = names::settle(&definition, others, &clock::now());
        let built_from = (
            meta::generation(&settled),
            settled["status"]["acceptedNames"].clone(),
            meta::is_terminating(&settled),
            Converter::is_required_by(&settled),
        );
        let is_changed = settled["status"] != definition["status"];
        let mut brief = settled.clone();
        take(&mut brief, &["spec", "versions"]);
        // A built-in resource shadows a CRD with the same plural or kind. Otherwise, deleting the CRD would
        // remove the built-in objects, or the garbage collector would look for their dependents' owners in
        // the wrong resource.
        let kind = text(&brief, "/status/acceptedNames/kind");
        let (group, plural) = (text(&brief, "/spec/group"), text(&brief, "/spec/names/plural"));
        let is_served = names::is_true(&settled, "Established")
            && !catalog::is_builtin(self.core.options.apis, group, plural, kind);
        let before = self.known.remove(&name);
        let is_renamed = before.as_ref().is_some_and(|known| known.built_from.1 != built_from.1);
        let converter = self.core.options.converters.get(&name).cloned().unwrap_or_default();
        let is_replaced = before.as_ref().is_some_and(|known| known.built_from != built_from);
        // A terminating CRD keeps its cache, so that watchers see the deletion of each object. They could not
        // resume in time, because the resource disappears with its last object.
        let kept = before.iter().flat_map(|known| &known.rows).find_map(|row| row.location.as_ref());
        let revision =
            kept.filter(|_| meta::is_terminating(&brief)).map_or(revision, |kept| kept.declared_at);
        let has_finalizer = meta::finalizers(&brief).any(|finalizer| finalizer == CLEANUP);
        // Restart the cleanup, because the change may repair a conversion on which it is stuck.
        if is_replaced && let Some(cleanup) = self.cleaning.remove(&name) {
            cleanup.abort();
        }
        let is_due = meta::is_terminating(&brief) && has_finalizer && !self.cleaning.contains_key(&name);
        let stored =
            (is_due && is_served).then(|| stored_row(&settled, revision, converter.clone())).flatten();
        let rows = match before {
            Some(known) if known.built_from == built_from => known.rows,
            _ if !is_served => Vec::new(),
            _ if self.core.options.compile_inline => rows(&settled, revision, converter),
            // Compiling large schemas is slow, so use a blocking thread.
            _ => tokio::task::spawn_blocking(move || rows(&settled, revision, converter))
                .await
                .unwrap_or_default(),
        };
        self.known
            .insert(name.clone(), CachedDefinition { brief: brief.clone(), built_from, rows: rows.clone() });
        self.publish();
        if is_replaced && let Some(location) = rows.first().and_then(|row| row.location.as_ref()) {
            // Replacing the cache ends its watches, which would keep the old defaults and conversion.
            self.core.storage.cache_without_loading(location);
        }
        if is_changed {
            self.update_status(&name).await;
        }
        if is_renamed {
            self.offer_names(text(&brief, "/spec/group")).await;
        }
        if is_due {
            let (core, key) = (Arc::clone(&self.core), name.clone());
            let run: BoxFuture<'static, String> = Box::pin(async move {
                cleanup::run(&core, &brief, stored.as_ref()).await;
                // If no version is served, only the cleanup has loaded the cache.
                if let Some(location) = stored.iter().find_map(|row| row.location.as_ref())
                    && rows.is_empty()
                {
                    core.storage.forget(location);
                }
                name
            });
            let (run, handle) = abortable(run);
            self.cleaning.insert(key, handle);
            self.cleanups.push(run);
        }
    }

    async fn forget(&mut self, name: &str) {
        if let Some(cleanup) = self.cleaning.remove(name) {
            cleanup.abort();
        }
        let Some(known) = self.known.remove(name) else { return };
        self.publish();
        if let Some(location) = known.rows.first().and_then(|row| row.location.as_ref()) {
            self.core.storage.forget(location);
        }
        self.offer_names(text(&known.brief, "/spec/group")).await;
    }

    /// Lets the CRDs of a group that wait for a name claim those that were released.
    async fn offer_names(&mut self, group: &str) {
        let is_waiting = |brief: &&Value| text(brief, "/spec/group") == group && names::wants_names(brief);
        let waiting: Vec<Value> =
            self.known.values().map(|known| &known.brief).filter(is_waiting).cloned().collect();
        for brief in waiting {
            // Record the claim now, so that the next CRD cannot claim the same name.
            let settled = names::settle(&brief, self.known.values().map(|known| &known.brief), &clock::now());
            if let Some(known) = self.known.get_mut(meta::name(&brief)) {
                known.brief = settled;
            }
            self.update_status(meta::name(&brief)).await;
        }
    }

    fn publish(&self) {
        let rows: Vec<_> = self.known.values().flat_map(|known| &known.rows).cloned().collect();
        self.core.catalog.rcu(|catalog| catalog.with_custom(rows.iter().cloned()));
    }

    /// Writes a CRD's status conditions. Every server does this, with the same result.
    async fn update_status(&mut self, name: &str) {
        let others: Vec<&Value> = self.known.values().map(|known| &known.brief).collect();
        let change = |old: &Value| Ok(names::settle(old, others.iter().copied(), &clock::now()));
        let written = cleanup::change(&self.core, name, change).await;
        if !cleanup::is_written(name, written) {
            self.unwritten.insert(name.to_owned());
        }
    }
}

/// Returns the resource of a CRD's storage version, even if it is not served. Deleting through it needs no
/// conversion webhook, which is often uninstalled before the CRD.
fn stored_row(definition: &Value, revision: i64, converter: Converter) -> Option<Arc<Resource>> {
    let mut definition = definition.clone();
    for version in items_mut(&mut definition, "/spec/versions") {
        version["served"] = version["storage"].clone();
    }
    rows(&definition, revision, converter).pop()
}
