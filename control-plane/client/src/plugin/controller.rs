//! Connects informers, a work queue and a reconciler.

use std::sync::Arc;

use async_trait::async_trait;

use super::{Context, monitor::Report};
use crate::{
    Error, Informer, Object, ObjectKey, Queue,
    driver::{self, After, Reconcile},
    informer::{Cached, Change},
    limits,
    queue::Key,
};

/// Builds a controller. `K` is the key of its queue, and `P` is the informer passed to
/// [`reconciles`](Self::reconciles). The [crate documentation](crate) has an example.
#[must_use = "a controller does nothing until `run` or `run_fn` is called"]
pub struct Controller<K = ObjectKey, P = ()> {
    context: Context,
    name: &'static str,
    queue: Queue<K>,
    workers: usize,
    primary: P,
}

impl Context {
    /// Starts building a controller. The name appears in logs and in the `workqueue_*` metrics.
    pub fn controller(&self, name: &'static str) -> Controller {
        self.controller_with_queue(name, Queue::default())
    }

    /// Like [`controller`](Self::controller), but takes an existing queue. Use it for a different key type,
    /// or to enqueue keys directly.
    pub fn controller_with_queue<K: Key>(&self, name: &'static str, queue: Queue<K>) -> Controller<K> {
        Controller { context: self.clone(), name, queue, workers: limits::WORKERS, primary: () }
    }
}

impl Controller {
    /// Reconciles each of these objects at startup and whenever it changes.
    pub fn reconciles<O: Cached>(self, objects: &Informer<O>) -> Controller<ObjectKey, Informer<O>> {
        let Self { context, name, queue, workers, .. } = self.watches(objects, |change| vec![change.key()]);
        Controller { context, name, queue, workers, primary: objects.clone() }
    }
}

impl<O: Object> Controller<ObjectKey, Informer<O>> {
    /// Reconciles the owner whenever one of its children changes. The owner is identified by the child's
    /// [controller reference](crate::refs::controller_reference) and may be cluster-scoped.
    pub fn owns<C: Cached>(self, children: &Informer<C>) -> Self {
        self.watches(children, |change| change.owners::<O>())
    }

    /// Like [`run`](Self::run), with a function that receives the cached object. It is not called for an
    /// object that no longer exists: use owner references or a [finalizer](crate::finalizer) to clean up.
    pub fn run_fn<F, Fut>(self, reconcile: F)
    where
        F: Fn(Arc<O>, Context) -> Fut + Send + Sync + 'static,
        Fut: Future<Output = Result<After, Error>> + Send + 'static,
    {
        let (objects, context) = (self.primary.clone(), self.context.clone());
        self.run(ReconcileFn { objects, context, function: reconcile });
    }
}

impl<K: Key, P> Controller<K, P> {
    /// Calls `keys` for each change to `objects`, and enqueues the returned keys. `keys` must not block.
    pub fn watches<W: Cached>(
        self,
        objects: &Informer<W>,
        keys: impl Fn(&Change<W>) -> Vec<K> + Send + Sync + 'static,
    ) -> Self {
        let queue = self.queue.clone();
        objects.on_change(move |change| keys(change).into_iter().for_each(|key| queue.add(key)));
        self
    }

    /// Sets how many keys are reconciled concurrently. The default is 5.
    pub fn workers(self, workers: usize) -> Self {
        Self { workers, ..self }
    }

    /// Runs the controller in the background until the plugin's run ends. The workers start when every
    /// informer that was requested from the context before this call has synced.
    pub fn run(self, reconciler: impl Reconcile<Key = K>) {
        let Self { context, name, queue, workers, .. } = self;
        let (failed, sampled, report) = (queue.clone(), queue.clone(), context.run.report.clone());
        report.queues.lock().push((name, Box::new(move || sampled.sample())));
        let monitored = Monitored::<K> { name, inner: Box::new(reconciler), report };
        let work = driver::run::<K>(name, Arc::new(monitored), queue, workers, context.shutdown.clone());
        context.spawn_driver(Box::pin(work), Box::new(move || failed.retry_now()));
    }
}

struct ReconcileFn<O, F> {
    objects: Informer<O>,
    context: Context,
    function: F,
}

#[async_trait]
impl<O, F, Fut> Reconcile for ReconcileFn<O, F>
where
    O: Object,
    F: Fn(Arc<O>, Context) -> Fut + Send + Sync + 'static,
    Fut: Future<Output = Result<After, Error>> + Send + 'static,
{
    type Key = ObjectKey;

    async fn reconcile(&self, key: &ObjectKey) -> Result<After, Error> {
        let Some(object) = self.objects.get(key) else { return Ok(After::Change) };
        (self.function)(object, self.context.clone()).await
    }
}

/// Wraps a reconciler to track keys whose last reconcile failed because of a missing permission. Failed keys
/// are retried, so an entry is cleared soon after the permission is granted.
struct Monitored<K: Key> {
    name: &'static str,
    inner: Box<dyn Reconcile<Key = K>>,
    report: Arc<Report>,
}

#[async_trait]
impl<K: Key> Reconcile for Monitored<K> {
    type Key = K;

    async fn reconcile(&self, key: &K) -> Result<After, Error> {
        let outcome = self.inner.reconcile(key).await;
        self.report.record_pass(self.name, key, outcome.as_ref().err().and_then(Error::missing_permission));
        outcome
    }

    fn last_change(&self, key: &K) -> u64 {
        self.inner.last_change(key)
    }
}
