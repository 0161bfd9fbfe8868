//! The kinds that describe a cluster: ClusterProfile (KEP-4322) and ClusterProperty (KEP-2149).

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, ObjectMeta};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::kind::kind;

/// The condition that says whether a member renews its Lease at the hub.
pub(crate) const HEALTHY: &str = "ControlPlaneHealthy";

/// The property with a member's pod CIDRs, separated by commas.
pub(crate) const POD_CIDRS: &str = "pod-cidrs.multicluster.kontiki.io";

/// The property with a member's service CIDRs, separated by commas.
pub(crate) const SERVICE_CIDRS: &str = "service-cidrs.multicluster.kontiki.io";

/// A member of the set. The hub writes it, and every other member keeps a copy.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub struct ClusterProfile {
    /// Its name is the member's. Its labels are the administrator's, for placements to select by.
    pub metadata: ObjectMeta,
    /// The display name and the cluster manager.
    pub spec: Value,
    /// Health and properties.
    pub status: ProfileStatus,
}

kind!(ClusterProfile, "multicluster.x-k8s.io", "v1alpha1", "clusterprofiles", NamespaceResourceScope);

/// What the hub knows of a member.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub struct ProfileStatus {
    /// `Joined` and `ControlPlaneHealthy`.
    pub conditions: Vec<Condition>,
    /// Facts by name, such as the pod CIDRs.
    pub properties: Vec<Property>,
    /// `kubernetes` is the version of its API.
    #[serde(skip_serializing_if = "Value::is_null")]
    pub version: Value,
}

/// One fact about a cluster.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub struct Property {
    /// A name in the form of a ClusterProperty's.
    pub name: String,
    /// The fact.
    pub value: String,
}

impl ClusterProfile {
    /// The value of a property.
    pub fn property(&self, name: &str) -> Option<&str> {
        self.status.properties.iter().find(|one| one.name == name).map(|one| one.value.as_str())
    }

    /// The condition of a type.
    pub fn condition(&self, kind: &str) -> Option<&Condition> {
        self.status.conditions.iter().find(|one| one.type_ == kind)
    }
}

/// A fact that a cluster knows about itself, such as its name in the set.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub struct ClusterProperty {
    /// Its name says which fact it is.
    pub metadata: ObjectMeta,
    /// `value` is the fact.
    pub spec: Value,
}

kind!(ClusterProperty, "about.k8s.io", "v1beta1", "clusterproperties", ClusterResourceScope);
