//! What a plugin is given for one run.

use std::{any::Any, panic::AssertUnwindSafe, sync::Arc, time::Duration};

use api::{
    known_bugs::{self, Bug},
    objects::{Fence, Objects},
};
use futures::{FutureExt as _, future::BoxFuture};
use prometheus_client::registry::Metric;
use tokio::sync::{Notify, watch};
use tokio_util::{sync::CancellationToken, task::TaskTracker};
use tonic::transport::Channel;

use super::{Connection, PluginError, monitor::Report};
use crate::{Client, Informers, election::Connect, error::chain, events::Recorder};

/// What a plugin is given for one run. Cheap to clone.
///
/// The tasks, informer handlers and metrics that are made through it end with the run.
#[derive(Clone)]
pub struct Context {
    /// Acts as the plugin's identity. The writes of an elected plugin are refused once its term is over (invariant C4).
    pub client: Client,
    /// Local copies, which outlive the run. [`Informers::wait_synced`] waits for those that this run has asked for.
    pub informers: Informers,
    /// Cancelled when the run must end: the process stops, the term is over, or a task has panicked.
    pub shutdown: CancellationToken,
    /// Probes a TCP address from this machine. Set for elected plugins whose supervisor has a [`crate::election::Liveness`].
    pub connect: Option<Connect>,
    /// Wakes its waiters when a leader can write again after a time in which it could not.
    pub(crate) recovered: Arc<Notify>,
    instance: Arc<str>,
    pub(super) run: Arc<Run>,
}

/// What the clones of one context share.
pub(super) struct Run {
    plugin: String,
    channel: Option<Channel>,
    pub(super) tasks: TaskTracker,
    /// Drops the tasks that have not ended by themselves.
    pub(super) aborted: CancellationToken,
    /// The first error or panic.
    pub(super) failure: watch::Sender<Option<String>>,
    pub(super) report: Arc<Report>,
}

impl Run {
    fn new(plugin: &str, channel: Option<Channel>) -> Arc<Self> {
        Arc::new(Self {
            plugin: plugin.to_owned(),
            channel,
            tasks: TaskTracker::new(),
            aborted: CancellationToken::new(),
            failure: watch::Sender::new(None),
            report: Arc::new(Report::new(plugin)),
        })
    }
}

impl Context {
    /// A context without a supervisor, for tests: it has informers of its own, no fence, and restarts nothing.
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

    /// The same for one term of leadership, which was won at `revision`.
    pub(crate) fn for_term(&self, fence: Fence, revision: u64, term: CancellationToken) -> Self {
        let informers = match known_bugs::is_on(Bug::K2) {
            true => Informers::new(self.client.objects().clone(), term.clone()),
            false => self.informers.for_term(revision, term.clone()),
        };
        Self { client: self.client.clone().fenced(Some(fence)), informers, shutdown: term, ..self.clone() }
    }

    /// The same for one run of a plugin within the term.
    pub(super) fn for_run(&self, plugin: &str, manager: &str, connection: &Connection) -> Self {
        let shutdown = self.shutdown.child_token();
        let informers = match known_bugs::is_on(Bug::K2) {
            true => self.informers.separate(),
            false => self.informers.for_run(shutdown.clone()),
        };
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

    /// The name of this process among those that have the plugin, such as the name of the server.
    pub fn instance(&self) -> &str {
        &self.instance
    }

    /// The proof of leadership that `client` writes with; none if the plugin is not elected.
    pub fn fence(&self) -> Option<&Fence> {
        self.client.write_options().fence.as_ref()
    }

    /// In a server: the in-memory channel that is authenticated as the plugin. It carries REST too, and adds no fence.
    pub fn channel(&self) -> Option<Channel> {
        self.run.channel.clone()
    }

    /// Runs a task until `shutdown`, when it is dropped. If it panics, the plugin is restarted.
    pub fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.spawn_until_shutdown(Box::pin(task));
    }

    /// A recorder of events that names this component as their source.
    pub fn recorder(&self, component: &str) -> Recorder {
        let (recorder, writer) = Recorder::new(self.client.clone(), component, "");
        self.spawn_task(writer.run(self.shutdown.clone()).map(Ok).boxed());
        recorder
    }

    /// Calls something again and again with this pause, once every informer asked for before this call has synced.
    pub fn every<F, Fut>(&self, period: Duration, mut call: F)
    where
        F: FnMut() -> Fut + Send + 'static,
        Fut: Future<Output = ()> + Send + 'static,
    {
        self.spawn_periodic(period, Box::new(move || call().boxed()));
    }

    /// Returns when the leader can write again after a time in which it could not: the moment to retry what has failed.
    pub fn recovered(&self) -> impl Future<Output = ()> + Send + '_ {
        self.recovered.notified()
    }

    /// Exports a metric as `PLUGIN_name` while this run lasts. Register each name once per run.
    pub fn register_metric(&self, name: &str, help: &str, metric: impl Metric) {
        self.run.report.metrics.lock().register(name, help, metric);
    }

    /// Exports a metric under exactly this name, for a plugin that stands in for a component of Kubernetes. No other plugin may use the name.
    pub fn register_standard_metric(&self, name: &str, help: &str, metric: impl Metric) {
        self.run.report.standard_metrics.lock().register(name, help, metric);
    }

    /// Says whether the plugin can do its work, or why not. A run begins healthy. Being unhealthy restarts nothing.
    pub fn set_health(&self, health: api::Health) {
        *self.run.report.health.lock() = health;
    }

    pub(super) fn spawn_driver(&self, work: BoxFuture<'static, ()>, retry_now: Box<dyn Fn() + Send>) {
        // An outage lets back-offs grow to a minute, which must not outlast it.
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
                // A panic over one object must not end the rounds for all.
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

    /// Runs a task that ends by itself soon after `shutdown`.
    pub(super) fn spawn_task(&self, task: BoxFuture<'static, Result<(), PluginError>>) {
        if self.shutdown.is_cancelled() {
            return;
        }
        let run = self.run.clone();
        self.run.tasks.spawn(async move {
            let failure = match run.aborted.run_until_cancelled(AssertUnwindSafe(task).catch_unwind()).await {
                None | Some(Ok(Ok(()))) => return,
                Some(Ok(Err(error))) => chain(&*error),
                Some(Err(panic)) => format!("panicked: {}", panic_message(&*panic)),
            };
            run.failure.send_modify(|first| _ = first.get_or_insert(failure));
        });
    }
}

fn panic_message(panic: &(dyn Any + Send)) -> &str {
    let formatted = panic.downcast_ref::<String>().map(String::as_str);
    formatted.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("no message")
}
