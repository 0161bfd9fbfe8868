//! The kinds that describe a cluster: ClusterProfile (KEP-4322) and ClusterProperty (KEP-2149).

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, ObjectMeta, Time};
use serde::{Deserialize, Serialize};
use serde_json::Value;

/// Condition that reports whether a member is renewing its Lease on the hub.
pub(crate) const HEALTHY: &str = "ControlPlaneHealthy";

/// Condition on a member's own local ClusterProfile that reports whether the data mirrored from the hub is
/// current.
pub(crate) const HUB_REACHABLE: &str = "HubReachable";

/// Condition that the hub sets to request credential renewal from a member.
pub(crate) const RENEWAL_DUE: &str = "CredentialRenewalDue";

/// The property that is `true` for the hub.
pub(crate) const IS_HUB: &str = "hub.multicluster.kontiki.io";

/// Property that holds a member's comma-separated pod CIDRs.
pub(crate) const POD_CIDRS: &str = "pod-cidrs.multicluster.kontiki.io";

/// Property that holds a member's comma-separated service CIDRs.
pub(crate) const SERVICE_CIDRS: &str = "service-cidrs.multicluster.kontiki.io";

/// Property that holds the cluster set's name, which is the same as the hub's name.
pub(crate) const SET_NAME: &str = "clusterset.k8s.io";

/// The ClusterProperty that holds the local cluster's name.
pub(crate) const CLUSTER_NAME: &str = "cluster.clusterset.k8s.io";

/// Property that holds a member's API server URL. The member reports the URL in a Lease annotation with the
/// same key.
pub(crate) const API_SERVER: &str = "api-server.multicluster.kontiki.io";

/// Like [`API_SERVER`], for the URL of a member's console.
pub(crate) const CONSOLE: &str = "console.multicluster.kontiki.io";

/// Lease annotation that holds the member's Kubernetes version.
pub(crate) const VERSION: &str = "version.multicluster.kontiki.io";

/// Describes a member cluster. The hub writes the profile, and every other member keeps a copy.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub struct ClusterProfile {
    /// Standard object metadata. The name is the member name. Administrators set the labels, which Placements
    /// select on.
    pub metadata: ObjectMeta,
    /// The display name and the cluster manager.
    pub spec: Value,
    /// Health and properties.
    pub status: ProfileStatus,
}

client::kind!(ClusterProfile, "multicluster.x-k8s.io", "v1alpha1", "clusterprofiles", NamespaceResourceScope);

/// The status of a [`ClusterProfile`].
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub struct ProfileStatus {
    /// `Joined` and `ControlPlaneHealthy`.
    pub conditions: Vec<Condition>,
    /// Named properties, such as the pod CIDRs.
    pub properties: Vec<Property>,
    /// Version information. The `kubernetes` field holds the member's Kubernetes version.
    #[serde(skip_serializing_if = "Value::is_null")]
    pub version: Value,
}

/// A named property of a cluster.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub struct Property {
    /// The property name, in the format of a ClusterProperty name.
    pub name: String,
    /// The property value.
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

    /// Returns the condition with the given type.
    pub fn condition(&self, kind: &str) -> Option<&Condition> {
        self.status.conditions.iter().find(|one| one.type_ == kind)
    }
}

/// A property of the local cluster, such as its name in the cluster set.
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub struct ClusterProperty {
    /// Standard object metadata. The name identifies the property.
    pub metadata: ObjectMeta,
    /// The spec, whose `value` field holds the property value.
    pub spec: Value,
}

client::kind!(ClusterProperty, "about.k8s.io", "v1beta1", "clusterproperties", ClusterResourceScope);
