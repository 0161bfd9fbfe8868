//! ServiceExport, ServiceImport, the hub's ExportedService, and their labels.

use std::{collections::BTreeMap, net::IpAddr};

use client::ObjectKey;
use k8s_openapi::{
    api::core::v1::SessionAffinityConfig,
    apimachinery::pkg::apis::meta::v1::{Condition, ObjectMeta, Time},
};
use serde::{Deserialize, Serialize};

/// Marks the objects that the importer manages.
pub const IMPORTED: &str = "multicluster.kontiki.io/imported";
/// Label that names the ServiceImport that an object belongs to.
pub const IMPORT_NAME: &str = "multicluster.kubernetes.io/service-name";
/// Label that names an EndpointSlice's source cluster.
pub const SOURCE_CLUSTER: &str = "multicluster.kubernetes.io/source-cluster";
/// Marks an EndpointSlice as a fallback, which proxies use only while no other slice has a ready endpoint.
pub const FALLBACK: &str = "multicluster.kontiki.io/fallback";
/// Label that names an EndpointSlice's Service.
pub const SERVICE_NAME: &str = "kubernetes.io/service-name";

pub type Labels = BTreeMap<String, String>;

/// Exports the Service with the same name to the cluster set.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct ServiceExport {
    pub metadata: ObjectMeta,
    pub spec: ExportedMetadata,
    pub status: ExportStatus,
}

client::kind!(ServiceExport, "multicluster.x-k8s.io", "v1beta1", "serviceexports", NamespaceResourceScope);

/// The labels and annotations that a ServiceExport propagates to the ServiceImport.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ExportedMetadata {
    #[serde(skip_serializing_if = "Labels::is_empty")]
    pub exported_labels: Labels,
    #[serde(skip_serializing_if = "Labels::is_empty")]
    pub exported_annotations: Labels,
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct ExportStatus {
    pub conditions: Vec<Condition>,
}

/// A member's local view of a multi-cluster Service.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct ServiceImport {
    pub metadata: ObjectMeta,
    pub spec: ImportSpec,
    pub status: ImportStatus,
}

client::kind!(ServiceImport, "multicluster.x-k8s.io", "v1beta1", "serviceimports", NamespaceResourceScope);

/// Describes how clients reach a multi-cluster Service.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ImportSpec {
    #[serde(rename = "type")]
    pub type_: ImportType,
    pub ports: Vec<Port>,
    /// The cluster set IPs, which each member allocates independently.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ips: Vec<String>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ip_families: Vec<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub session_affinity: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub session_affinity_config: Option<SessionAffinityConfig>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub internal_traffic_policy: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub traffic_distribution: Option<String>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
pub enum ImportType {
    #[default]
    #[serde(rename = "ClusterSetIP")]
    ClusterSetIp,
    Headless,
}

/// A port of a Service, or of its endpoints.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Port {
    #[serde(skip_serializing_if = "String::is_empty")]
    pub name: String,
    pub protocol: String,
    pub port: i32,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub app_protocol: Option<String>,
}

impl Port {
    /// Returns the port's name in the derived Service. It is never empty, because multi-port Services require
    /// names.
    pub fn derived_name(&self) -> &str {
        if self.name.is_empty() { "unnamed" } else { &self.name }
    }

    /// Returns whether both ports have the same number and protocol.
    pub fn has_same_port_as(&self, other: &Self) -> bool {
        self.port == other.port && self.protocol == other.protocol
    }
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default)]
pub struct ImportStatus {
    pub clusters: Vec<ClusterStatus>,
    pub conditions: Vec<Condition>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
pub struct ClusterStatus {
    pub cluster: String,
}

/// A member's exported Service, stored on the hub and named after the Service as `NAMESPACE.NAME`.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct ExportedService {
    pub metadata: ObjectMeta,
    pub spec: ExportedSpec,
}

client::kind!(
    ExportedService,
    "multicluster.kontiki.io",
    "v1alpha1",
    "exportedservices",
    NamespaceResourceScope
);

impl ExportedService {
    pub fn name_for(service: &ObjectKey) -> String {
        format!("{}.{}", service.namespace, service.name)
    }

    /// Returns the exported Service's key, or `None` if this object's name is malformed.
    pub fn service(&self) -> Option<ObjectKey> {
        let (namespace, name) = self.metadata.name.as_ref()?.split_once('.')?;
        [namespace, name].into_iter().all(api::names::is_dns_label).then(|| ObjectKey::new(namespace, name))
    }
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default)]
pub struct ExportedSpec {
    pub service: ImportSpec,
    pub exported: ExportedMetadata,
    pub slices: Vec<ExportedSlice>,
}

/// The endpoints of one address family that have the same ports.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ExportedSlice {
    pub address_type: String,
    pub ports: Vec<Port>,
    pub endpoints: Vec<ExportedEndpoint>,
}

#[derive(Clone, Debug, PartialEq, Deserialize, Serialize)]
pub struct ExportedEndpoint {
    pub address: IpAddr,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hostname: Option<String>,
    pub state: EndpointState,
}

/// The state of an endpoint, ordered from most to least preferred.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
pub enum EndpointState {
    Ready,
    /// Terminating, but still serving.
    Terminating,
    NotReady,
}

/// A condition's status, reason and message.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Verdict {
    pub holds: bool,
    pub reason: String,
    pub message: String,
}

impl Verdict {
    pub fn new(holds: bool, reason: &str, message: impl Into<String>) -> Self {
        Self { holds, reason: reason.to_owned(), message: message.into() }
    }

    /// Sets the condition `type_`. The transition time is updated only if the status changes.
    pub fn record(self, conditions: &mut Vec<Condition>, type_: &str, of: &ObjectMeta, now: Time) {
        let mut new = Condition {
            type_: type_.to_owned(),
            status: if self.holds { "True" } else { "False" }.to_owned(),
            reason: self.reason,
            message: self.message,
            observed_generation: of.generation,
            last_transition_time: now,
        };
        let Some(old) = conditions.iter_mut().find(|old| old.type_ == type_) else {
            return conditions.push(new);
        };
        if old.status == new.status {
            new.last_transition_time = old.last_transition_time.clone();
        }
        *old = new;
    }
}

pub fn label<'a>(metadata: &'a ObjectMeta, key: &str) -> Option<&'a str> {
    metadata.labels.as_ref()?.get(key).map(String::as_str)
}

/// The import that an object belongs to, if the importer manages it.
pub fn import_of(metadata: &ObjectMeta) -> Option<ObjectKey> {
    label(metadata, IMPORTED)?;
    Some(ObjectKey::new(metadata.namespace.as_ref()?, label(metadata, IMPORT_NAME)?))
}
