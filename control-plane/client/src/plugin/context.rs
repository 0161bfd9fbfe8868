//! The per-run context of a plugin.

use std::{any::Any, panic::AssertUnwindSafe, sync::Arc, time::Duration};

use api::objects::{Fence, Objects};
use futures::{FutureExt as _, future::BoxFuture};
use prometheus_client::registry::Metric;
use tasks::TaskSet;
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;

use super::{Connection, PluginError, monitor::Report};
use crate::{Client, Informers, election::Connect, error::chain, events::Recorder};

/// The client, informers and shutdown signal for one run of a plugin. Cheap to clone.
///
/// Tasks, informer handlers and metrics created through this context are removed when the plugin stops or is
/// restarted.
#[derive(Clone)]
pub struct Context {
    /// A client authenticated as the plugin. With leader election, its writes are rejected once the plugin
    /// loses leadership (invariant C4).
    pub client: Client,
    /// Shared informers, which survive plugin restarts. [`Informers::wait_synced`] waits for those requested
    /// since the plugin last started.
    pub informers: Informers,
    /// Canceled when the process shuts down, the leadership term ends, or one of the plugin's tasks panics.
    pub shutdown: CancellationToken,
    /// Probes a TCP address from this machine. Set for elected plugins whose supervisor has a
    /// [`crate::election::Liveness`].
    #[doc(hidden)]
    pub connect: Option<Connect>,
    /// Notified when the leader can write again after an outage.
    pub(crate) recovered: Arc<Notify>,
    instance: Arc<str>,
    pub(super) run: Arc<Run>,
}

/// State shared by all clones of a context.
pub(super) struct Run {
    plugin: String,
    channel: Option<Channel>,
    /// The set's stop signal aborts the tasks that have not exited after the plugin's shutdown.
    pub(super) tasks: TaskSet,
    /// The first error or panic.
    pub(super) failure: watch::Sender<Option<String>>,
    pub(super) report: Arc<Report>,
}

impl Run {
    fn new(plugin: &str, channel: Option<Channel>) -> Arc<Self> {
        Arc::new(Self {
            plugin: plugin.to_owned(),
            channel,
            tasks: TaskSet::new(),
            failure: watch::Sender::new(None),
            report: Arc::new(Report::new(plugin)),
        })
    }
}

impl Context {
    /// Creates an unsupervised context for tests. It has its own informers, does not fence writes, and never
    /// restarts the plugin.
    pub fn new(objects: Arc<dyn Objects>, instance: &str, shutdown: CancellationToken) -> Self {
        Self {
            informers: Informers::new(objects.clone(), shutdown.clone()),
            client: Client::new(objects),
            shutdown,
            connect: None,
            recovered: Arc::default(),
            instance: instance.into(),
            run: Run::new("plugin", None),
        }
    }

    /// Derives the context for a leadership term won at `revision`.
    pub(crate) fn for_term(&self, fence: Fence, revision: u64, term: CancellationToken) -> Self {
        let informers = self.informers.for_term(revision, term.clone());
        Self { client: self.client.clone().fenced(Some(fence)), informers, shutdown: term, ..self.clone() }
    }

    /// Derives the context for one run of a plugin within the current leadership term.
    pub(super) fn for_run(&self, plugin: &str, manager: &str, connection: &Connection) -> Self {
        let shutdown = self.shutdown.child_token();
        let informers = self.informers.for_run(shutdown.clone());
        let client =
            Client::new(connection.objects.clone()).fenced(self.fence().cloned()).managed_by(manager);
        Self {
            client,
            informers,
            shutdown,
            run: Run::new(plugin, connection.channel.clone()),
            ..self.clone()
        }
    }

    /// The name of the plugin.
    pub fn name(&self) -> &str {
        &self.run.plugin
    }

    /// Identifies this process among the plugin's replicas, for example by server name.
    pub fn instance(&self) -> &str {
        &self.instance
    }

    /// The fencing token attached to the writes of `client`, or `None` if the plugin does not use leader
    /// election.
    pub fn fence(&self) -> Option<&Fence> {
        self.client.write_options().fence.as_ref()
    }

    /// Returns an in-memory channel that is authenticated as the plugin, or `None` if the plugin does not run
    /// inside a server. The channel supports REST as well as gRPC. It does not add a fencing token to writes.
    pub fn channel(&self) -> Option<Channel> {
        self.run.channel.clone()
    }

    /// Spawns a task that is dropped when `shutdown` is canceled. If the task panics, the plugin is
    /// restarted.
    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.spawn_until_shutdown(Box::pin(task));
    }

    /// Creates an event recorder with `component` as the source.
    pub fn recorder(&self, component: &str) -> Recorder {
        let (recorder, writer) = Recorder::new(self.client.clone(), component, "");
        self.spawn_task(
            writer.lingering(crate::limits::EVENT_LINGER).run(self.shutdown.clone()).map(Ok).boxed(),
        );
        recorder
    }

    /// Runs `call` repeatedly with `period` between runs, starting once all informers requested so far have
    /// synced.
    pub fn every<F, Fut>(&self, period: Duration, mut call: F)
    where
        F: FnMut() -> Fut + Send + 'static,
        Fut: Future<Output = ()> + Send + 'static,
    {
        self.spawn_periodic(period, Box::new(move || call().boxed()));
    }

    /// Exports a metric as `PLUGIN_name` until the plugin stops or is restarted. Register each name only once
    /// per plugin start.
    pub fn register_metric(&self, name: &str, help: &str, metric: impl Metric) {
        self.run.report.metrics.lock().register(name, help, metric);
    }

    /// Exports a metric without a prefix, for a plugin that replaces a Kubernetes component. The name must be
    /// unique across plugins.
    pub fn register_standard_metric(&self, name: &str, help: &str, metric: impl Metric) {
        self.run.report.standard_metrics.lock().register(name, help, metric);
    }

    /// Sets the plugin's reported health, which is reset to healthy whenever the plugin starts. Being
    /// unhealthy does not cause a restart.
    pub fn set_health(&self, health: api::Health) {
        *self.run.report.health.lock() = health;
    }

    pub(super) fn spawn_driver(&self, work: BoxFuture<'static, ()>, retry_now: Box<dyn Fn() + Send>) {
        // Retry failed keys as soon as an outage ends, because their backoff may have grown to a minute.
        let recovered = self.recovered.clone();
        self.spawn(async move {
            loop {
                recovered.notified().await;
                retry_now();
            }
        });
        let (synced, shutdown) = (self.informers.wait_synced(), self.shutdown.clone());
        self.spawn_task(Box::pin(async move {
            if shutdown.run_until_cancelled(synced).await.is_some() {
                work.await;
            }
            Ok(())
        }));
    }

    fn spawn_periodic(&self, period: Duration, mut call: Box<dyn FnMut() -> BoxFuture<'static, ()> + Send>) {
        let synced = self.informers.wait_synced();
        self.spawn(async move {
            synced.await;
            loop {
                // A panic caused by one object must not stop the loop.
                if AssertUnwindSafe(async { call().await }).catch_unwind().await.is_err() {
                    tracing::error!("a periodic pass panicked");
                }
                tokio::time::sleep(period).await;
            }
        });
    }

    fn spawn_until_shutdown(&self, task: BoxFuture<'static, ()>) {
        self.spawn_task(self.shutdown.clone().run_until_cancelled_owned(task).map(|_| Ok(())).boxed());
    }

    /// Spawns a task that is expected to exit soon after `shutdown`.
    pub(super) fn spawn_task(&self, task: BoxFuture<'static, Result<(), PluginError>>) {
        if self.shutdown.is_cancelled() {
            return;
        }
        let run = self.run.clone();
        self.run.tasks.spawn_until_stopped("plugin", async move {
            let failure = match AssertUnwindSafe(task).catch_unwind().await {
                Ok(Ok(())) => return,
                Ok(Err(error)) => chain(&*error),
                Err(panic) => format!("panicked: {}", panic_message(&*panic)),
            };
            run.failure.send_modify(|first| _ = first.get_or_insert(failure));
        });
    }
}

fn panic_message(panic: &(dyn Any + Send)) -> &str {
    let formatted = panic.downcast_ref::<String>().map(String::as_str);
    formatted.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("no message")
}
