//! What every pod's worker shares.

use std::{collections::BTreeSet, sync::Arc};

use client::{Informer, events::Recorder};
use futures::future::BoxFuture;
use k8s_openapi::api::core::v1::{Node, Pod, Service};
use parking_lot::RwLock;
use tokio::sync::{Semaphore, watch};

use crate::{
    cpu, credential_provider, cri, csi, device, dra,
    env::field::Allocatable,
    events::Events,
    host::Host,
    keyed_mutex::KeyedMutex,
    limits, manifest,
    measurements::Measurements,
    options::Options,
    pod::{
        allocation::{Allocations, Amount},
        report, status,
        terminations::Terminations,
    },
    probe::Pauses,
    pull_records::PullRecords,
    references::References,
    sys::{Clock, Facts, Kernel, Pressure},
};

/// Makes network policies hold for a pod with these addresses; whether they do. It is asked before each container starts,
/// so it must have an end, and be quick where nothing is to be done.
pub type Isolate = Arc<dyn Fn(Arc<Pod>, Vec<String>) -> BoxFuture<'static, bool> + Send + Sync>;

/// Says what is wrong with another part of the node, if anything.
pub type HealthCheck = Arc<dyn Fn() -> Option<String> + Send + Sync>;

/// Appends the metrics of another part of the node, in the text format of Prometheus.
pub type WriteMetrics = Arc<dyn Fn(&mut String) + Send + Sync>;

/// The parts of the agent that pods need.
pub struct Shared {
    /// What the agent was told.
    pub options: Options,
    /// The container runtime.
    pub runtime: Arc<dyn cri::Runtime>,
    /// Network policies, if somebody enforces them.
    pub isolate: Option<Isolate>,
    /// What `/healthz` asks.
    pub health_checks: Vec<HealthCheck>,
    /// The Node is not ready while one of them finds a fault.
    pub readiness_checks: Vec<HealthCheck>,
    /// The metrics of other parts of the node, each with its path below `/metrics`. Those without one are shown beside the agent's own.
    pub metrics: Vec<(&'static str, WriteMetrics)>,
    /// How long the agent's work takes.
    pub measurements: Measurements,
    /// What keeps logs beyond their container, if anything does.
    pub log_archive: Option<Arc<dyn crate::LogArchive>>,
    /// The API.
    pub client: client::Client,
    /// Events for people.
    pub recorder: Recorder,
    /// Events about pulls that take long. Each recorder lets a pod have only so many, and these must not use up those that say how it ended.
    pub progress_recorder: Recorder,
    /// Files and connections of pods.
    pub host: Arc<dyn Host>,
    /// Mounts and owners.
    pub kernel: Arc<dyn Kernel>,
    /// The time.
    pub clock: Clock,
    /// ConfigMaps and Secrets.
    pub references: References,
    /// Storage drivers and what they are busy with.
    pub csi: csi::Drivers,
    /// Device plugins and who has their devices.
    pub devices: device::Plugins,
    /// DRA drivers and the claims that they have prepared.
    pub dra: dra::Drivers,
    /// Services, for variables.
    pub services: Informer<Service>,
    /// The Node of this agent, and no other.
    pub own_node: Informer<Node>,
    /// Statuses on their way to the API.
    pub reporter: report::Handle,
    /// The machine is about to end.
    pub shutting_down: watch::Sender<bool>,
    /// What the node has too little of.
    pub pressure: RwLock<BTreeSet<Pressure>>,
    /// Pods of the node's own manifests.
    pub statics: RwLock<manifest::Pods>,
    /// Processor time and memory of the pods.
    pub allocations: Allocations,
    /// How containers have ended.
    pub terminations: Terminations,
    /// Who has which CPUs.
    pub cpus: cpu::Cpus,
    /// Plugins that get credentials for registries.
    pub credential_providers: credential_provider::Providers,
    /// Pulls at once, by pod and by namespace and registry.
    pub pulls: KeyedMutex<String, { limits::PULLS_MAX }>,
    /// Who may use which image.
    pub pull_records: PullRecords,
    /// Probes at once.
    pub probes: Arc<Semaphore>,
    /// The pods that are frozen for a volume backup.
    pub probe_pauses: Pauses,
    /// The machine.
    pub facts: Facts,
    /// The node, as pods' statuses show it.
    pub node: RwLock<status::Node>,
}

impl Shared {
    /// The node's addresses.
    pub fn host_ips(&self) -> Vec<String> {
        self.node.read().ips.clone()
    }

    /// The recorder of events about a pod.
    pub fn events(&self, pod: &Pod) -> Events {
        Events::new(self.recorder.clone(), pod)
    }

    /// Whether a pod has something that no other may get before all of it has ended.
    pub fn is_exclusive_owner(&self, uid: &str) -> bool {
        self.devices.holds(uid) || self.dra.holds(uid) || self.cpus.holds(uid)
    }

    /// A pod has ended: what it had of the node is free.
    pub fn release(&self, uid: &str) {
        self.devices.release(uid);
        self.cpus.release(uid);
        self.allocations.release(uid);
    }

    /// What all pods together may ask for.
    pub fn capacity(options: &Options, facts: &Facts) -> Amount {
        let number = |n: u64| i64::try_from(n).unwrap_or(i64::MAX);
        Amount {
            cpu_millis: number(options.pods_cpu_millis(facts)),
            memory_bytes: number(options.allocatable_memory_bytes(facts)),
            pods: i64::from(options.pods_max),
        }
    }

    /// What pods without limits may use.
    pub fn allocatable(&self) -> Allocatable {
        let Amount { cpu_millis, memory_bytes, .. } = Self::capacity(&self.options, &self.facts);
        Allocatable {
            cpu_millis,
            memory_bytes,
            disk_bytes: i64::try_from(self.facts.disk_bytes).unwrap_or(i64::MAX),
        }
    }
}
