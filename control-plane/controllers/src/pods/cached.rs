//! A pod as the controllers keep it: the fields that one of them reads, under the names that the API has.
//!
//! A whole pod of k8s-openapi takes some 12 KB, because each container and each volume has room for all that it could be. Who needs
//! another field adds it here.

use k8s_openapi::{
    Metadata, Resource,
    api::core::v1::{
        self, ContainerPort, ContainerState, EphemeralVolumeSource, NodeAffinity,
        PersistentVolumeClaimVolumeSource, PodCondition, PodIP, PodResourceClaim, PodResourceClaimStatus,
        ResourceRequirements, Toleration,
    },
    apimachinery::pkg::{
        api::resource::Quantity,
        apis::meta::v1::{ObjectMeta, Time},
    },
};
use serde::{Deserialize, Serialize, Serializer, ser::Error as _};

/// A pod that exists. It can be read, patched and deleted; a new one is a [`v1::Pod`].
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub(crate) struct Pod {
    pub(crate) metadata: ObjectMeta,
    pub(crate) spec: Option<PodSpec>,
    pub(crate) status: Option<PodStatus>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct PodSpec {
    pub(crate) node_name: Option<String>,
    pub(crate) hostname: Option<String>,
    pub(crate) subdomain: Option<String>,
    pub(crate) affinity: Option<Affinity>,
    pub(crate) tolerations: Option<Vec<Toleration>>,
    pub(crate) containers: Vec<Container>,
    pub(crate) init_containers: Option<Vec<Container>>,
    pub(crate) resources: Option<Requests>,
    pub(crate) resource_claims: Option<Vec<PodResourceClaim>>,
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

/// The `requests` of `resources`. They are a list, since the smallest tree has room for eleven entries.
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
    /// Whole, because they are written back.
    pub(crate) conditions: Option<Vec<PodCondition>>,
    #[serde(rename = "podIP")]
    pub(crate) pod_ip: Option<String>,
    #[serde(rename = "podIPs")]
    pub(crate) pod_ips: Option<Vec<PodIP>>,
    pub(crate) container_statuses: Option<Vec<ContainerStatus>>,
    pub(crate) init_container_statuses: Option<Vec<ContainerStatus>>,
    pub(crate) resource_claim_statuses: Option<Vec<PodResourceClaimStatus>>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct ContainerStatus {
    pub(crate) name: String,
    pub(crate) restart_count: i32,
    pub(crate) state: Option<ContainerState>,
}

impl Requests {
    /// How much of a resource is asked for.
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

/// Always fails: an update with this would erase all fields that are not kept.
impl Serialize for Pod {
    fn serialize<S: Serializer>(&self, _: S) -> Result<S::Ok, S::Error> {
        Err(S::Error::custom("only a part of the pod is known, so it must be patched"))
    }
}
