//! Informers shared by everyone in a plugin: one per resource and selection.

use std::{
    any::TypeId,
    collections::HashMap,
    marker::PhantomData,
    sync::{Arc, OnceLock},
    time::Duration,
};

use api::{
    GroupVersionResource, Status,
    known_bugs::{self, Bug},
    objects::{ListOptions, Objects, Scope},
};
use async_recursion::async_recursion as boxed;
use parking_lot::Mutex;
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use super::{
    Cached, Informer, PartialObject, Shared,
    reflect::{Decode, Reflector, decode_as},
    term::{Progress, Term},
};
use crate::{
    Client,
    events::Recorder,
    typed::{Object, resource_of},
};

/// Which part of a resource to follow; empty means all.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct Selection {
    /// Namespace.
    pub namespace: String,
    /// Label selector.
    pub labels: String,
    /// Field selector.
    pub fields: String,
}

impl Selection {
    /// The objects whose fields match, such as `spec.nodeName=n1`.
    pub fn of_fields(fields: &str) -> Self {
        Self { fields: fields.to_owned(), ..Self::default() }
    }
}

/// Hands out informers and starts each on first use. Cheap to clone.
#[derive(Clone)]
pub struct Informers {
    shared: Arc<Factory>,
    term: Option<Term>,
    /// What [`Self::wait_synced`] waits for.
    handed_out: Arc<Mutex<Vec<Arc<Shared>>>>,
}

struct Factory {
    objects: Arc<dyn Objects>,
    shutdown: CancellationToken,
    /// Time between two lists, for informers that do not watch.
    poll_period: Option<Duration>,
    tasks: TaskTracker,
    recorder: Arc<LazyRecorder>,
    running: Mutex<HashMap<Followed, Arc<Shared>>>,
}

/// Reports objects that cannot be decoded. Its task starts with the first report: a node has a factory for each ConfigMap and Secret.
pub(super) struct LazyRecorder {
    objects: Arc<dyn Objects>,
    shutdown: CancellationToken,
    tasks: TaskTracker,
    started: OnceLock<Recorder>,
}

impl LazyRecorder {
    pub(super) fn get(&self) -> &Recorder {
        self.started.get_or_init(|| {
            let (recorder, writer) = Recorder::new(Client::new(self.objects.clone()), "informer", "");
            self.tasks.spawn(writer.run(self.shutdown.clone()));
            recorder
        })
    }
}

type Followed = (TypeId, GroupVersionResource, Selection);

/// Drops the handlers of an informer when its task ends.
struct HandlersGuard(Arc<Shared>);

impl Drop for HandlersGuard {
    fn drop(&mut self) {
        if !known_bugs::is_on(Bug::K2) {
            self.0.drop_handlers(true);
        }
    }
}

impl Informers {
    /// Over these verbs, until shutdown.
    pub fn new(objects: Arc<dyn Objects>, shutdown: CancellationToken) -> Self {
        Self::with(objects, shutdown, None)
    }

    /// Informers that list again after each period and do not watch. A watch takes one of the limited streams of a
    /// connection for as long as it lasts.
    pub fn polling(objects: Arc<dyn Objects>, shutdown: CancellationToken, period: Duration) -> Self {
        Self::with(objects, shutdown, Some(period))
    }

    fn with(objects: Arc<dyn Objects>, shutdown: CancellationToken, poll_period: Option<Duration>) -> Self {
        let tasks = TaskTracker::new();
        let recorder = LazyRecorder {
            objects: objects.clone(),
            shutdown: shutdown.clone(),
            tasks: tasks.clone(),
            started: OnceLock::new(),
        };
        let shared = Factory {
            objects,
            shutdown,
            poll_period,
            tasks,
            recorder: Arc::new(recorder),
            running: Mutex::default(),
        };
        Self { shared: Arc::new(shared), term: None, handed_out: Arc::default() }
    }

    /// The same informers for a term of leadership that was won at `revision`. They count as synced once they have reached it, and
    /// their handlers end with the term.
    pub(crate) fn for_term(&self, revision: u64, ended: CancellationToken) -> Self {
        Self { term: Some(Term { revision, ended }), ..self.separate() }
    }

    /// The same informers for one run of a plugin within the term. Their handlers end with the run.
    pub(crate) fn for_run(&self, ended: CancellationToken) -> Self {
        self.for_term(self.term.as_ref().map_or(0, |term| term.revision), ended)
    }

    /// The same informers, but [`Self::wait_synced`] of the one does not wait for what the other hands out. For resources that may
    /// never be listed, such as custom resources whose conversion webhook is down.
    pub fn separate(&self) -> Self {
        Self { handed_out: Arc::default(), ..self.clone() }
    }

    /// As [`Self::separate`], for the resources of aggregated API servers. Their resource versions are not the cluster's, so a new
    /// leader does not wait for them to reach the revision of its election.
    pub fn aggregated(&self) -> Self {
        Self { term: self.term.clone().map(|term| Term { revision: 0, ..term }), ..self.separate() }
    }

    /// Ends the informer that holds all objects of a resource as `K`, because the resource is not served any more. This ends it for
    /// everyone who shares it: see [`Informer::is_stopped`]. Asking for it again starts a new one.
    pub fn stop<K: Cached>(&self, resource: &GroupVersionResource) {
        let followed = (TypeId::of::<K>(), resource.clone(), Selection::default());
        let Some(informer) = self.shared.running.lock().remove(&followed) else { return };
        informer.stop.cancel();
    }

    /// Frees the handlers of terms that have ended, and all that they hold.
    pub(crate) fn drop_ended_handlers(&self) {
        // Handlers may ask for informers, so this lock must not be held while theirs is taken.
        let all: Vec<_> = self.shared.running.lock().values().cloned().collect();
        all.iter().for_each(|informer| informer.drop_handlers(false));
    }

    /// Makes those that were handed out count as synced again only when they show all that is written by now.
    pub(crate) async fn catch_up(&self) -> Result<(), Status> {
        let handed_out = self.handed_out.lock().clone();
        let mut running = self.shared.running.lock().clone();
        running.retain(|_, informer| handed_out.iter().any(|one| Arc::ptr_eq(one, informer)));
        let mut running: Vec<_> = running.into_iter().collect();
        // In an order that a seeded simulation can repeat.
        running.sort_by_key(|(_, informer)| handed_out.iter().position(|one| Arc::ptr_eq(one, informer)));
        for ((_, resource, selection), informer) in running {
            let Selection { namespace, labels: label_selector, fields: field_selector } = selection;
            let options = ListOptions { label_selector, field_selector, limit: 1, ..ListOptions::default() };
            match self.shared.objects.list(&Scope { resource, namespace }, &options).await {
                Ok(page) => informer.await_revision(page.resource_version.parse().unwrap_or(0)),
                // What is absent or forbidden stays so, and must not keep a plugin from running.
                Err(status) if status.code < 429 => {}
                Err(status) => return Err(status),
            }
        }
        Ok(())
    }

    /// The server's message for the first informer handed out that is forbidden to list or watch.
    pub(crate) fn denial(&self) -> Option<String> {
        let handed_out = self.handed_out.lock();
        handed_out.iter().filter(|one| !one.stop.is_cancelled()).find_map(|one| one.denial.lock().clone())
    }

    /// All objects of a type.
    pub fn get<K: Object>(&self) -> Informer<K> {
        self.select(Selection::default())
    }

    /// Part of the objects of a type.
    pub fn select<K: Object>(&self, selection: Selection) -> Informer<K> {
        self.start(resource_of::<K>(), selection)
    }

    /// The metadata of all objects of a resource.
    pub fn partial(&self, resource: &GroupVersionResource) -> Informer<PartialObject> {
        self.custom(resource, Selection::default())
    }

    /// Part of a resource, decoded as the caller likes.
    pub fn custom<K: Cached>(&self, resource: &GroupVersionResource, selection: Selection) -> Informer<K> {
        self.start(resource.clone(), selection)
    }

    /// Waits until every informer handed out before this call has synced; forever in a term that has ended.
    pub fn wait_synced(&self) -> impl Future<Output = ()> + Send + 'static {
        let all: Vec<Progress> = self.handed_out.lock().iter().map(|informer| informer.progress()).collect();
        let has_ended = self.term.as_ref().is_some_and(|term| term.ended.is_cancelled());
        async move {
            if has_ended {
                std::future::pending::<()>().await;
            }
            for progress in all {
                progress.wait().await;
            }
        }
    }

    /// Waits until the tasks have ended after shutdown.
    #[boxed]
    pub async fn stopped(&self) {
        self.shared.tasks.close();
        self.shared.tasks.wait().await;
    }

    fn start<K: Cached>(&self, resource: GroupVersionResource, selection: Selection) -> Informer<K> {
        let shared = self.hand_out((TypeId::of::<K>(), resource, selection), decode_as::<K>);
        Informer { shared, term: self.term.as_ref().map(|term| term.ended.clone()), kind: PhantomData }
    }

    fn hand_out(&self, followed: Followed, decoder: Decode) -> Arc<Shared> {
        let informer = self.find_or_start(followed, decoder);
        let mut handed_out = self.handed_out.lock();
        handed_out.retain(|known| !known.stop.is_cancelled() && !Arc::ptr_eq(known, &informer));
        handed_out.push(informer.clone());
        if let Some(term) = &self.term {
            informer.await_revision(term.revision);
        }
        informer
    }

    fn find_or_start(&self, followed: Followed, decoder: Decode) -> Arc<Shared> {
        let mut running = self.shared.running.lock();
        if let Some(known) = running.get(&followed) {
            return known.clone();
        }
        let informer = Arc::new(Shared::default());
        let (_, resource, selection) = followed.clone();
        let scope = Scope { resource, namespace: selection.namespace.clone() };
        let objects = self.shared.objects.clone();
        let reflector = Reflector {
            objects,
            scope,
            selection,
            informer: informer.clone(),
            decoder,
            recorder: self.shared.recorder.clone(),
            poll_period: self.shared.poll_period,
        };
        let (guard, shutdown) = (HandlersGuard(informer.clone()), self.shared.shutdown.clone());
        self.shared.tasks.spawn(async move {
            let _guard = guard;
            reflector.run(shutdown).await;
        });
        running.insert(followed, informer.clone());
        informer
    }
}
