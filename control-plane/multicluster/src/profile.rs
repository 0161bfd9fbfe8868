//! The kinds that describe a cluster: ClusterProfile (KEP-4322) and ClusterProperty (KEP-2149).

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, ObjectMeta, Time};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::kind::kind;

/// The condition that says whether a member renews its Lease at the hub.
pub(crate) const HEALTHY: &str = "ControlPlaneHealthy";

/// The condition of a member's own local profile that says whether its copies are current.
pub(crate) const HUB_REACHABLE: &str = "HubReachable";

/// The condition by which the hub asks a member to replace its credential.
pub(crate) const RENEWAL_DUE: &str = "CredentialRenewalDue";

/// The property that is `true` for the hub.
pub(crate) const IS_HUB: &str = "hub.multicluster.kontiki.io";

/// The property with a member's pod CIDRs, separated by commas.
pub(crate) const POD_CIDRS: &str = "pod-cidrs.multicluster.kontiki.io";

/// The property with a member's service CIDRs, separated by commas.
pub(crate) const SERVICE_CIDRS: &str = "service-cidrs.multicluster.kontiki.io";

/// The property with the name of the set, which is that of its hub.
pub(crate) const SET_NAME: &str = "clusterset.k8s.io";

/// The ClusterProperty with a cluster's own name.
pub(crate) const CLUSTER_NAME: &str = "cluster.clusterset.k8s.io";

/// The property with the URL of a member's API. The member reports it in the annotation of its Lease that has the same name.
pub(crate) const API_SERVER: &str = "api-server.multicluster.kontiki.io";

/// The same for the URL of its console.
pub(crate) const CONSOLE: &str = "console.multicluster.kontiki.io";

/// The annotation of a member's Lease with its version of Kubernetes.
pub(crate) const VERSION: &str = "version.multicluster.kontiki.io";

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

impl ProfileStatus {
    /// Sets or removes a property.
    pub(crate) fn set_property(&mut self, name: &str, value: Option<&str>) {
        self.properties.retain(|one| one.name != name);
        self.properties
            .extend(value.map(|value| Property { name: name.to_owned(), value: value.to_owned() }));
        self.properties.sort_by(|one, other| one.name.cmp(&other.name));
    }

    /// Sets a condition, unless it has this status already.
    pub(crate) fn set_condition(
        &mut self,
        kind: &str,
        is_true: bool,
        reason: &str,
        message: &str,
        now: Time,
    ) {
        let status = if is_true { "True" } else { "False" };
        if self.conditions.iter().any(|one| one.type_ == kind && one.status == status) {
            return;
        }
        self.conditions.retain(|one| one.type_ != kind);
        self.conditions.push(Condition {
            type_: kind.to_owned(),
            status: status.to_owned(),
            reason: reason.to_owned(),
            message: message.to_owned(),
            last_transition_time: now,
            observed_generation: None,
        });
    }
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
