//! A pod as the scheduler sees it: what constrains its placement, parsed once.

use std::{
    collections::BTreeMap,
    hash::{DefaultHasher, Hash, Hasher},
    sync::Arc,
};

use client::volumes;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{
    Affinity, Pod as KubePod, PodResourceClaim, PodSpec, Toleration, TopologySpreadConstraint, Volume,
};

use crate::{
    devices::extended::{self, Share},
    plugins::node_declared_features,
    profile,
    resources::Resources,
    workloads::Kind,
};

/// Reason of the condition of pods that had to make room.
pub const PREEMPTED: &str = "PreemptionByScheduler";

/// A port claimed on the node itself.
#[derive(Clone, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct HostPort {
    /// Address it is bound to; `0.0.0.0` conflicts with all.
    pub ip: String,
    /// `TCP`, `UDP` or `SCTP`.
    pub protocol: String,
    /// The port.
    pub port: i32,
}

impl HostPort {
    /// Whether both cannot be bound at once.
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
    /// Its name, in the pod's namespace.
    pub name: String,
    /// It is made for the pod alone.
    pub is_ephemeral: bool,
}

/// A ResourceClaim that a pod needs, in its namespace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DeviceClaim {
    /// The pod's spec names it.
    Named(String),
    /// It was made from a template, for this pod alone.
    Generated(String),
    /// It has yet to be made from a template.
    Awaited,
}

impl DeviceClaim {
    /// Its name, once it has one.
    pub fn name(&self) -> Option<&str> {
        match self {
            Self::Named(name) | Self::Generated(name) => Some(name),
            Self::Awaited => None,
        }
    }
}

/// What decides where a pod may go. Pods with equal requirements form a class.
#[derive(Clone, Debug, PartialEq)]
pub struct Requirements {
    /// The pod's namespace.
    pub namespace: String,
    /// Its labels.
    pub labels: BTreeMap<String, String>,
    /// What it asks for.
    pub requests: Resources,
    /// What it is taken to use when nodes are compared.
    pub scored: Resources,
    /// Ports it claims on the node.
    pub host_ports: Vec<HostPort>,
    /// `spec.nodeName` wanted by the user, for pods that name a node but are not bound by us.
    pub node_selector: BTreeMap<String, String>,
    /// Node, pod and anti-affinity.
    pub affinity: Affinity,
    /// What it tolerates.
    pub tolerations: Vec<Toleration>,
    /// What its node must have declared.
    pub features: Vec<&'static str>,
    /// How it must spread.
    pub spread: Vec<TopologySpreadConstraint>,
    /// Claims that it mounts. They do not change, and are judged for each pod anew.
    pub claims: Vec<Claim>,
    /// Kind and name of its controller, if the pods of such are spread by default. It is no part of the class.
    pub controller: Option<(Kind, String)>,
    /// The images of its containers and volumes, while it has no node. They are no part of the class.
    pub images: Vec<String>,
    /// How many containers and init containers it has.
    pub containers: u32,
    /// It is being deleted: others need not keep away from where it was.
    pub terminating: bool,
    /// Equal for pods that are judged alike.
    pub class: u64,
    /// Equal for pods with equal requests, host ports, node selector, node affinity, tolerations and features.
    pub local_class: u64,
}

impl Requirements {
    /// Whether it has pod affinity or anti-affinity.
    pub fn is_affine(&self) -> bool {
        self.affinity.pod_affinity.is_some() || self.affinity.pod_anti_affinity.is_some()
    }

    /// The only node that its affinity allows, as for the pods of DaemonSets.
    pub fn named_node(&self) -> Option<&str> {
        let affinity = self.affinity.node_affinity.as_ref()?;
        let required = affinity.required_during_scheduling_ignored_during_execution.as_ref()?;
        let [term] = required.node_selector_terms.as_slice() else { return None };
        let mut fields = term.match_fields.iter().flatten();
        let field = fields.find(|field| field.key == "metadata.name" && field.operator == "In")?;
        let [name] = field.values.as_deref()? else { return None };
        Some(name)
    }

    /// Whether the judgement of a node depends on pods of other nodes.
    pub fn looks_at_other_nodes(&self) -> bool {
        !self.spread.is_empty() || !self.claims.is_empty() || self.is_affine()
    }
}

/// Identity of a pod and what constrains it.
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
    /// Whether deletion has begun.
    pub terminating: bool,
    /// Whether `status.phase` is final.
    pub finished: bool,
    /// Whether that phase is `Succeeded`.
    pub succeeded: bool,
    /// Whether it ends because the scheduler gave its place to another.
    pub preempted: bool,
    /// Whether it may take the place of pods with less priority.
    pub may_preempt: bool,
    /// When its node took it; `None` before.
    pub started: Option<Timestamp>,
    /// `status.nominatedNodeName`: where it waits for others to go. Or empty.
    pub nominated: String,
    /// Whether `spec.schedulingGates` still hold it back.
    pub gated: bool,
    /// `spec.schedulerName`: its profile, if it is ours.
    pub scheduler: String,
    /// Its ResourceClaims. They differ between pods of one class.
    pub device_claims: Vec<DeviceClaim>,
    /// What its containers ask for of extended resources, while it has no node.
    pub(crate) shares: Vec<Share>,
    /// Whether its status names a claim for them. Its node will wait for that claim.
    pub(crate) has_extended_claim: bool,
    /// What decides where it may go.
    pub requirements: Arc<Requirements>,
    /// What QueueSort said, while it waits for a node.
    pub(crate) rank: i64,
    /// The whole Pod, while it waits for a node and a plugin of its profile reads objects.
    pub(crate) object: Option<Arc<KubePod>>,
}

impl Pod {
    /// The whole Pod. It is there while the pod waits for a node, for plugins that
    /// [read objects](crate::SchedulerPlugin::reads_objects).
    pub fn object(&self) -> Option<&KubePod> {
        self.object.as_deref()
    }

    /// Reads a pod; `None` when it has no name or spec, which the API never delivers. The informer decodes only the fields that
    /// `projection.rs` names.
    pub fn read(pod: &KubePod) -> Option<Self> {
        let meta = &pod.metadata;
        let spec = pod.spec.as_ref()?;
        let phase = pod.status.as_ref().and_then(|s| s.phase.as_deref()).unwrap_or_default();
        let namespace = meta.namespace.clone().unwrap_or_default();
        let terminating = meta.deletion_timestamp.is_some();
        let status = pod.status.as_ref();
        Some(Self {
            name: meta.name.clone()?,
            uid: meta.uid.clone().unwrap_or_default(),
            node: spec.node_name.clone().unwrap_or_default(),
            priority: spec.priority.unwrap_or(0),
            terminating,
            preempted: terminating && is_preempted(pod),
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
            has_extended_claim: status.is_some_and(|status| status.extended_resource_claim_status.is_some()),
            requirements: Arc::new(requirements(pod, spec, &namespace)),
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

/// Whether the scheduler wrote so on the pod before it deleted it.
fn is_preempted(pod: &KubePod) -> bool {
    let conditions = pod.status.iter().flat_map(|status| status.conditions.iter().flatten());
    conditions.into_iter().any(|condition| {
        condition.type_ == "DisruptionTarget"
            && condition.status == "True"
            && condition.reason.as_deref() == Some(PREEMPTED)
    })
}

fn claims(pod: &KubePod, spec: &PodSpec) -> Vec<Claim> {
    let volumes = spec.volumes.iter().flatten();
    let claim = |volume: &Volume| {
        Some(Claim { name: volumes::claim_of(pod, volume)?, is_ephemeral: volume.ephemeral.is_some() })
    };
    volumes.filter_map(claim).collect()
}

/// `None` if the status says that the pod needs no claim from this template.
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
        scored: Resources::scored(pod),
        host_ports: host_ports(spec),
        node_selector: spec.node_selector.clone().unwrap_or_default(),
        affinity: spec.affinity.clone().unwrap_or_default(),
        tolerations: spec.tolerations.clone().unwrap_or_default(),
        features: node_declared_features::needed_by(spec),
        spread: spec.topology_spread_constraints.clone().unwrap_or_default(),
        claims: claims(pod, spec),
        controller,
        images: if has_node { Vec::new() } else { images(spec) },
        containers: u32::try_from(containers).unwrap_or(u32::MAX),
        terminating: pod.metadata.deletion_timestamp.is_some(),
        class: 0,
        local_class: 0,
    };
    if has_node && requirements.named_node().is_some() {
        // It has done its work, and would make each pod of a DaemonSet a class of its own.
        requirements.affinity.node_affinity = None;
    }
    requirements.local_class = local_class(&requirements);
    requirements.class = class(&requirements);
    requirements
}

/// With the tag that a node adds to a name without one.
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

/// Covers all that the built-in [local plugins](crate::framework::Local) read. Typed API structs have no `Hash`; their debug form is complete.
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

/// Equal requirements give equal classes.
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
