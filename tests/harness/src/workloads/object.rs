//! The subset of object fields that the checks read. Skipping the others keeps simulations fast.

use std::collections::BTreeMap;

use serde::{Deserialize, Deserializer};

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Object {
    pub metadata: Metadata,
    pub spec: Spec,
    pub status: Status,
    pub endpoints: Option<Vec<Endpoint>>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Metadata {
    pub namespace: String,
    pub name: String,
    pub uid: String,
    #[serde(rename = "resourceVersion", deserialize_with = "number")]
    pub revision: u64,
    pub generation: u64,
    pub deletion_timestamp: Option<String>,
    pub labels: BTreeMap<String, String>,
    pub finalizers: Vec<String>,
    pub owner_references: Vec<Owner>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Owner {
    pub uid: String,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Spec {
    pub node_name: String,
    pub replicas: u64,
    #[serde(rename = "clusterIP")]
    pub cluster_ip: String,
    pub ports: Vec<Port>,
    #[serde(rename = "podCIDRs")]
    pub pod_cidrs: Vec<String>,
    pub taints: Option<Vec<Taint>>,
    pub lease_transitions: i64,
    /// The counter in a `Thing` custom resource.
    pub count: u64,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Port {
    pub node_port: u16,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Taint {
    pub key: String,
    pub effect: String,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Status {
    pub phase: String,
    #[serde(rename = "podIP")]
    pub pod_ip: String,
    pub conditions: Option<Vec<Condition>>,
    pub observed_generation: u64,
    pub replicas: u64,
    pub ready_replicas: u64,
    pub updated_replicas: u64,
    pub succeeded: usize,
    pub disruptions_allowed: u64,
    pub used: BTreeMap<String, String>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct Condition {
    #[serde(rename = "type")]
    pub kind: String,
    pub status: String,
    pub reason: String,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Endpoint {
    pub addresses: Vec<String>,
    pub node_name: String,
    pub conditions: EndpointConditions,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct EndpointConditions {
    pub ready: bool,
}

/// The objects of one resource, by UID.
pub(crate) type View = BTreeMap<String, Object>;

fn number<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u64, D::Error> {
    String::deserialize(deserializer)?.parse().map_err(serde::de::Error::custom)
}

impl Object {
    pub fn decode(bytes: &[u8]) -> Result<Self, api::Status> {
        serde_json::from_slice(bytes)
            .map_err(|why| api::Status::internal(format!("undecodable object: {why}")))
    }

    pub fn label(&self, key: &str) -> &str {
        self.metadata.labels.get(key).map_or("", String::as_str)
    }

    /// Returns the UID of the first owner, or an empty string.
    pub fn owner(&self) -> &str {
        self.metadata.owner_references.first().map_or("", |owner| owner.uid.as_str())
    }

    /// Returns the condition of type `kind` if its status is `True`.
    pub fn condition(&self, kind: &str) -> Option<&Condition> {
        self.status.conditions.iter().flatten().find(|one| one.kind == kind && one.status == "True")
    }

    pub fn is_terminating(&self) -> bool {
        self.metadata.deletion_timestamp.is_some()
    }

    /// Whether a pod is neither finished nor terminating.
    pub fn is_active(&self) -> bool {
        !self.is_terminating() && !matches!(self.status.phase.as_str(), "Succeeded" | "Failed")
    }

    pub fn is_ready(&self) -> bool {
        self.is_active() && self.condition("Ready").is_some()
    }

    /// Whether a node has the `unreachable` or `not-ready` taint with effect `NoExecute`.
    pub fn is_tainted(&self) -> bool {
        let keys = ["node.kubernetes.io/unreachable", "node.kubernetes.io/not-ready"];
        let mut taints = self.spec.taints.iter().flatten();
        taints.any(|taint| taint.effect == "NoExecute" && keys.contains(&taint.key.as_str()))
    }

    /// Whether a Deployment or StatefulSet has exactly its desired replicas, all updated and ready.
    pub fn is_rolled_out(&self) -> bool {
        let status = &self.status;
        status.observed_generation == self.metadata.generation
            && [status.replicas, status.ready_replicas, status.updated_replicas] == [self.spec.replicas; 3]
    }

    pub fn ready_endpoints(&self) -> impl Iterator<Item = &Endpoint> {
        self.endpoints.iter().flatten().filter(|endpoint| endpoint.conditions.ready)
    }
}

impl std::fmt::Display for Object {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Metadata { namespace, name, uid, revision, .. } = &self.metadata;
        write!(f, "{namespace}/{name} (uid {uid}, revision {revision})")
    }
}

/// An object whose name is also its UID, with more fields from JSON.
#[cfg(test)]
pub(crate) fn example(name: &str, revision: u64, fields: serde_json::Value) -> Object {
    let mut object: Object = serde_json::from_value(fields).unwrap();
    (object.metadata.name, object.metadata.uid, object.metadata.revision) =
        (name.into(), name.into(), revision);
    object
}

#[cfg(test)]
pub(crate) fn view(objects: &[Object]) -> View {
    objects.iter().map(|object| (object.metadata.uid.clone(), object.clone())).collect()
}
