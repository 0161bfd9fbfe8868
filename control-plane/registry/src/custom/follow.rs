//! Keeps the catalog in agreement with the definitions in the store.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use api::{
    GroupVersionResource, Status,
    known_bugs::{self, Bug},
    meta,
    objects::Scope,
};
use futures::{StreamExt as _, future::BoxFuture, stream::FuturesUnordered};
use serde_json::Value;

use super::{cleanup, names, rows::rows};
use crate::{
    Converter, Resource, clock,
    contract::{Event, EventKind, WatchOptions},
    limits, storage,
    strategy::{definition::CLEANUP, rules::text},
    tree::take,
    verbs::{self, Core},
};

/// Waits until every definition is served that this server has heard of, and says whether that happened in time. Whoever was told that a
/// resource is established finds it then.
pub(crate) async fn settled(core: &Core) -> bool {
    let cache = core.cache_of(GROUP, "v1", PLURAL).filter(|_| !known_bugs::is_on(Bug::K5));
    let Some(cache) = cache else { return true };
    let newest = cache.snapshot(0).revision();
    let mut followed = core.followed.subscribe();
    tokio::time::timeout(limits::DEFINITIONS_WAIT_MAX, followed.wait_for(|at| *at >= newest)).await.is_ok()
}

/// Waits until every definition is served that any server had stored before the call. Only then is "no such resource" true.
pub(crate) async fn current(core: &Core) -> Result<(), Status> {
    let cache = core.cache_of(GROUP, "v1", PLURAL).filter(|_| !known_bugs::is_on(Bug::K5));
    let Some(cache) = cache else { return Ok(()) };
    core.storage.be_current(&cache).await?;
    core.follow_version();
    if settled(core).await { Ok(()) } else { Err(storage::behind()) }
}

pub(super) const GROUP: &str = "apiextensions.k8s.io";
pub(super) const PLURAL: &str = "customresourcedefinitions";

/// One definition, without its schemas.
struct CachedDefinition {
    brief: Value,
    /// What the rows were made from: they are made anew when it changes.
    made_from: (i64, Value, bool, bool),
    rows: Vec<Arc<Resource>>,
}

struct Follower {
    core: Arc<Core>,
    known: BTreeMap<String, CachedDefinition>,
    /// Definitions whose objects are being deleted.
    cleaning: BTreeSet<String>,
    cleanups: FuturesUnordered<BoxFuture<'static, String>>,
}

/// Follows the definitions until the server ends.
pub(crate) fn follow(core: &Arc<Core>) {
    let mut follower = Follower {
        core: Arc::clone(core),
        known: BTreeMap::new(),
        cleaning: BTreeSet::new(),
        cleanups: FuturesUnordered::new(),
    };
    core.storage.spawn(async move {
        loop {
            if let Err(why) = follower.watch().await {
                tracing::debug!(%why, "the watch of custom resource definitions ended; beginning again");
            }
            tokio::time::sleep(limits::DEFINITIONS_RETRY).await;
        }
    });
}

impl Follower {
    async fn watch(&mut self) -> Result<(), Status> {
        let scope =
            Scope { resource: GroupVersionResource::new(GROUP, "v1", PLURAL), namespace: String::new() };
        // The end of the initial events is a bookmark, which is sent only to those who ask for bookmarks.
        let options = WatchOptions { send_initial_events: true, bookmarks: true, ..WatchOptions::default() };
        let mut events = verbs::watch::watch(&self.core, &scope, &options).await?;
        let mut seen = Some(BTreeSet::new());
        loop {
            tokio::select! {
                event = events.next() => match event {
                    Some(event) => self.take(event?, &mut seen).await,
                    None => return Ok(()),
                },
                Some(name) = self.cleanups.next(), if !self.cleanups.is_empty() => {
                    self.cleaning.remove(&name);
                }
            }
        }
    }

    async fn take(&mut self, event: Event, seen: &mut Option<BTreeSet<String>>) {
        let revision = event.revision;
        if event.kind == EventKind::InitialEventsEnd {
            // What went while nobody watched.
            let seen = seen.take().unwrap_or_default();
            let gone: Vec<String> = self.known.keys().filter(|name| !seen.contains(*name)).cloned().collect();
            for name in gone {
                self.forget(&name).await;
            }
        }
        if let Some(object) = &event.object {
            seen.iter_mut().for_each(|seen| _ = seen.insert(object.name.clone()));
            match (event.kind, object.tree()) {
                (EventKind::Deleted, _) => self.forget(&object.name).await,
                (_, Ok(definition)) => self.learn(definition, revision).await,
                (_, Err(why)) => {
                    tracing::error!(name = object.name, %why, "a CustomResourceDefinition cannot be read")
                }
            }
        }
        if seen.is_some() {
            // The first events come in the order of names, so their revisions say nothing of the definitions that follow.
            return;
        }
        self.core.followed.send_if_modified(|reached| {
            let moved = revision > *reached;
            *reached = revision.max(*reached);
            moved
        });
    }

    /// Serves a definition as it is now, and tells it what it has.
    async fn learn(&mut self, definition: Value, revision: i64) {
        let name = meta::name(&definition).to_owned();
        let others = self.known.values().map(|known| &known.brief);
        let settled = names::settle(&definition, others, &clock::now());
        let made_from = (
            meta::generation(&settled),
            settled["status"]["acceptedNames"].clone(),
            meta::is_terminating(&settled),
            Converter::is_required_by(&settled),
        );
        let is_changed = settled["status"] != definition["status"];
        let mut brief = settled.clone();
        take(&mut brief, &["spec", "versions"]);
        let is_served = names::is_true(&settled, "Established");
        let before = self.known.remove(&name).filter(|known| meta::uid(&known.brief) == meta::uid(&brief));
        let converter = self.core.options.converters.get(&name).cloned().unwrap_or_default();
        let rows = match before {
            Some(known) if known.made_from == made_from => known.rows,
            _ if !is_served => Vec::new(),
            _ if self.core.options.compile_inline => rows(&settled, revision, converter),
            // Large schemas take a while.
            _ => tokio::task::spawn_blocking(move || rows(&settled, revision, converter))
                .await
                .unwrap_or_default(),
        };
        self.known
            .insert(name.clone(), CachedDefinition { brief: brief.clone(), made_from, rows: rows.clone() });
        self.publish();
        if is_changed {
            self.tell(&name).await;
        }
        let is_held = meta::finalizers(&brief).any(|finalizer| finalizer == CLEANUP);
        if meta::is_terminating(&brief) && is_held && self.cleaning.insert(name.clone()) {
            let core = Arc::clone(&self.core);
            self.cleanups.push(Box::pin(async move {
                // The stored version needs no conversion webhook, which is often uninstalled first.
                let is_stored = |row: &&Arc<Resource>| {
                    row.location.as_ref().is_some_and(|location| location.kind.version == row.version)
                };
                cleanup::run(&core, &brief, rows.iter().find(is_stored).or(rows.first())).await;
                name
            }));
        }
    }

    async fn forget(&mut self, name: &str) {
        let Some(known) = self.known.remove(name) else { return };
        self.publish();
        if let Some(location) = known.rows.first().and_then(|row| row.location.as_ref()) {
            self.core.storage.forget(location);
        }
        // Its names are free for others of its group.
        let group = text(&known.brief, "/spec/group").to_owned();
        let waiting = |known: &&CachedDefinition| {
            text(&known.brief, "/spec/group") == group && !names::is_true(&known.brief, "NamesAccepted")
        };
        let waiting: Vec<String> =
            self.known.values().filter(waiting).map(|known| meta::name(&known.brief).to_owned()).collect();
        for name in waiting {
            self.tell(&name).await;
        }
    }

    fn publish(&self) {
        let rows: Vec<_> = self.known.values().flat_map(|known| &known.rows).cloned().collect();
        self.core.catalog.rcu(|catalog| catalog.with_custom(rows.iter().cloned()));
    }

    /// Writes the conditions of a definition. All servers do, and write the same.
    async fn tell(&mut self, name: &str) {
        let others: Vec<&Value> = self.known.values().map(|known| &known.brief).collect();
        let change = |old: &Value| Ok(names::settle(old, others.iter().copied(), &clock::now()));
        if let Err(why) = cleanup::change(&self.core, name, change).await {
            tracing::warn!(name, %why, "the status of a CustomResourceDefinition could not be written");
        }
    }
}

/// How long to wait before looking again whether all objects are gone.
pub(super) const LOOK_AGAIN: Duration = Duration::from_millis(200);
