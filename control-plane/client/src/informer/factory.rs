//! A plugin's shared informer factory, with one informer per combination of resource, namespace and
//! selectors.

use std::{
    any::TypeId,
    collections::HashMap,
    marker::PhantomData,
    sync::{Arc, OnceLock},
    time::Duration,
};

use api::{
    GroupVersionResource, Status,
    objects::{ListOptions, Objects, Scope},
};
use async_recursion::async_recursion as boxed;
use parking_lot::Mutex;
use tasks::TaskSet;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::{
    Cached, Informer, PartialObject, Shared,
    reflect::{Decode, Mode, Reflector, decode_as},
    term::{Progress, Term},
};
use crate::{
    Client,
    events::Recorder,
    object::{Object, resource_of},
};

/// Restricts the objects that an informer watches. The default matches all objects.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
#[must_use]
#[non_exhaustive]
pub struct Selection {
    pub(crate) namespace: String,
    pub(crate) labels: String,
    pub(crate) fields: String,
}

impl Selection {
    /// Restricts the selection to one namespace.
    pub fn within(self, namespace: &str) -> Self {
        Self { namespace: namespace.to_owned(), ..self }
    }

    /// Sets the label selector, such as `app=web`.
    pub fn labels(self, selector: &str) -> Self {
        Self { labels: selector.to_owned(), ..self }
    }

    /// Selects objects by a field selector, such as `spec.nodeName=n1`.
    pub fn of_fields(fields: &str) -> Self {
        Self { fields: fields.to_owned(), ..Self::default() }
    }
}

/// A shared informer factory that starts each informer on first use. Cheap to clone. See [`Informer`] for an
/// example.
#[derive(Clone)]
pub struct Informers {
    shared: Arc<Factory>,
    term: Option<Term>,
    /// The informers that [`Self::wait_synced`] waits for.
    handed_out: Arc<Mutex<Vec<Arc<Shared>>>>,
}

struct Factory {
    objects: Arc<dyn Objects>,
    mode: Mode,
    tasks: TaskSet,
    recorder: Arc<LazyRecorder>,
    is_standby: watch::Sender<bool>,
    running: Mutex<HashMap<InformerKey, Arc<Shared>>>,
}

/// Records events for undecodable objects. The writer task starts on first use, because a node creates a
/// separate informer factory for each ConfigMap and Secret.
pub(super) struct LazyRecorder {
    objects: Arc<dyn Objects>,
    tasks: TaskSet,
    started: OnceLock<Recorder>,
}

impl LazyRecorder {
    pub(super) fn get(&self) -> &Recorder {
        self.started.get_or_init(|| {
            let (recorder, writer) = Recorder::new(Client::new(self.objects.clone()), "informer", "");
            self.tasks.spawn("informer events", writer.run(self.tasks.stop_signal().clone()));
            recorder
        })
    }
}

type InformerKey = (TypeId, GroupVersionResource, Selection);

/// Drops the handlers of an informer when its task ends.
struct HandlersGuard(Arc<Shared>);

impl Drop for HandlersGuard {
    fn drop(&mut self) {
        self.0.drop_handlers(true);
    }
}

impl Informers {
    /// Creates a factory whose informers run until `shutdown`.
    pub fn new(objects: Arc<dyn Objects>, shutdown: CancellationToken) -> Self {
        Self::with(objects, shutdown, Mode::ListAndWatch)
    }

    /// Creates a factory whose informers receive the existing objects through their watch, which saves a
    /// request. Intended for informers of single objects.
    pub fn streaming(objects: Arc<dyn Objects>, shutdown: CancellationToken) -> Self {
        Self::with(objects, shutdown, Mode::WatchList)
    }

    /// Creates a factory whose informers relist every `period` instead of watching. This avoids occupying one
    /// of the connection's limited streams.
    pub fn polling(objects: Arc<dyn Objects>, shutdown: CancellationToken, period: Duration) -> Self {
        Self::with(objects, shutdown, Mode::Poll(period))
    }

    fn with(objects: Arc<dyn Objects>, shutdown: CancellationToken, mode: Mode) -> Self {
        let tasks = TaskSet::stopped_by(shutdown);
        let recorder =
            LazyRecorder { objects: objects.clone(), tasks: tasks.clone(), started: OnceLock::new() };
        let shared = Factory {
            objects,
            mode,
            tasks,
            recorder: Arc::new(recorder),
            is_standby: watch::Sender::new(false),
            running: Mutex::default(),
        };
        Self { shared: Arc::new(shared), term: None, handed_out: Arc::default() }
    }

    /// Returns a view of this factory for a leadership term that was won at `revision`. Informers obtained
    /// from the view count as synced once they reach that revision. Handlers registered through it are
    /// removed when the term ends.
    pub(crate) fn for_term(&self, revision: u64, ended: CancellationToken) -> Self {
        Self { term: Some(Term { revision, ended }), ..self.separate() }
    }

    /// Returns a view of this informer factory for one run of a plugin, which lasts until the plugin stops or
    /// is restarted. Handlers registered through the view are removed when the run ends.
    pub(crate) fn for_run(&self, ended: CancellationToken) -> Self {
        self.for_term(self.term.as_ref().map_or(0, |term| term.revision), ended)
    }

    /// Returns a factory that shares the same informers, but whose [`Self::wait_synced`] tracks them
    /// separately. Use it for resources that may never sync, such as custom resources whose conversion
    /// webhook is down.
    pub fn separate(&self) -> Self {
        Self { handed_out: Arc::default(), ..self.clone() }
    }

    /// Like [`Self::separate`], but for resources served by aggregated API servers. Their resource versions
    /// are unrelated to the cluster's, so a new leader does not wait for these informers to reach the
    /// revision at which it was elected.
    pub fn aggregated(&self) -> Self {
        Self { term: self.term.clone().map(|term| Term { revision: 0, ..term }), ..self.separate() }
    }

    /// Stops the unfiltered `K` informer of a resource that is no longer served. This affects all of its
    /// users; see [`Informer::is_stopped`]. Requesting it again starts a new informer.
    pub fn stop<K: Cached>(&self, resource: &GroupVersionResource) {
        let informer_key = (TypeId::of::<K>(), resource.clone(), Selection::default());
        let Some(informer) = self.shared.running.lock().remove(&informer_key) else { return };
        informer.stop.cancel();
    }

    /// Sets whether this process is waiting to be elected. If so, the informers [defer](super::deferred)
    /// decoding.
    pub(crate) fn set_standby(&self, is_standby: bool) {
        self.shared.is_standby.send_replace(is_standby);
    }

    /// Drops handlers from ended leadership terms, freeing the state they captured.
    pub(crate) fn drop_ended_handlers(&self) {
        // Handlers may request informers, so release this lock before taking the handlers' lock.
        let all: Vec<_> = self.shared.running.lock().values().cloned().collect();
        all.iter().for_each(|informer| informer.drop_handlers(false));
    }

    /// Marks the informers requested through this handle as unsynced until they reflect all writes made so
    /// far.
    pub(crate) async fn catch_up(&self) -> Result<(), Status> {
        let handed_out = self.handed_out.lock().clone();
        let mut running = self.shared.running.lock().clone();
        running.retain(|_, informer| handed_out.iter().any(|one| Arc::ptr_eq(one, informer)));
        let mut running: Vec<_> = running.into_iter().collect();
        // Sort to keep seeded simulations deterministic.
        running.sort_by_key(|(_, informer)| handed_out.iter().position(|one| Arc::ptr_eq(one, informer)));
        for ((_, resource, selection), informer) in running {
            let Selection { namespace, labels: label_selector, fields: field_selector } = selection;
            let options = ListOptions { label_selector, field_selector, limit: 1, ..ListOptions::default() };
            match self.shared.objects.list(&Scope { resource, namespace }, &options).await {
                Ok(page) => informer.await_revision(page.resource_version.parse().unwrap_or(0)),
                // Ignore errors such as not found or forbidden. They will not go away on retry and must not
                // block the plugin.
                Err(status) if status.code < 429 => {}
                Err(status) => return Err(status),
            }
        }
        Ok(())
    }

    /// Returns the server's error message if an informer requested through this handle is forbidden to list
    /// or watch, or has an invalid selector.
    pub(crate) fn denial(&self) -> Option<String> {
        let handed_out = self.handed_out.lock();
        handed_out.iter().filter(|one| !one.stop.is_cancelled()).find_map(|one| one.denial.lock().clone())
    }

    /// Returns the informer for all objects of type `K`.
    pub fn get<K: Object>(&self) -> Informer<K> {
        self.select(Selection::default())
    }

    /// Returns the informer for the objects of type `K` that match `selection`.
    pub fn select<K: Object>(&self, selection: Selection) -> Informer<K> {
        self.start(resource_of::<K>(), selection)
    }

    /// Returns a metadata-only informer for a resource.
    pub fn partial(&self, resource: &GroupVersionResource) -> Informer<PartialObject> {
        self.custom(resource, Selection::default())
    }

    /// Returns an informer that decodes the selected objects of `resource` as `K`.
    pub fn custom<K: Cached>(&self, resource: &GroupVersionResource, selection: Selection) -> Informer<K> {
        self.start(resource.clone(), selection)
    }

    /// Waits until all informers requested so far have synced. Never completes if the leadership term has
    /// ended.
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

    /// Waits for the informer tasks to exit after shutdown.
    #[boxed]
    pub async fn stopped(&self) {
        self.shared.tasks.wait().await;
    }

    fn start<K: Cached>(&self, resource: GroupVersionResource, selection: Selection) -> Informer<K> {
        let shared = self.get_or_start((TypeId::of::<K>(), resource, selection), decode_as::<K>);
        Informer { shared, term: self.term.as_ref().map(|term| term.ended.clone()), kind: PhantomData }
    }

    fn get_or_start(&self, informer_key: InformerKey, decoder: Decode) -> Arc<Shared> {
        let informer = self.find_or_start(informer_key, decoder);
        let mut handed_out = self.handed_out.lock();
        handed_out.retain(|known| !known.stop.is_cancelled() && !Arc::ptr_eq(known, &informer));
        handed_out.push(informer.clone());
        if let Some(term) = &self.term {
            informer.await_revision(term.revision);
        }
        informer
    }

    fn find_or_start(&self, informer_key: InformerKey, decoder: Decode) -> Arc<Shared> {
        let mut running = self.shared.running.lock();
        if let Some(known) = running.get(&informer_key) {
            return known.clone();
        }
        let informer = Arc::new(Shared::default());
        let (_, resource, selection) = informer_key.clone();
        let scope = Scope { resource, namespace: selection.namespace.clone() };
        let objects = self.shared.objects.clone();
        let reflector = Reflector {
            objects,
            scope,
            selection,
            informer: informer.clone(),
            decoder,
            recorder: self.shared.recorder.clone(),
            mode: self.shared.mode,
            is_standby: self.shared.is_standby.subscribe(),
        };
        let (guard, shutdown) = (HandlersGuard(informer.clone()), self.shared.tasks.stop_signal().clone());
        self.shared.tasks.spawn("informer", async move {
            let _guard = guard;
            reflector.run(shutdown).await;
        });
        running.insert(informer_key, informer.clone());
        informer
    }
}
