//! The scheduler's representation of a pod: its placement constraints, parsed once.

use std::{
    collections::BTreeMap,
    hash::{DefaultHasher, Hash, Hasher},
    sync::Arc,
};

use client::volumes;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{
    Affinity, Pod as KubePod, PodCondition, PodResourceClaim, PodSpec, Toleration, TopologySpreadConstraint,
    Volume,
};

use crate::{
    devices::extended::{self, Share},
    plugins::{node_declared_features, volume_restrictions::Disks},
    profile,
    resources::Resources,
    workloads::Kind,
};

/// The reason in a preemption victim's `DisruptionTarget` condition.
pub const PREEMPTED: &str = "PreemptionByScheduler";

/// A host port used by a pod. Ports that can conflict are adjacent in sort order.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct HostPort {
    /// `TCP`, `UDP` or `SCTP`.
    pub protocol: String,
    /// The port.
    pub port: i32,
    /// The host IP. `0.0.0.0` conflicts with every address.
    pub ip: String,
}

impl HostPort {
    /// Whether the two ports conflict on the same node.
    pub fn conflicts(&self, other: &Self) -> bool {
        let any = |ip: &str| ip == "0.0.0.0" || ip.is_empty();
        self.port == other.port
            && self.protocol == other.protocol
            && (any(&self.ip) || any(&other.ip) || self.ip == other.ip)
    }
}

/// A claim that a pod mounts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Claim {
    /// The PVC's name in the pod's namespace.
    pub name: String,
    /// Whether the PVC belongs to a generic ephemeral volume.
    pub is_ephemeral: bool,
}

/// A ResourceClaim that a pod needs, in its namespace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DeviceClaim {
    /// Referenced by name in the pod's spec.
    Named(String),
    /// Generated from a template for this pod.
    Generated(String),
    /// Not yet generated from its template.
    Awaited,
}

impl DeviceClaim {
    /// Returns the claim's name, or `None` if it has not been generated yet.
    pub fn name(&self) -> Option<&str> {
        match self {
            Self::Named(name) | Self::Generated(name) => Some(name),
            Self::Awaited => None,
        }
    }
}

/// A pod's scheduling constraints. Pods with equal requirements form an equivalence class.
#[derive(Clone, Debug, PartialEq)]
pub struct Requirements {
    /// The pod's namespace.
    pub namespace: String,
    /// The pod's labels.
    pub labels: BTreeMap<String, String>,
    /// The pod's effective resource requests.
    pub requests: Resources,
    /// The requests used for scoring, with defaults for unset CPU and memory.
    pub scored: Resources,
    /// The pod's host ports.
    pub host_ports: Vec<HostPort>,
    /// `spec.nodeSelector`.
    pub node_selector: BTreeMap<String, String>,
    /// Node affinity, pod affinity and pod anti-affinity.
    pub affinity: Affinity,
    /// `spec.tolerations`.
    pub tolerations: Vec<Toleration>,
    /// The features that the node must declare.
    pub features: Vec<&'static str>,
    /// `spec.topologySpreadConstraints`.
    pub spread: Vec<TopologySpreadConstraint>,
    /// The pod's PVCs. They are immutable and are evaluated separately for each pod.
    pub claims: Vec<Claim>,
    /// The block devices that the pod mounts without a claim. They do not affect the pod's equivalence class.
    pub(crate) disks: Disks,
    /// Kind and name of the pod's controller, if default spreading applies to that kind. Does not affect the
    /// pod's equivalence class.
    pub controller: Option<(Kind, String)>,
    /// Container and volume images. Set only for unscheduled pods. They do not affect the pod's equivalence
    /// class.
    pub images: Vec<String>,
    /// Number of containers, including init containers.
    pub containers: u32,
    /// Whether the pod is being deleted. Topology spreading ignores such pods.
    pub terminating: bool,
    /// The hash that identifies the pod's equivalence class.
    pub class: u64,
    /// A hash of the requests, host ports, node selector, node affinity, tolerations and features.
    pub local_class: u64,
}

impl Requirements {
    /// Whether the pod has pod affinity or anti-affinity.
    pub fn is_affine(&self) -> bool {
        self.affinity.pod_affinity.is_some() || self.affinity.pod_anti_affinity.is_some()
    }

    /// Returns the node name if the required affinity pins the pod to one node, as for DaemonSet pods.
    pub fn named_node(&self) -> Option<&str> {
        let affinity = self.affinity.node_affinity.as_ref()?;
        let required = affinity.required_during_scheduling_ignored_during_execution.as_ref()?;
        let [term] = required.node_selector_terms.as_slice() else { return None };
        let mut fields = term.match_fields.iter().flatten();
        let field = fields.find(|field| field.key == "metadata.name" && field.operator == "In")?;
        let [name] = field.values.as_deref()? else { return None };
        Some(name)
    }

    /// Whether a node's feasibility or score can depend on pods on other nodes.
    pub fn depends_on_other_nodes(&self) -> bool {
        !self.spread.is_empty() || !self.claims.is_empty() || self.is_affine()
    }
}

/// A pod's identity, state and scheduling constraints.
#[derive(Clone, Debug)]
pub struct Pod {
    /// `metadata.namespace`.
    pub namespace: String,
    /// `metadata.name`.
    pub name: String,
    /// `metadata.uid`.
    pub uid: String,
    /// `spec.nodeName`, or empty.
    pub node: String,
    /// `spec.priority`.
    pub priority: i32,
    /// Whether `metadata.deletionTimestamp` is set.
    pub terminating: bool,
    /// Whether `status.phase` is final.
    pub finished: bool,
    /// Whether `status.phase` is `Succeeded`.
    pub succeeded: bool,
    /// Whether the pod is terminating because the scheduler preempted it.
    pub preempted: bool,
    /// The `DisruptionTarget` condition, if it is true.
    pub(crate) disruption: Option<Box<PodCondition>>,
    /// Whether the pod may preempt lower-priority pods.
    pub may_preempt: bool,
    /// `status.startTime`.
    pub started: Option<Timestamp>,
    /// `status.nominatedNodeName`, or empty.
    pub nominated: String,
    /// Whether the pod is still blocked by `spec.schedulingGates`.
    pub gated: bool,
    /// `spec.schedulerName`, which selects the profile.
    pub scheduler: String,
    /// The pod's ResourceClaims. Not part of the equivalence class.
    #[doc(hidden)]
    pub device_claims: Vec<DeviceClaim>,
    /// The containers' extended resource requests. Only set for unscheduled pods.
    pub(crate) shares: Vec<Share>,
    /// The extended resource claim that the status names, which the node will wait for.
    pub(crate) extended_claim: Option<String>,
    /// The pod's scheduling constraints.
    #[doc(hidden)]
    pub requirements: Arc<Requirements>,
    /// `metadata.generation`.
    pub(crate) generation: Option<i64>,
    /// The QueueSort rank of a pending pod.
    pub(crate) rank: i64,
    /// The full Pod object. Only set while the pod is pending and a plugin in its profile reads objects.
    pub(crate) object: Option<Arc<KubePod>>,
}

impl Pod {
    /// Returns the full Pod object, which is available for pending pods to plugins that [read
    /// objects](crate::SchedulerPlugin::reads_objects).
    pub fn object(&self) -> Option<&KubePod> {
        self.object.as_deref()
    }

    /// Parses a pod. Returns `None` if the name or spec is missing, which never happens for pods from the
    /// API. The informer decodes only the fields listed in `projection.rs`.
    #[doc(hidden)]
    pub fn read(pod: &KubePod) -> Option<Self> {
        let meta = &pod.metadata;
        let spec = pod.spec.as_ref()?;
        let phase = pod.status.as_ref().and_then(|s| s.phase.as_deref()).unwrap_or_default();
        let namespace = meta.namespace.clone().unwrap_or_default();
        let terminating = meta.deletion_timestamp.is_some();
        let status = pod.status.as_ref();
        let mut conditions = status.iter().flat_map(|status| status.conditions.iter().flatten());
        let disruption = conditions.find(|one| one.type_ == "DisruptionTarget" && one.status == "True");
        Some(Self {
            name: meta.name.clone()?,
            uid: meta.uid.clone().unwrap_or_default(),
            node: spec.node_name.clone().unwrap_or_default(),
            priority: spec.priority.unwrap_or(0),
            terminating,
            preempted: terminating && disruption.is_some_and(|one| one.reason.as_deref() == Some(PREEMPTED)),
            disruption: disruption.cloned().map(Box::new),
            may_preempt: spec.preemption_policy.as_deref() != Some("Never"),
            started: status.and_then(|status| status.start_time.as_ref()).map(|time| time.0),
            nominated: status.and_then(|status| status.nominated_node_name.clone()).unwrap_or_default(),
            finished: matches!(phase, "Succeeded" | "Failed"),
            gated: spec.scheduling_gates.as_ref().is_some_and(|gates| !gates.is_empty()),
            succeeded: phase == "Succeeded",
            scheduler: spec
                .scheduler_name
                .as_deref()
                .filter(|name| !name.is_empty())
                .unwrap_or(profile::DEFAULT)
                .to_owned(),
            device_claims: spec
                .resource_claims
                .iter()
                .flatten()
                .filter_map(|one| device_claim(pod, one))
                .collect(),
            shares: if spec.node_name.as_deref().is_none_or(str::is_empty) {
                extended::shares(spec)
            } else {
                Vec::new()
            },
            extended_claim: extended_claim(pod).map(str::to_owned),
            requirements: Arc::new(requirements(pod, spec, &namespace)),
            generation: meta.generation,
            rank: 0,
            object: None,
            namespace,
        })
    }

    /// `namespace/name`.
    pub fn key(&self) -> String {
        format!("{}/{}", self.namespace, self.name)
    }
}

/// Returns the name of the extended resource claim in the pod's status.
pub(crate) fn extended_claim(pod: &KubePod) -> Option<&str> {
    Some(&pod.status.as_ref()?.extended_resource_claim_status.as_ref()?.resource_claim_name)
}

fn claims(pod: &KubePod, spec: &PodSpec) -> Vec<Claim> {
    let volumes = spec.volumes.iter().flatten();
    let claim = |volume: &Volume| {
        Some(Claim { name: volumes::claim_of(pod, volume)?, is_ephemeral: volume.ephemeral.is_some() })
    };
    volumes.filter_map(claim).collect()
}

/// Resolves a pod's resource claim reference. Returns `None` if the pod status shows that no claim is needed
/// for this template.
fn device_claim(pod: &KubePod, wanted: &PodResourceClaim) -> Option<DeviceClaim> {
    if let Some(name) = &wanted.resource_claim_name {
        return Some(DeviceClaim::Named(name.clone()));
    }
    let mut statuses = pod.status.iter().flat_map(|status| status.resource_claim_statuses.iter().flatten());
    match statuses.find(|status| status.name == wanted.name) {
        Some(status) => status.resource_claim_name.clone().map(DeviceClaim::Generated),
        None => Some(DeviceClaim::Awaited),
    }
}

fn requirements(pod: &KubePod, spec: &PodSpec, namespace: &str) -> Requirements {
    let controller = pod
        .metadata
        .owner_references
        .iter()
        .flatten()
        .find(|owner| owner.controller == Some(true))
        .and_then(|owner| Some((Kind::of_controller(owner)?, owner.name.clone())));
    let containers = spec.containers.len() + spec.init_containers.as_ref().map_or(0, Vec::len);
    let has_node = spec.node_name.as_ref().is_some_and(|name| !name.is_empty());
    let mut requirements = Requirements {
        namespace: namespace.to_owned(),
        labels: pod.metadata.labels.clone().unwrap_or_default(),
        requests: Resources::of_pod(pod),
        scored: Resources::for_scoring(pod),
        host_ports: host_ports(spec),
        node_selector: spec.node_selector.clone().unwrap_or_default(),
        affinity: spec.affinity.clone().unwrap_or_default(),
        tolerations: spec.tolerations.clone().unwrap_or_default(),
        features: node_declared_features::needed_by(spec),
        spread: spec.topology_spread_constraints.clone().unwrap_or_default(),
        claims: claims(pod, spec),
        disks: Disks::of(spec),
        controller,
        images: if has_node { Vec::new() } else { images(spec) },
        containers: u32::try_from(containers).unwrap_or(u32::MAX),
        terminating: pod.metadata.deletion_timestamp.is_some(),
        class: 0,
        local_class: 0,
    };
    if has_node && requirements.named_node().is_some() {
        // Once the pod is bound, its node affinity is irrelevant. Keeping it would put each DaemonSet pod in
        // its own equivalence class.
        requirements.affinity.node_affinity = None;
    }
    requirements.local_class = local_class(&requirements);
    requirements.class = class(&requirements);
    requirements
}

/// Returns the pod's image names, adding `:latest` to untagged ones as nodes do.
fn images(spec: &PodSpec) -> Vec<String> {
    let containers = spec.containers.iter().chain(spec.init_containers.iter().flatten());
    let volumes =
        spec.volumes.iter().flatten().filter_map(|volume| volume.image.as_ref()?.reference.as_ref());
    let with_tag = |name: &String| {
        if name.rfind(':') > name.rfind('/') { name.clone() } else { format!("{name}:latest") }
    };
    containers.filter_map(|container| container.image.as_ref()).chain(volumes).map(with_tag).collect()
}

fn host_ports(spec: &PodSpec) -> Vec<HostPort> {
    let init =
        spec.init_containers.iter().flatten().filter(|c| c.restart_policy.as_deref() == Some("Always"));
    let mut ports: Vec<HostPort> = spec
        .containers
        .iter()
        .chain(init)
        .flat_map(|container| container.ports.iter().flatten())
        .filter_map(|port| {
            Some(HostPort {
                ip: port.host_ip.clone().unwrap_or_default(),
                protocol: port.protocol.clone().unwrap_or_else(|| "TCP".to_owned()),
                port: port.host_port.filter(|port| *port != 0)?,
            })
        })
        .collect();
    ports.sort();
    ports
}

/// Hashes every field that the built-in [local plugins](crate::framework::Local) read. API structs lack
/// `Hash`, so their `Debug` output is hashed instead.
fn local_class(requirements: &Requirements) -> u64 {
    let mut hasher = DefaultHasher::new();
    requirements.requests.hash(&mut hasher);
    requirements.scored.hash(&mut hasher);
    requirements.host_ports.hash(&mut hasher);
    requirements.node_selector.hash(&mut hasher);
    requirements.features.hash(&mut hasher);
    requirements.affinity.node_affinity.as_ref().map(|affinity| format!("{affinity:?}")).hash(&mut hasher);
    for Toleration { effect, key, operator, toleration_seconds, value } in &requirements.tolerations {
        (effect, key, operator, toleration_seconds, value).hash(&mut hasher);
    }
    hasher.finish()
}

/// Computes the equivalence class hash.
fn class(requirements: &Requirements) -> u64 {
    let mut hasher = DefaultHasher::new();
    requirements.local_class.hash(&mut hasher);
    requirements.namespace.hash(&mut hasher);
    requirements.terminating.hash(&mut hasher);
    requirements.labels.hash(&mut hasher);
    if requirements.is_affine() || !requirements.spread.is_empty() {
        let Affinity { pod_affinity, pod_anti_affinity, .. } = &requirements.affinity;
        format!("{pod_affinity:?}{pod_anti_affinity:?}{:?}", requirements.spread).hash(&mut hasher);
    }
    hasher.finish()
}
