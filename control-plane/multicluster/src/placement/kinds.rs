//! Placement and Work as Rust types. Their schemas are in `placements.yaml` and `works.yaml`.

use std::collections::BTreeMap;

use api::GroupVersionResource;
use client::typed::resource_of;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, LabelSelector, ObjectMeta, Time};
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// The finalizer of a deletion with `--cascade=orphan`.
pub(super) const ORPHAN: &str = "orphan";
/// The finalizer of a deletion with `--cascade=foreground`.
pub(super) const FOREGROUND: &str = "foregroundDeletion";

/// Replica counts by cluster name.
pub(super) type Shares = BTreeMap<String, i32>;

/// Selects objects in a namespace and the clusters to copy them to.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Placement {
    pub(super) metadata: ObjectMeta,
    pub(super) author: Option<Author>,
    /// The garbage collector's finalizer that the Placement was deleted with. Admission records it, because
    /// the collector may remove it before the hub's controller has seen it.
    #[serde(default, rename = "deletionFinalizer")]
    pub(super) deletion_finalizer: String,
    pub(super) spec: Spec,
    #[serde(default)]
    pub(super) status: Status,
}

client::kind!(Placement, "multicluster.kontiki.io", "v1alpha1", "placements", NamespaceResourceScope);

/// The user whose permissions a Placement uses. Only admission sets it.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Author {
    pub(super) username: String,
    pub(super) groups: Vec<String>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Spec {
    pub(super) objects: Vec<ObjectSelector>,
    pub(super) include_dependencies: bool,
    pub(super) clusters: ClusterSelector,
    pub(super) strategy: Strategy,
    pub(super) weights: BTreeMap<String, u16>,
    pub(super) overrides: Vec<Override>,
    pub(super) failover: Option<Failover>,
}

/// An API group and resource name, as in an RBAC rule.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Resource {
    #[serde(default)]
    pub(super) group: String,
    pub(super) resource: String,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct ObjectSelector {
    #[serde(flatten)]
    pub(super) of: Resource,
    pub(super) name: Option<String>,
    pub(super) selector: Option<LabelSelector>,
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub(super) struct ClusterSelector {
    pub(super) names: Option<Vec<String>>,
    pub(super) selector: Option<LabelSelector>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Strategy {
    #[default]
    Copy,
    Divide,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Override {
    pub(super) cluster: String,
    pub(super) resource: String,
    pub(super) name: Option<String>,
    pub(super) patch: Value,
}

/// Failover timers. The CRD schema supplies the defaults.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Failover {
    pub(super) after_seconds: i64,
    pub(super) return_after_seconds: i64,
}

/// A Placement's status: the totals shown to users, and the state that the hub's controller needs in its next
/// reconcile.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Status {
    pub(super) replicas: i64,
    pub(super) ready_replicas: i64,
    pub(super) clusters: Vec<ClusterStatus>,
    pub(super) workloads: Vec<WorkloadStatus>,
    pub(super) health: Vec<WorkloadHealth>,
    pub(super) conditions: Vec<Condition>,
}

/// The health of one workload in one cluster.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct WorkloadHealth {
    /// The [ID](Manifest::id) of the workload.
    pub(super) workload: String,
    pub(super) cluster: String,
    pub(super) state: HealthState,
    pub(super) message: String,
}

/// The states of a workload, from worst to best.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) enum HealthState {
    Failing,
    /// The cluster is unreachable.
    Unknown,
    #[default]
    Progressing,
    /// Other clusters run the replicas that do not fit in this one.
    NoCapacity,
    Healthy,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct ClusterStatus {
    pub(super) name: String,
    pub(super) state: State,
    /// When this state's timer started, if one is running.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) since: Option<Time>,
    /// The weight in force. It differs from the spec while the spec names an unknown cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) weight: Option<u16>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum State {
    #[default]
    Healthy,
    /// The cluster is unreachable, but its replicas have not failed over.
    Unreachable,
    /// The cluster is unreachable, and other clusters run its replicas.
    FailedOver,
    /// The cluster is reachable again, but other clusters still run its replicas.
    Returning,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct WorkloadStatus {
    pub(super) name: String,
    pub(super) shares: Shares,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) capacity: Vec<Capacity>,
}

/// The number of a Deployment's replicas that fit in a cluster, if that is less than its share.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(super) struct Capacity {
    pub(super) cluster: String,
    pub(super) replicas: i32,
    /// Why more replicas do not fit.
    pub(super) message: String,
    /// When the shortage was last confirmed.
    pub(super) since: Time,
}

/// The desired state of one Placement in one member.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Work {
    pub(super) metadata: ObjectMeta,
    pub(super) spec: WorkSpec,
    /// The status that the member reports. It is untyped so that a member cannot make the Work undecodable by
    /// writing an invalid status. See the `report` module.
    #[serde(default)]
    pub(super) status: Value,
}

client::kind!(Work, "multicluster.kontiki.io", "v1alpha1", "works", NamespaceResourceScope);

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct WorkSpec {
    /// The Pod Security level that the namespace enforces at the hub, or empty.
    pub(super) pod_security: String,
    /// Whether this member's replicas have failed over to other clusters. Clearing the flag increments the
    /// Work's generation, so a status for the new generation proves that the member has recovered.
    pub(super) failed_over: bool,
    pub(super) manifests: Vec<Manifest>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(super) struct Manifest {
    #[serde(flatten)]
    pub(super) of: Resource,
    pub(super) object: Value,
    /// A hash of the pod template. The member reports it once it has applied the manifest.
    #[serde(default)]
    pub(super) revision: String,
    /// Whether the copy is withdrawn but has claims. The member keeps it, but does not create it again.
    #[serde(default)]
    pub(super) retired: bool,
}

pub(super) fn placements() -> GroupVersionResource {
    resource_of::<Placement>()
}

pub(super) fn works() -> GroupVersionResource {
    resource_of::<Work>()
}

pub(super) fn deployments() -> GroupVersionResource {
    GroupVersionResource::new("apps", "v1", "deployments")
}

pub(super) fn namespaces() -> GroupVersionResource {
    GroupVersionResource::new("", "v1", "namespaces")
}

/// Returns the name of a Placement's Works. It is unambiguous, because namespace names contain no dots.
pub(super) fn work_name(namespace: &str, placement: &str) -> String {
    format!("{namespace}.{placement}")
}

impl Placement {
    pub(super) fn is_deleted_with(&self, finalizer: &str) -> bool {
        let mut present = self.metadata.finalizers.iter().flatten();
        self.metadata.deletion_timestamp.is_some()
            && (self.deletion_finalizer == finalizer || present.any(|one| one == finalizer))
    }
}

impl Override {
    /// Returns whether the override is for this object, in any cluster.
    pub(super) fn matches(&self, source: &Manifest) -> bool {
        self.resource == source.of.resource && self.name.as_ref().is_none_or(|name| name == source.name())
    }
}

impl Work {
    /// Returns the namespace and name of this Work's Placement.
    pub(super) fn placement(&self) -> (&str, &str) {
        self.metadata.name.as_deref().and_then(|name| name.split_once('.')).unwrap_or_default()
    }
}

impl Resource {
    /// Parses text such as `deployments.apps` or `services`.
    pub(super) fn parse(text: &str) -> Self {
        let (resource, group) = text.split_once('.').unwrap_or((text, ""));
        Self { group: group.to_owned(), resource: resource.to_owned() }
    }

    pub(super) fn is_deployments(&self) -> bool {
        self.group == "apps" && self.resource == "deployments"
    }
}

impl std::fmt::Display for Resource {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let dot = if self.group.is_empty() { "" } else { "." };
        write!(f, "{}{dot}{}", self.resource, self.group)
    }
}

impl Manifest {
    pub(super) fn new(of: Resource, object: Value) -> Self {
        Self { of, object, ..Self::default() }
    }

    pub(super) fn name(&self) -> &str {
        api::meta::name(&self.object)
    }

    pub(super) fn replicas(&self) -> i32 {
        self.object["spec"]["replicas"].as_i64().and_then(|count| count.try_into().ok()).unwrap_or(1)
    }

    /// Returns an ID that is unique within the namespace, such as `services/web`.
    pub(super) fn id(&self) -> String {
        format!("{}/{}", self.of, self.name())
    }
}

impl ObjectSelector {
    pub(super) fn matches(&self, meta: &ObjectMeta) -> bool {
        self.name.as_ref().is_none_or(|name| meta.name.as_ref() == Some(name))
            && self
                .selector
                .as_ref()
                .is_none_or(|labels| client::labels::matches(labels, meta.labels.as_ref()))
    }
}
