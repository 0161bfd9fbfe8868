//! What every controller is given.

use std::{panic::AssertUnwindSafe, sync::Arc, time::Duration};

use client::{
    Client, Informer, Informers, Object, ObjectKey, Queue, clock,
    driver::{self, After, Reconcile},
    events::Recorder,
    informer::{Cached, Change},
    refs,
};
use futures::FutureExt as _;
use jiff::Timestamp;
use serde_json::Value;
use tokio::sync::Notify;
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use crate::Options;

/// Client, informers and settings of one term of leadership. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Environment {
    pub(crate) client: Client,
    pub(crate) informers: Informers,
    pub(crate) options: Arc<Options>,
    pub(crate) shutdown: CancellationToken,
    pub(crate) tasks: TaskTracker,
    /// See [`client::Context::recovered`].
    pub(crate) recovered: Arc<Notify>,
}

impl Environment {
    /// Events reported under this component's name.
    pub(crate) fn recorder(&self, component: &str) -> Recorder {
        let (recorder, writer) = Recorder::new(self.client.clone(), component, "");
        self.tasks.spawn(writer.run(self.shutdown.clone()));
        recorder
    }

    /// Starts a controller once every informer asked for before this call is there.
    pub(crate) fn drive<R: Reconcile>(&self, name: &'static str, controller: R, queue: Queue<R::Key>) {
        self.drive_with(self.options.workers, name, controller, queue);
    }

    /// The same with another number of workers.
    pub(crate) fn drive_with<R: Reconcile>(
        &self,
        workers: usize,
        name: &'static str,
        controller: R,
        queue: Queue<R::Key>,
    ) {
        // An outage lets back-offs grow to a minute, which must not outlast it.
        let (recovered, failed) = (self.recovered.clone(), queue.clone());
        self.tasks.spawn(
            self.shutdown
                .clone()
                .run_until_cancelled_owned(async move {
                    loop {
                        recovered.notified().await;
                        failed.retry_now();
                    }
                })
                .map(|_: Option<()>| ()),
        );
        let (synced, shutdown) = (self.informers.wait_synced(), self.shutdown.clone());
        self.tasks.spawn(async move {
            if shutdown.run_until_cancelled(synced).await.is_some() {
                driver::run(name, Arc::new(controller), queue, workers, shutdown).await;
            }
        });
    }

    /// Calls something again and again until shutdown, once everything is there.
    pub(crate) fn every<F, Fut>(&self, period: Duration, mut call: F)
    where
        F: FnMut() -> Fut + Send + 'static,
        Fut: Future<Output = ()> + Send + 'static,
    {
        let (synced, shutdown) = (self.informers.wait_synced(), self.shutdown.clone());
        let work = async move {
            synced.await;
            loop {
                // A panic over one object must not end the rounds for all.
                if AssertUnwindSafe(async { call().await }).catch_unwind().await.is_err() {
                    tracing::error!("a periodic pass panicked");
                }
                tokio::time::sleep(period).await;
            }
        };
        self.tasks.spawn(async move {
            shutdown.run_until_cancelled(work).await;
        });
    }
}

/// Puts the keys of changed objects into a queue.
pub(crate) fn enqueue_changes<K: Cached>(informer: &Informer<K>, queue: &Queue<ObjectKey>) {
    enqueue(informer, queue, |change| vec![change.key()]);
}

/// Puts the keys that a change concerns into a queue.
pub(crate) fn enqueue<K: Cached>(
    informer: &Informer<K>,
    queue: &Queue<ObjectKey>,
    keys: impl Fn(&Change<K>) -> Vec<ObjectKey> + Send + Sync + 'static,
) {
    let queue = queue.clone();
    informer.on_change(move |change| keys(change).into_iter().for_each(|key| queue.add(key)));
}

/// The newest revision of an object and its children.
pub(crate) fn last_change<K: Cached, C: Cached>(object: Option<Arc<K>>, children: &Informer<C>) -> u64 {
    let Some(object) = object else { return 0 };
    let children = children.owned_by(object.meta().uid.as_deref().unwrap_or(""));
    children.iter().map(|child| refs::revision(child.meta())).fold(refs::revision(object.meta()), u64::max)
}

/// Keys of the controlling owners of one kind, before and after a change.
pub(crate) fn owners<K: Cached>(change: &Change<K>, kind: &str) -> Vec<ObjectKey> {
    let states = [change.old.as_ref(), change.new.as_ref()];
    let mut keys: Vec<ObjectKey> =
        states.iter().flatten().filter_map(|o| owner_key(o.meta(), kind)).collect();
    keys.dedup();
    keys
}

fn owner_key(
    meta: &k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta,
    kind: &str,
) -> Option<ObjectKey> {
    let owner = refs::controller_of(meta).filter(|owner| owner.kind == kind)?;
    Some(ObjectKey::new(meta.namespace.as_deref().unwrap_or(""), &owner.name))
}

/// Looks again as soon as this time is over.
pub(crate) fn after(at: Timestamp) -> After {
    let left = Duration::try_from(at.duration_since(clock::now())).unwrap_or_default();
    // A moment later, so that it is over by then.
    After::Delay(left + Duration::from_secs(1))
}

/// Merge patch of an object's own fields, refused if the object is not the one we saw.
pub(crate) async fn patch_seen<K: Object>(
    client: &Client,
    seen: &K,
    patch: Value,
) -> Result<K, client::Error> {
    client.merge_seen(seen, patch).await
}
