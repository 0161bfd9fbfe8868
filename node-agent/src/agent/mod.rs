//! Builds the node agent and runs its tasks.

#[cfg(target_os = "linux")]
mod linux;

use std::sync::Arc;

use api::objects::Objects;
use async_recursion::async_recursion as boxed;
use client::{Informer, Informers, events::Recorder, informer::Selection};
use k8s_openapi::api::{
    core::v1::{Pod, Service},
    storage::v1::CSIDriver,
};
use parking_lot::RwLock;
use tasks::TaskSet;
use tokio::sync::{Semaphore, mpsc, watch};
use tokio_util::sync::CancellationToken;
use tracing::info;

use crate::{
    Error, LogArchive, Options, Prober,
    cpu::{self, Cpus, topology::Topology},
    credential_provider::Providers,
    cri, csi, device, dra,
    eviction::{Watchdog, signal::Threshold, soft::SoftThresholds},
    gc,
    host::{self, Host},
    limits,
    measurements::Measurements,
    node::{lease, register::Registrar},
    plugin_watcher,
    pod::{
        allocation::Allocations,
        qos_cgroups, report, status,
        supervisor::{StopRequest, Supervisor},
    },
    pod_resources,
    pull_queue::PullQueue,
    pull_records::PullRecords,
    references::References,
    server::{LocalListener, Server, StreamHandler},
    shared::{HealthCheck, Isolate, Shared, WriteMetrics},
    spec,
    sys::{Clock, Kernel, kernel},
};

/// A node agent, ready to run.
pub struct Agent {
    pub(crate) options: Options,
    pub(crate) objects: Arc<dyn Objects>,
    runtime: Arc<dyn cri::Runtime>,
    isolate: Option<Isolate>,
    log_archive: Option<Arc<dyn LogArchive>>,
    prober: Option<Arc<dyn Prober>>,
    #[cfg(target_os = "linux")]
    volume_engine: Option<Arc<dyn crate::backup::Engine>>,
    health_checks: Vec<HealthCheck>,
    readiness_checks: Vec<HealthCheck>,
    metrics: Vec<(&'static str, WriteMetrics)>,
    measurements: Measurements,
    host: Arc<dyn Host>,
    /// Whether the host is simulated, which disables monitoring and cleanup of the local machine.
    is_simulated: bool,
    /// Shared informers for cluster-wide and node-scoped watches, if provided.
    cluster_informers: Option<Informers>,
    node_informers: Option<Informers>,
    kernel: Arc<dyn Kernel>,
    clock: Clock,
    cpus: Cpus,
    credential_providers: Providers,
    server: Option<Server>,
    pub(crate) ready: watch::Sender<bool>,
}

/// A handle for observing a running agent. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Handle {
    ready: watch::Receiver<bool>,
    port: u16,
}

impl Handle {
    /// Waits until the node has reported that it is ready.
    #[boxed]
    pub async fn ready(&mut self) {
        // When the agent is gone there is nothing to wait for.
        let _ = self.ready.wait_for(|ready| *ready).await;
    }

    /// Whether the node has reported that it is ready.
    pub fn is_ready(&self) -> bool {
        *self.ready.borrow()
    }

    /// Port of the agent's HTTPS server; 0 if it has none.
    pub fn server_port(&self) -> u16 {
        self.port
    }
}

impl Agent {
    /// Creates an agent for a simulated host, without a server, plugins, static pods or eviction.
    pub fn simulated(
        options: Options,
        objects: Arc<dyn Objects>,
        runtime: Arc<dyn cri::Runtime>,
        host: Arc<dyn Host>,
        clock: Clock,
    ) -> Result<Self, Error> {
        options.validate()?;
        let cpus = Cpus::load(&options, Topology::new(Vec::new()))?;
        let agent = Self::with(options, objects, runtime, Arc::new(kernel::Fake::default()), cpus);
        Ok(Self { host, is_simulated: true, clock, ..agent })
    }

    fn with(
        options: Options,
        objects: Arc<dyn Objects>,
        runtime: Arc<dyn cri::Runtime>,
        kernel: Arc<dyn Kernel>,
        cpus: Cpus,
    ) -> Self {
        Self {
            options,
            objects,
            runtime,
            isolate: None,
            log_archive: None,
            prober: None,
            #[cfg(target_os = "linux")]
            volume_engine: None,
            health_checks: Vec::new(),
            readiness_checks: Vec::new(),
            metrics: Vec::new(),
            measurements: Measurements::default(),
            host: Arc::new(host::Local),
            is_simulated: false,
            cluster_informers: None,
            node_informers: None,
            kernel,
            clock: Clock::System,
            cpus,
            credential_providers: Providers::default(),
            server: None,
            ready: watch::Sender::new(false),
        }
    }

    /// Uses shared informers for cluster-wide and node-scoped watches.
    pub fn sharing(mut self, cluster: Informers, node: Informers) -> Self {
        (self.cluster_informers, self.node_informers) = (Some(cluster), Some(node));
        self
    }

    /// Delays starting a pod's containers until `isolate` succeeds.
    pub fn isolated_by(mut self, isolate: Isolate) -> Self {
        self.isolate = Some(isolate);
        self
    }

    /// Passes logs to `archive` before removing them, and serves archive searches at `/keptLogs`.
    pub fn with_log_archive(mut self, archive: Arc<dyn LogArchive>) -> Self {
        self.log_archive = Some(archive);
        self
    }

    /// Probes the neighbor nodes that the control plane assigns to this node, and lets them probe this node.
    pub fn with_prober(mut self, prober: Arc<dyn Prober>) -> Self {
        self.prober = Some(prober);
        self
    }

    /// Also serves the connections of `listener`. With a `handler`, passes exec, attach and port-forward
    /// requests to it instead of connecting to the runtime's URL.
    pub fn with_local_streams(mut self, listener: LocalListener, handler: Option<StreamHandler>) -> Self {
        if let Some(server) = &mut self.server {
            (server.local, server.stream_handler) = (listener, handler);
        }
        self
    }

    /// Adds a check to `/healthz`.
    pub fn with_health_check(mut self, check: HealthCheck) -> Self {
        self.health_checks.push(check);
        self
    }

    /// Reports the Node as not ready while `check` fails.
    pub fn with_readiness_check(mut self, check: HealthCheck) -> Self {
        self.readiness_checks.push(check);
        self
    }

    /// Serves additional metrics at `/metrics`.
    pub fn with_metrics(self, metrics: WriteMetrics) -> Self {
        self.with_metrics_at("", metrics)
    }

    /// Serves metrics at `/metrics/{page}`, so that Prometheus can scrape them as a separate job.
    pub fn with_metrics_at(mut self, page: &'static str, metrics: WriteMetrics) -> Self {
        self.metrics.push((page, metrics));
        self
    }

    /// Replaces the kernel interface and the clock, for tests.
    pub fn on(mut self, kernel: Arc<dyn Kernel>, clock: Clock) -> Self {
        self.kernel = kernel;
        self.clock = clock;
        self
    }

    /// Returns a handle for observing the agent.
    pub fn handle(&self) -> Handle {
        Handle { ready: self.ready.subscribe(), port: self.server.as_ref().map_or(0, Server::port) }
    }

    /// Runs until shutdown. Containers keep running afterward (invariant N1).
    #[boxed]
    pub async fn run(self, shutdown: CancellationToken) -> Result<(), Error> {
        // Cancel all tasks when this future returns or is dropped.
        let shutdown = shutdown.child_token();
        let _stop = shutdown.clone().drop_guard();
        let (reader, client) = (Arc::clone(&self.objects), client::Client::new(Arc::clone(&self.objects)));
        let client = client.managed_by("kubelet");
        let informers = self.node_informers.unwrap_or_else(|| Informers::new(reader, shutdown.clone()));
        let cluster = self.cluster_informers.unwrap_or_else(|| informers.clone());
        let (recorder, writer) = Recorder::new(client.clone(), "kubelet", &self.options.node_name);
        let (progress_recorder, progress_writer) =
            Recorder::new(client.clone(), "kubelet", &self.options.node_name);
        let reporter = report::Handle::default();
        let pods = informers.select::<Pod>(spec::on_node(&self.options.node_name));
        let runtime_name = self.runtime.version().await.map(|v| v.runtime_name).unwrap_or_default();
        let facts = self.host.facts(&self.options).await;
        let (devices, device_plugins) = device::Plugins::load(&self.options);
        let shared = Arc::new(Shared {
            allocations: Allocations::new(Shared::capacity(&self.options, &facts))
                .with_disk(self.options.allocatable_disk_bytes(&facts))
                .with_huge_pages(&facts.huge_pages)
                .without_port(self.options.server_addr.port()),
            facts,
            references: References::new(self.objects, shutdown.clone()),
            csi: csi::Drivers::new(self.options.kubelet_dir(), cluster.get::<CSIDriver>()),
            devices,
            dra: dra::Drivers::load(&self.options),
            services: cluster.get::<Service>(),
            runtime_classes: (!self.is_simulated).then(|| cluster.get()),
            own_node: informers
                .select(Selection::of_fields(&format!("metadata.name={}", self.options.node_name))),
            node: RwLock::new(status::Node { ips: self.options.node_ips(), runtime: runtime_name }),
            statics: RwLock::default(),
            terminations: Default::default(),
            relist_health: Default::default(),
            pressure: RwLock::default(),
            shutting_down: watch::Sender::new(false),
            pulls: PullQueue::new(&self.options.image_pulls),
            image_ledger: Default::default(),
            pull_records: match self.is_simulated {
                true => PullRecords::in_memory(),
                false => PullRecords::load(&self.options.root_dir),
            },
            probe_counts: Default::default(),
            probe_pauses: Default::default(),
            probes: Arc::new(Semaphore::new(limits::PROBES_AT_ONCE_MAX)),
            options: self.options,
            runtime: self.runtime,
            isolate: self.isolate,
            log_archive: self.log_archive,
            health_checks: self.health_checks,
            readiness_checks: self.readiness_checks,
            metrics: self.metrics,
            measurements: self.measurements,
            cpus: self.cpus,
            credential_providers: self.credential_providers,
            host: self.host,
            kernel: self.kernel,
            clock: self.clock,
            client: client.clone(),
            recorder,
            progress_recorder,
            reporter: reporter.clone(),
        });
        let port = self.server.as_ref().map_or(0, Server::port);
        info!(node = shared.options.node_name, port, "the node agent is starting");
        let parts: TaskSet = TaskSet::stopped_by(shutdown.clone());
        parts.spawn_essential_infallible(
            "events",
            writer.lingering(client::limits::EVENT_LINGER).run(shutdown.clone()),
        );
        parts.spawn_essential_infallible("progress", progress_writer.run(shutdown.clone()));
        parts.spawn_essential_infallible("statuses", reporter.run(client, shutdown.clone()));
        let heartbeat = lease::run(Arc::clone(&shared), self.prober, shutdown.clone());
        parts.spawn_essential_infallible("lease", heartbeat);
        let registrar = Registrar::new(Arc::clone(&shared), port, self.ready);
        parts.spawn_essential_infallible("node", registrar.run(shutdown.clone()));
        let (orders, order_receiver) = mpsc::channel(limits::ORDERS_MAX);
        let supervisor = Supervisor::new(Arc::clone(&shared), pods.clone(), order_receiver);
        if !self.is_simulated {
            check_resolv_conf(&shared);
            spawn_upkeep(&parts, &shared, &pods, orders, &shutdown)?;
            let devices = device::registration::run(Arc::clone(&shared), device_plugins, shutdown.clone());
            parts.spawn_essential_infallible("device plugins", devices);
        }
        parts.spawn_essential_infallible("pods", supervisor.run(shutdown.clone()));
        parts.spawn_essential_infallible("volumes", gc::volumes::run(Arc::clone(&shared), shutdown.clone()));
        #[cfg(target_os = "linux")]
        if let Some(engine) = self.volume_engine {
            let own = spec::on_node(&shared.options.node_name);
            let tasks = informers.separate().select(own).usually_absent();
            parts.spawn_essential_infallible(
                "volume tasks",
                crate::backup::run(Arc::clone(&shared), engine, pods.clone(), tasks, shutdown.clone()),
            );
        }
        if let Some(server) = self.server {
            parts.spawn_essential_infallible(
                "server",
                server.run(Arc::clone(&shared), pods, shutdown.clone()),
            );
        }
        let first = parts.first_exit().await;
        if !shutdown.is_cancelled() {
            return Err(Error::TaskEnded(first));
        }
        parts.wait().await;
        Ok(())
    }
}

/// Records a warning for the Node if pods cannot get all of the host's DNS settings.
fn check_resolv_conf(shared: &Shared) {
    let problem = match crate::host::read_system_file(&shared.options.resolv_conf) {
        Ok(text) => crate::pod::dns::check_host(&shared.options, &text),
        Err(error) => Some(error.to_string()),
    };
    if let Some(message) = problem {
        shared.node_event(client::events::EventType::Warning, "CheckLimitsForResolvConf", message);
    }
}

/// Spawns the tasks that maintain the local machine.
fn spawn_upkeep(
    parts: &TaskSet,
    shared: &Arc<Shared>,
    pods: &Informer<Pod>,
    orders: mpsc::Sender<StopRequest>,
    shutdown: &CancellationToken,
) -> Result<(), Error> {
    let options = &shared.options;
    let hard = Threshold::parse(&options.eviction_hard)?;
    let soft = SoftThresholds::parse(&options.eviction_soft, &options.eviction_soft_grace_period)?;
    let (shared, shutdown) = (|| Arc::clone(shared), || shutdown.clone());
    #[cfg(target_os = "linux")]
    parts.spawn_essential_infallible(
        "machine shutdown",
        crate::node::shutdown::run(shared(), pods.clone(), orders.clone(), shutdown()),
    );
    #[cfg(target_os = "linux")]
    parts.spawn_essential_infallible("OOM events", crate::node::oom::run(shared(), shutdown()));
    parts.spawn_essential_infallible(
        "eviction",
        Watchdog::new(shared(), pods.clone(), orders, hard, soft).run(shutdown()),
    );
    parts.spawn_essential_infallible("plugin watcher", plugin_watcher::run(shared(), shutdown()));
    parts.spawn_essential_infallible("DRA drivers", dra::monitor::run(shared(), shutdown()));
    parts.spawn_essential_infallible("pod resources", pod_resources::run(shared(), pods.clone(), shutdown()));
    parts.spawn_essential_infallible(
        "volume maintenance",
        csi::maintenance::run(shared(), pods.clone(), shutdown()),
    );
    parts.spawn_essential_infallible("cgroups", qos_cgroups::run(shared(), shutdown()));
    parts.spawn_essential_infallible("CPUs", cpu::reconcile::run(shared(), shutdown()));
    parts.spawn_essential_infallible("images", gc::images::run(shared(), shutdown()));
    parts.spawn_essential_infallible("logs", gc::logs::run(shared(), pods.clone(), shutdown()));
    Ok(())
}
