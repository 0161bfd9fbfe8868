//! ServiceExport and ServiceImport, the form in which an export travels through the hub, and their labels.

use std::{collections::BTreeMap, net::IpAddr};

use client::ObjectKey;
use k8s_openapi::{
    api::core::v1::SessionAffinityConfig,
    apimachinery::pkg::apis::meta::v1::{Condition, ObjectMeta, Time},
};
use serde::{Deserialize, Serialize};

use crate::kind::kind;

/// Marks the objects that the importer manages.
pub const IMPORTED: &str = "multicluster.kontiki.io/imported";
/// Names the import that an object belongs to.
pub const IMPORT_NAME: &str = "multicluster.kubernetes.io/service-name";
/// Names the cluster that the endpoints of a slice are in.
pub const SOURCE_CLUSTER: &str = "multicluster.kubernetes.io/source-cluster";
/// Marks a slice that the proxies use only while no other has a ready endpoint.
pub const FALLBACK: &str = "multicluster.kontiki.io/fallback";
/// Names the Service of a slice.
pub const SERVICE_NAME: &str = "kubernetes.io/service-name";

pub type Labels = BTreeMap<String, String>;

/// Offers the Service of the same name to the cluster set.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct ServiceExport {
    pub metadata: ObjectMeta,
    pub spec: ExportedMetadata,
    pub status: ExportStatus,
}

kind!(ServiceExport, "multicluster.x-k8s.io", "v1beta1", "serviceexports", NamespaceResourceScope);

/// The labels and annotations that an export gives to the ServiceImport.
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

/// A Service of the cluster set, as one member has it.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct ServiceImport {
    pub metadata: ObjectMeta,
    pub spec: ImportSpec,
    pub status: ImportStatus,
}

kind!(ServiceImport, "multicluster.x-k8s.io", "v1beta1", "serviceimports", NamespaceResourceScope);

/// How clients reach a Service of the cluster set.
#[derive(Clone, Debug, Default, PartialEq, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ImportSpec {
    #[serde(rename = "type")]
    pub type_: ImportType,
    pub ports: Vec<Port>,
    /// Each member allocates its own.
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
    /// Its name in the derived Service, where only a single port may have none.
    pub fn derived_name(&self) -> &str {
        if self.name.is_empty() { "unnamed" } else { &self.name }
    }

    /// Whether a client cannot tell the two apart.
    pub fn has_number_of(&self, other: &Self) -> bool {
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

/// One member's export at the hub. Its name is `NAMESPACE.NAME` of the Service.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct ExportedService {
    pub metadata: ObjectMeta,
    pub spec: ExportedSpec,
}

kind!(ExportedService, "multicluster.kontiki.io", "v1alpha1", "exportedservices", NamespaceResourceScope);

impl ExportedService {
    pub fn name_for(service: &ObjectKey) -> String {
        format!("{}.{}", service.namespace, service.name)
    }

    /// The Service that it exports, unless its name is malformed.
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

/// The conditions of an endpoint that can be of use, the most useful first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Deserialize, Serialize)]
pub enum EndpointState {
    Ready,
    /// It still serves.
    Terminating,
    NotReady,
}

/// What a condition says, without its times.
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

    /// Sets the condition `type_`. Its time changes only with its status.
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
