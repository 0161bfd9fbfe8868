//! Pod lifecycle tests with an in-memory runtime, an in-memory API and paused time.

mod admission;
mod certificates;
mod cgroups;
mod crash;
mod devices;
mod eviction;
mod images;
mod lifecycle;
mod plan;
mod probes;
mod resize;
mod resource_slices;
mod restart;
mod rules;
#[cfg(target_os = "linux")]
mod shutdown;
mod start;
mod statics;
mod status;
mod termination;
mod timeouts;
mod volumes;

use std::{sync::Arc, time::Duration};

use client::{Informers, events::Recorder, fake, informer::Selection, typed::Client};
use k8s_openapi::api::{
    core::v1::{ContainerStatus, Event, Namespace, Pod, Service},
    storage::v1::CSIDriver,
};
use parking_lot::{Mutex, RwLock};
use serde_json::{Value, json};
use tokio::sync::{Semaphore, mpsc, watch};
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use self::crash::fuse::Fuse;
use crate::{
    Options,
    cpu::{Cpus, topology::Topology},
    credential_provider::Providers,
    cri::{self, fake::Fake},
    csi, device, dra, limits,
    measurements::Measurements,
    pod::{
        allocation::{Allocations, Amount},
        report,
        supervisor::{StopRequest, Supervisor},
    },
    pull_queue::PullQueue,
    pull_records::PullRecords,
    references::References,
    shared::{Isolate, Shared},
    sys::{Clock, Facts, kernel},
};

/// The test node's capacity.
const CAPACITY: Amount = Amount { cpu_millis: 2_000, memory_bytes: 1 << 30, pods: 10 };

/// A node backed by fakes. Dropping it stops the agent but not the runtime or the API.
struct Node {
    objects: fake::Objects,
    client: Client,
    runtime: Arc<Fake>,
    kernel: Arc<kernel::Fake>,
    clock: Clock,
    /// How far the clock shared by the agent and the runtime has been set back.
    set_back: Arc<Mutex<Duration>>,
    dir: tempfile::TempDir,
    agent: Option<(CancellationToken, TaskTracker)>,
    orders: Option<mpsc::Sender<StopRequest>>,
    isolated: Isolated,
    measurements: Measurements,
    probe_pauses: crate::probe::Pauses,
    fuse: Option<Arc<Fuse>>,
}

/// The network isolation calls so far: pod name, pod IPs, and the containers running at the time.
type Isolated = Arc<Mutex<Vec<(String, Vec<String>, Vec<String>)>>>;

impl Node {
    async fn start() -> Self {
        Self::start_with(None).await
    }

    async fn start_with(fuse: Option<Arc<Fuse>>) -> Self {
        let set_back = Arc::<Mutex<Duration>>::default();
        let clock = Clock::SetBack(Box::new(Clock::tokio()), set_back.clone());
        let objects = fake::Objects::new();
        let client = Client::new(Arc::new(objects.clone()));
        let namespace = json!({"metadata": {"name": "default"}});
        client.create::<Namespace>(&serde_json::from_value(namespace).unwrap()).await.unwrap();
        let mut node = Self {
            runtime: Arc::new(Fake::new(clock.clone(), &["web:1", "web:2", "setup:1", "side:1"])),
            kernel: Arc::default(),
            dir: tempfile::tempdir().unwrap(),
            agent: None,
            orders: None,
            isolated: Isolated::default(),
            measurements: Measurements::enabled(),
            probe_pauses: Default::default(),
            objects,
            client,
            clock,
            set_back,
            fuse,
        };
        node.start_agent();
        node
    }

    fn start_agent(&mut self) -> Arc<Shared> {
        self.start_agent_with(Options::default())
    }

    fn start_agent_with(&mut self, options: Options) -> Arc<Shared> {
        let shutdown = CancellationToken::new();
        let objects: Arc<fake::Objects> = Arc::new(self.objects.clone());
        let informers = Informers::new(objects.clone(), shutdown.clone());
        let (recorder, writer) = Recorder::new(self.client.clone(), "kubelet", "n1");
        let (progress_recorder, progress_writer) = Recorder::new(self.client.clone(), "kubelet", "n1");
        let reporter = report::Handle::default();
        let options = Options {
            node_name: "n1".into(),
            root_dir: self.dir.path().to_owned(),
            resolv_conf: self.dir.path().join("resolv.conf"),
            ..options
        };
        let mut shared = Shared {
            devices: device::Plugins::load(&options).0,
            dra: dra::Drivers::load(&options),
            cpus: Cpus::load(&options, Topology::new(Vec::new())).unwrap(),
            credential_providers: Providers::default(),
            options,
            runtime: self.runtime.clone() as Arc<dyn cri::Runtime>,
            isolate: Some(self.isolate()),
            health_checks: Vec::new(),
            readiness_checks: Vec::new(),
            metrics: Vec::new(),
            measurements: self.measurements.clone(),
            client: self.client.clone(),
            log_archive: None,
            recorder,
            progress_recorder,
            host: Arc::new(crate::host::Local),
            kernel: self.kernel.clone(),
            clock: self.clock.clone(),
            references: References::new(objects, shutdown.clone()),
            csi: csi::Drivers::new(self.dir.path(), informers.get::<CSIDriver>()),
            services: informers.get::<Service>(),
            runtime_classes: Some(informers.get()),
            own_node: informers.select(Selection::of_fields("metadata.name=n1")),
            reporter: reporter.clone(),
            allocations: Allocations::new(CAPACITY),
            statics: RwLock::default(),
            terminations: Default::default(),
            relist_health: Default::default(),
            pressure: RwLock::default(),
            shutting_down: watch::Sender::new(false),
            pulls: PullQueue::new(&crate::ImagePulls::default()),
            image_ledger: Default::default(),
            pull_records: PullRecords::load(self.dir.path()),
            probe_counts: Default::default(),
            probe_pauses: self.probe_pauses.clone(),
            probes: Arc::new(Semaphore::new(limits::PROBES_AT_ONCE_MAX)),
            facts: Facts { cgroup_v2: true, ..Facts::default() },
            node: RwLock::new(crate::pod::status::Node {
                ips: vec!["192.0.2.1".into()],
                runtime: "fake".into(),
            }),
        };
        if let Some(fuse) = &self.fuse {
            fuse.install(self, &mut shared, &shutdown);
        }
        let shared = Arc::new(shared);
        let pods = informers.select::<Pod>(Selection::of_fields("spec.nodeName=n1"));
        let tasks = TaskTracker::new();
        tasks.spawn(writer.run(shutdown.clone()));
        tasks.spawn(progress_writer.run(shutdown.clone()));
        tasks.spawn(reporter.run(shared.client.clone(), shutdown.clone()));
        if self.fuse.is_some() {
            std::fs::create_dir_all(shared.options.log_links_dir()).unwrap();
            tasks.spawn(crate::gc::logs::run(shared.clone(), pods.clone(), shutdown.clone()));
        }
        let (orders, order_receiver) = mpsc::channel(limits::ORDERS_MAX);
        self.orders = Some(orders);
        tasks.spawn(Supervisor::new(shared.clone(), pods, order_receiver).run(shutdown.clone()));
        self.agent = Some((shutdown, tasks));
        shared
    }

    /// Returns a slow isolation hook that records the running containers. Fails twice for a pod with the
    /// hostname `late`.
    fn isolate(&self) -> Isolate {
        let (runtime, isolated) = (self.runtime.clone(), self.isolated.clone());
        Arc::new(move |pod, addresses| {
            let (runtime, isolated) = (runtime.clone(), isolated.clone());
            Box::pin(async move {
                tokio::time::sleep(Duration::from_millis(100)).await;
                let name = pod.metadata.name.clone().unwrap_or_default();
                isolated.lock().push((name, addresses, runtime.running()));
                let is_late = pod.spec.as_ref().is_some_and(|spec| spec.hostname.as_deref() == Some("late"));
                !is_late || isolated.lock().len() > 2
            })
        })
    }

    async fn stop_agent(&mut self) {
        let (shutdown, tasks) = self.agent.take().expect("the agent runs");
        shutdown.cancel();
        tasks.close();
        tasks.wait().await;
    }

    async fn create(&self, mut spec: Value) -> Pod {
        spec["nodeName"] = json!("n1");
        let pod = json!({"metadata": {"name": "p", "namespace": "default", "uid": "uid-1"}, "spec": spec});
        self.client.create::<Pod>(&serde_json::from_value(pod).unwrap()).await.unwrap()
    }

    async fn merge(&self, patch: Value) {
        self.client.namespaced::<Pod>("default").merge("p", &patch).await.unwrap();
    }

    /// Waits until the pod satisfies `check`. Panics with its actual state on timeout.
    async fn wait_for_pod(&self, what: &str, check: impl Fn(&Pod) -> bool) -> Pod {
        let find = async |_: &fake::Objects| self.pod().await.filter(|pod| check(pod));
        let found = tokio::time::timeout(Duration::from_secs(3_600), self.objects.wait_for(find)).await;
        match found {
            Ok(pod) => pod,
            Err(_) => {
                panic!("{what} never held of {:#?}; calls: {:#?}", self.pod().await, self.runtime.calls())
            }
        }
    }

    async fn wait_for_no_pod(&self) {
        let gone = async |_: &fake::Objects| self.pod().await.is_none().then_some(());
        let found = tokio::time::timeout(Duration::from_secs(3_600), self.objects.wait_for(gone)).await;
        found.unwrap_or_else(|_| panic!("the pod stays; calls: {:#?}", self.runtime.calls()));
    }

    /// Polls a condition outside the API until it holds.
    async fn wait_until(&self, what: &str, check: impl Fn() -> bool) {
        let deadline = tokio::time::Instant::now() + Duration::from_secs(3_600);
        while !check() {
            assert!(tokio::time::Instant::now() < deadline, "{what} never held; {:#?}", self.runtime.calls());
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }

    async fn pod(&self) -> Option<Pod> {
        self.client.namespaced::<Pod>("default").get_opt("p").await.unwrap()
    }

    async fn wait_for_event(&self, reason: &str, part: &str) -> Event {
        self.wait_for_event_about("", reason, part).await
    }

    /// Waits for an event whose field path starts with `field`.
    async fn wait_for_event_about(&self, field: &str, reason: &str, part: &str) -> Event {
        let find = async |_: &fake::Objects| {
            let events = self.client.namespaced::<Event>("default").list().await.unwrap();
            let is_it = |e: &Event| {
                e.involved_object.field_path.as_deref().unwrap_or("").starts_with(field)
                    && e.reason.as_deref() == Some(reason)
                    && e.message.as_deref().is_some_and(|m| m.contains(part))
            };
            events.into_iter().find(is_it)
        };
        let found = tokio::time::timeout(Duration::from_secs(3_600), self.objects.wait_for(find)).await;
        match found {
            Ok(event) => event,
            Err(_) => {
                let events = self.client.namespaced::<Event>("default").list().await.unwrap();
                panic!(
                    "no event {reason} {part}: {:#?}",
                    events.iter().map(|e| (&e.reason, &e.message)).collect::<Vec<_>>()
                )
            }
        }
    }

    fn count(&self, call: &str) -> usize {
        self.runtime.calls().iter().filter(|c| c.starts_with(call)).count()
    }
}

fn phase(pod: &Pod) -> &str {
    pod.status.as_ref().and_then(|s| s.phase.as_deref()).unwrap_or("")
}

fn is_ready(pod: &Pod) -> bool {
    pod.status.as_ref().is_some_and(crate::pod::conditions::is_ready)
}

fn row<'a>(pod: &'a Pod, name: &str) -> Option<&'a ContainerStatus> {
    let status = pod.status.as_ref()?;
    let mut rows = status.init_container_statuses.iter().chain(&status.container_statuses).flatten();
    rows.find(|s| s.name == name)
}

fn waiting<'a>(pod: &'a Pod, name: &str) -> &'a str {
    let state = row(pod, name).and_then(|s| s.state.as_ref());
    state.and_then(|s| s.waiting.as_ref()).and_then(|w| w.reason.as_deref()).unwrap_or("")
}

fn restarts(pod: &Pod, name: &str) -> i32 {
    row(pod, name).map_or(-1, |s| s.restart_count)
}
