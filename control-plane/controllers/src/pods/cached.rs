//! The compact pod type in the controllers' cache. It has only the fields that some controller reads, under
//! their API names.
//!
//! A full k8s-openapi pod takes about 12 KB, because each container and volume reserves space for all
//! optional fields. Add fields here as controllers need them. Pods of the same workload share identical data.

use std::{
    collections::BTreeMap,
    hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher, RandomState},
    ops::Deref,
    sync::Arc,
};

use api::scan::Selection;
use client::{informer::Interner, labels::Labels, refs};
use k8s_openapi::{
    Metadata, Resource,
    api::core::v1::{
        self, ContainerPort, EphemeralVolumeSource, NodeAffinity, PersistentVolumeClaimVolumeSource,
        PodCondition, PodExtendedResourceClaimStatus, PodIP, PodResourceClaim, PodResourceClaimStatus,
        ResourceRequirements, Toleration,
    },
    apimachinery::pkg::{
        api::resource::Quantity,
        apis::meta::v1::{ObjectMeta, Time},
    },
};
use serde::{Deserialize, Serialize, Serializer, ser::Error as _};

/// Conditions that every pod has, and that only a Job's pod failure policy reads.
const ROUTINE_CONDITIONS: [&str; 4] =
    ["PodScheduled", "PodReadyToStartContainers", "Initialized", "ContainersReady"];

/// An existing pod, which can be read, patched and deleted. Use [`v1::Pod`] to create one.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(from = "Written")]
pub(crate) struct Pod {
    /// Metadata without labels and annotations. Use [`Pod::labels`] and [`Pod::annotation`] for those.
    pub(crate) metadata: ObjectMeta,
    labels: Option<Arc<Labels>>,
    annotations: Option<List<(String, String)>>,
    pub(crate) spec: Option<PodSpec>,
    /// A hash of the JSON text from which [`decoder`] parsed `spec`.
    spec_digest: Option<u64>,
    pub(crate) status: Option<PodStatus>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Written {
    metadata: ObjectMeta,
    spec: Option<PodSpec>,
    status: Option<PodStatus>,
}

/// A list that cached pods with identical values can share, to save memory.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(transparent)]
pub(crate) struct List<T>(Arc<[T]>);

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct PodSpec {
    pub(crate) node_name: Option<String>,
    pub(crate) hostname: Option<String>,
    pub(crate) subdomain: Option<String>,
    /// The pod's affinity. It is cached only while the pod is unscheduled.
    pub(crate) affinity: Option<Affinity>,
    pub(crate) tolerations: Option<List<Toleration>>,
    pub(crate) containers: List<Container>,
    pub(crate) init_containers: Option<List<Container>>,
    pub(crate) resources: Option<Requests>,
    pub(crate) overhead: Option<Arc<BTreeMap<String, Quantity>>>,
    pub(crate) resource_claims: Option<Vec<PodResourceClaim>>,
    /// Only the volumes backed by a claim.
    pub(crate) volumes: Option<Vec<Volume>>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Affinity {
    pub(crate) node_affinity: Option<NodeAffinity>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Container {
    pub(crate) name: String,
    pub(crate) restart_policy: Option<String>,
    pub(crate) ports: Option<Vec<ContainerPort>>,
    pub(crate) resources: Option<Requests>,
}

/// `resources.requests`, stored as a list because the smallest `BTreeMap` allocates eleven entries.
#[derive(Clone, Debug, PartialEq, Deserialize)]
#[serde(from = "ResourceRequirements")]
pub(crate) struct Requests(Box<[(String, Quantity)]>);

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Volume {
    pub(crate) name: String,
    pub(crate) persistent_volume_claim: Option<PersistentVolumeClaimVolumeSource>,
    pub(crate) ephemeral: Option<Box<EphemeralVolumeSource>>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct PodStatus {
    pub(crate) phase: Option<String>,
    pub(crate) reason: Option<String>,
    pub(crate) start_time: Option<Time>,
    /// Conditions keep all their fields, because controllers write them back to the API. Only Job pods retain
    /// [`ROUTINE_CONDITIONS`].
    pub(crate) conditions: Option<Vec<PodCondition>>,
    #[serde(rename = "podIP")]
    pub(crate) pod_ip: Option<String>,
    #[serde(rename = "podIPs")]
    pub(crate) pod_ips: Option<Vec<PodIP>>,
    pub(crate) container_statuses: Option<List<ContainerStatus>>,
    pub(crate) init_container_statuses: Option<List<ContainerStatus>>,
    pub(crate) ephemeral_container_statuses: Option<List<ContainerStatus>>,
    pub(crate) resource_claim_statuses: Option<Vec<PodResourceClaimStatus>>,
    pub(crate) extended_resource_claim_status: Option<Box<PodExtendedResourceClaimStatus>>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ContainerStatus {
    pub(crate) name: String,
    pub(crate) restart_count: i32,
    pub(crate) state: Option<ContainerState>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct ContainerState {
    pub(crate) waiting: Option<Waiting>,
    pub(crate) terminated: Option<Terminated>,
}

#[derive(Clone, Debug, PartialEq, Deserialize)]
pub(crate) struct Waiting {}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Terminated {
    pub(crate) exit_code: i32,
    pub(crate) finished_at: Option<Time>,
}

impl Pod {
    /// `metadata.labels`.
    pub(crate) fn labels(&self) -> Option<&Labels> {
        self.labels.as_deref()
    }

    /// Returns the value of an annotation.
    pub(crate) fn annotation(&self, key: &str) -> Option<&String> {
        self.annotations.iter().flatten().find(|(name, _)| name == key).map(|(_, value)| value)
    }

    /// Saves memory by sharing identical fields with `other`, and identical labels with recently seen pods.
    pub(super) fn share(&mut self, other: &Self, recent: &Interner<Labels>) {
        share(&mut self.labels, &other.labels);
        if let Some(labels) = &mut self.labels {
            let hash = BuildHasherDefault::<DefaultHasher>::default().hash_one(&**labels);
            recent.intern(hash, labels);
        }
        share(&mut self.annotations, &other.annotations);
        if let (Some(own), Some(other)) = (&mut self.spec, &other.spec) {
            share(&mut own.tolerations, &other.tolerations);
            share(&mut own.containers, &other.containers);
            share(&mut own.init_containers, &other.init_containers);
        }
        if let (Some(own), Some(other)) = (&mut self.status, &other.status) {
            share(&mut own.container_statuses, &other.container_statuses);
        }
    }
}

/// Returns a decoder that skips large fields that [`Pod`] lacks, and reuses the previous spec if its text is
/// unchanged.
pub(super) fn decoder() -> impl Fn(&str, Option<&Pod>) -> Option<Pod> + Send + Sync + 'static {
    let used = Selection::without(&[
        (&["spec.containers", "spec.initContainers"], &["args", "command", "env", "envFrom", "volumeMounts"]),
        (&["spec.volumes"], &["configMap", "downwardAPI", "projected", "secret"]),
    ]);
    let (spec, rest, key) = (Selection::only([["spec"]]), Selection::except(&["spec"]), RandomState::new());
    move |json: &str, previous: Option<&Pod>| {
        let json = used.filter(json)?;
        let spec_digest = Some(spec.digest(&json, &key)?);
        let Some(previous) = previous.filter(|previous| previous.spec_digest == spec_digest) else {
            return Some(Pod { spec_digest, ..api::json::trusted::from_str::<Pod>(&json).ok()? });
        };
        let pod: Pod = api::json::trusted::from_str(&rest.filter(&json)?).ok()?;
        Some(Pod { spec: previous.spec.clone(), spec_digest, ..pod })
    }
}

fn share<T: Clone + PartialEq>(own: &mut T, other: &T) {
    if own == other {
        own.clone_from(other);
    }
}

impl From<Written> for Pod {
    fn from(Written { mut metadata, mut spec, mut status }: Written) -> Self {
        let labels = metadata.labels.take().map(Arc::new);
        let annotations = metadata.annotations.take().map(|all| List(all.into_iter().collect()));
        metadata.generate_name = None;
        if let Some(spec) = &mut spec {
            if spec.node_name.as_ref().is_some_and(|name| !name.is_empty()) {
                spec.affinity = None;
            }
            if let Some(volumes) = &mut spec.volumes {
                volumes.retain(|one| one.persistent_volume_claim.is_some() || one.ephemeral.is_some());
            }
        }
        let is_of_job = refs::controller_of(&metadata).is_some_and(|owner| owner.kind == "Job");
        if let Some(conditions) = status.as_mut().and_then(|status| status.conditions.as_mut()) {
            conditions.retain(|one| is_of_job || !ROUTINE_CONDITIONS.contains(&one.type_.as_str()));
        }
        Self { metadata, labels, annotations, spec, spec_digest: None, status }
    }
}

impl<T> Deref for List<T> {
    type Target = [T];

    fn deref(&self) -> &[T] {
        &self.0
    }
}

impl<T> From<Vec<T>> for List<T> {
    fn from(items: Vec<T>) -> Self {
        Self(items.into())
    }
}

impl<'a, T> IntoIterator for &'a List<T> {
    type Item = &'a T;
    type IntoIter = std::slice::Iter<'a, T>;

    fn into_iter(self) -> Self::IntoIter {
        self.0.iter()
    }
}

impl Requests {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns the requested quantity of a resource.
    pub(crate) fn get(&self, resource: &str) -> Option<&Quantity> {
        self.0.iter().find(|(name, _)| name == resource).map(|(_, quantity)| quantity)
    }
}

impl From<ResourceRequirements> for Requests {
    fn from(resources: ResourceRequirements) -> Self {
        Self(resources.requests.unwrap_or_default().into_iter().collect())
    }
}

impl Resource for Pod {
    const API_VERSION: &'static str = v1::Pod::API_VERSION;
    const GROUP: &'static str = v1::Pod::GROUP;
    const KIND: &'static str = v1::Pod::KIND;
    const VERSION: &'static str = v1::Pod::VERSION;
    const URL_PATH_SEGMENT: &'static str = v1::Pod::URL_PATH_SEGMENT;
    type Scope = <v1::Pod as Resource>::Scope;
}

impl Metadata for Pod {
    type Ty = ObjectMeta;

    fn metadata(&self) -> &ObjectMeta {
        &self.metadata
    }

    fn metadata_mut(&mut self) -> &mut ObjectMeta {
        &mut self.metadata
    }
}

/// Always fails, because updating a pod from this type would erase the uncached fields.
impl Serialize for Pod {
    fn serialize<S: Serializer>(&self, _: S) -> Result<S::Ok, S::Error> {
        Err(S::Error::custom("a partially cached pod cannot be serialized; use a patch"))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn the_spec_is_decoded_again_only_if_it_changed() {
        let decode = decoder();
        let read = |node: &str, phase: &str, previous: Option<&Pod>| {
            let spec = json!({"nodeName": node, "containers": [{"name": "c", "env": [{"name": "A"}]}]});
            let json =
                json!({"metadata": {"name": "p"}, "spec": spec, "status": {"phase": phase}}).to_string();
            let pod = decode(&json, previous).unwrap();
            assert_eq!(Pod { spec_digest: None, ..pod.clone() }, serde_json::from_str::<Pod>(&json).unwrap());
            pod
        };
        let containers = |pod: &Pod| pod.spec.as_ref().unwrap().containers.as_ptr();
        let pending = read("", "Pending", None);
        let bound = read("n", "Pending", Some(&pending));
        let running = read("n", "Running", Some(&bound));
        assert_ne!(containers(&pending), containers(&bound));
        assert_eq!(containers(&bound), containers(&running));
    }
}
