//! State shared by all pod workers.

use std::{collections::BTreeSet, sync::Arc};

use client::{Informer, events::Recorder};
use futures::future::BoxFuture;
use k8s_openapi::api::{
    core::v1::{Node, Pod, Service},
    node::v1::RuntimeClass,
};
use parking_lot::{Mutex, RwLock};
use tokio::sync::{Semaphore, watch};

use crate::{
    cpu, credential_provider, cri, csi, device, dra,
    env::field::Allocatable,
    events::Events,
    gc::images::Ledger,
    host::Host,
    manifest,
    measurements::Measurements,
    options::Options,
    pod::{
        allocation::{Allocations, Amount},
        report, status,
        supervisor::RelistHealth,
        terminations::Terminations,
    },
    probe::{Counts, Pauses},
    pull_queue::PullQueue,
    pull_records::PullRecords,
    references::References,
    sys::{Clock, Facts, Kernel, Pressure},
};

/// Enforces network policies for a pod with these IPs and returns whether they are in effect. Called before
/// each container start, so it must have a timeout and return quickly when there is nothing to do.
pub type Isolate = Arc<dyn Fn(Arc<Pod>, Vec<String>) -> BoxFuture<'static, bool> + Send + Sync>;

/// Checks another node component and returns an error message if it is unhealthy.
pub type HealthCheck = Arc<dyn Fn() -> Option<String> + Send + Sync>;

/// Appends another node component's metrics in Prometheus text format.
pub type WriteMetrics = Arc<dyn Fn(&mut String) + Send + Sync>;

/// The agent components that pod workers use.
pub struct Shared {
    /// The agent's configuration.
    pub options: Options,
    /// The container runtime.
    pub runtime: Arc<dyn cri::Runtime>,
    /// The network policy hook, if policies are enforced.
    pub isolate: Option<Isolate>,
    /// The checks run by `/healthz`.
    pub health_checks: Vec<HealthCheck>,
    /// Checks that mark the Node as not ready while they fail.
    pub readiness_checks: Vec<HealthCheck>,
    /// Other node components' metrics, each with its path below `/metrics`. With an empty path, they are
    /// served at `/metrics` together with the agent's own.
    pub metrics: Vec<(&'static str, WriteMetrics)>,
    /// The agent's latency and error metrics.
    pub measurements: Measurements,
    /// The log archive, if log retention is enabled.
    pub log_archive: Option<Arc<dyn crate::LogArchive>>,
    /// The API client.
    pub client: client::Client,
    /// The event recorder.
    pub recorder: Recorder,
    /// A separate recorder for pull progress events, so that they do not exhaust the pod's rate limit for
    /// other events.
    pub progress_recorder: Recorder,
    /// The interface through which the agent accesses pods' files and opens network connections to pods.
    pub host: Arc<dyn Host>,
    /// Mount and file ownership operations.
    pub kernel: Arc<dyn Kernel>,
    /// The wall clock.
    pub clock: Clock,
    /// The cache of ConfigMaps and Secrets that pods reference.
    pub references: References,
    /// CSI drivers and their pending operations.
    pub csi: csi::Drivers,
    /// The node's device plugins, and the devices assigned to each pod.
    pub devices: device::Plugins,
    /// DRA drivers and the claims that they have prepared.
    pub dra: dra::Drivers,
    /// Services, for service environment variables.
    pub services: Informer<Service>,
    /// RuntimeClasses, so that sandboxes can be created while the API is down. `None` on a simulated node.
    pub runtime_classes: Option<Informer<RuntimeClass>>,
    /// An informer for this agent's Node only.
    pub own_node: Informer<Node>,
    /// The pod status writer.
    pub reporter: report::Handle,
    /// Whether the machine is shutting down.
    pub shutting_down: watch::Sender<bool>,
    /// The active pressure conditions.
    pub pressure: RwLock<BTreeSet<Pressure>>,
    /// The static pods.
    pub statics: RwLock<manifest::Pods>,
    /// The CPU and memory allocated to pods.
    pub allocations: Allocations,
    /// Container termination counters.
    pub terminations: Terminations,
    /// Whether relists succeed. The node is not ready if they keep failing.
    pub relist_health: RelistHealth,
    /// Exclusive CPU assignments.
    pub cpus: cpu::Cpus,
    /// Plugins that get credentials for registries.
    pub credential_providers: credential_provider::Providers,
    /// Limits the concurrency and the rate of pulls.
    pub pulls: PullQueue,
    /// When each image was first seen and last used.
    pub image_ledger: Mutex<Ledger>,
    /// Access control for pulled images.
    pub pull_records: PullRecords,
    /// Limits concurrent probes.
    pub probes: Arc<Semaphore>,
    /// Probe result counters.
    pub probe_counts: Counts,
    /// The pods that are frozen for a volume backup.
    pub probe_pauses: Pauses,
    /// The machine's capacity and system information.
    pub facts: Facts,
    /// Node information used in pod status.
    pub node: RwLock<status::Node>,
}

impl Shared {
    /// The node's addresses. Those that a cloud provider has set on the Node take precedence.
    pub fn host_ips(&self) -> Vec<String> {
        let node = self.own_node.by_name(&self.options.node_name);
        let provided =
            node.and_then(|node| crate::node::cloud::host_ips(&self.options, node.status.as_ref()?));
        provided.unwrap_or_else(|| self.node.read().ips.clone())
    }

    /// Returns an event recorder for a pod.
    pub fn events(&self, pod: &Pod) -> Events {
        Events::new(self.recorder.clone(), pod)
    }

    /// Records an event about this node. `kubectl describe node` expects the node's name as the UID.
    pub fn node_event(&self, kind: client::events::EventType, reason: &str, message: impl Into<String>) {
        let name = Some(self.options.node_name.clone());
        let node = k8s_openapi::api::core::v1::ObjectReference {
            kind: Some("Node".into()),
            uid: name.clone(),
            name,
            ..Default::default()
        };
        self.recorder.event(&node, kind, reason, message);
    }

    /// Returns the cached Node or, while it is unknown, a Node with the configured labels.
    pub fn cached_node(&self) -> Arc<Node> {
        self.own_node.by_name(&self.options.node_name).unwrap_or_else(|| {
            let mut node = Node::default();
            node.metadata.name = Some(self.options.node_name.clone());
            node.metadata.labels = Some(crate::node::status::labels(&self.options, &self.facts));
            Arc::new(node)
        })
    }

    /// Whether a pod has volumes that have not been torn down.
    pub fn has_volumes(&self, uid: &str) -> bool {
        crate::volume::any_left(&self.options.pod_dir(uid))
    }

    /// Releases a terminated pod's node resources.
    pub fn release(&self, uid: &str) {
        self.devices.release(uid);
        self.cpus.release(uid);
        self.allocations.release(uid);
    }

    /// Returns the total resources allocatable to pods.
    pub fn capacity(options: &Options, facts: &Facts) -> Amount {
        let number = |n: u64| i64::try_from(n).unwrap_or(i64::MAX);
        Amount {
            cpu_millis: number(options.pods_cpu_millis(facts)),
            memory_bytes: number(options.allocatable_memory_bytes(facts)),
            pods: i64::from(options.pod_capacity(facts)),
        }
    }

    /// Returns the allocatable resources, which are the effective limits of pods that set none.
    pub fn allocatable(&self) -> Allocatable {
        let Amount { cpu_millis, memory_bytes, .. } = Self::capacity(&self.options, &self.facts);
        Allocatable {
            cpu_millis,
            memory_bytes,
            disk_bytes: i64::try_from(self.options.allocatable_disk_bytes(&self.facts)).unwrap_or(i64::MAX),
        }
    }
}
