//! What every controller is given.

use std::{panic::AssertUnwindSafe, sync::Arc, time::Duration};

use client::{
    Client, Informers, Queue,
    driver::{self, Reconcile},
    events::Recorder,
};
use futures::FutureExt as _;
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
