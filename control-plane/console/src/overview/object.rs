//! The parts of an object that the problem detection rules read. The parser skips the rest, such as
//! `managedFields` and templates.

use jiff::Timestamp;
use registry::Encoded;
use serde::{Deserialize, de::IgnoredAny};
use serde_json::Value;

use super::problem::{Kind, Reference};

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Object {
    pub(super) metadata: Metadata,
    pub(super) spec: Spec,
    pub(super) status: Value,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Metadata {
    pub(super) namespace: String,
    pub(super) name: String,
    pub(super) uid: String,
    pub(super) labels: Labels,
    pub(super) creation_timestamp: Option<Timestamp>,
    pub(super) deletion_timestamp: Option<Timestamp>,
    pub(super) finalizers: Vec<String>,
    pub(super) owner_references: Vec<Owner>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
pub(super) struct Labels {
    pub(super) pod_template_hash: String,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Owner {
    pub(super) api_version: String,
    pub(super) kind: String,
    pub(super) name: String,
    pub(super) controller: bool,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Spec {
    pub(super) replicas: u64,
    pub(super) node_name: String,
    pub(super) unschedulable: bool,
    pub(super) containers: Vec<Container>,
    pub(super) init_containers: Vec<Container>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(super) struct Container {
    pub(super) name: String,
    pub(super) liveness_probe: Option<IgnoredAny>,
    pub(super) startup_probe: Option<IgnoredAny>,
}

impl Object {
    pub(super) fn read(encoded: &Encoded) -> Option<Self> {
        api::json::trusted::from_slice(&encoded.json.bytes()).ok()
    }

    pub(super) fn reference(&self, kind: Kind) -> Reference {
        kind.named(&self.metadata.namespace, &self.metadata.name)
    }

    /// Returns the condition with the given type and status, if any.
    pub(super) fn condition(&self, kind: &str, status: &str) -> Option<&Value> {
        items(&self.status["conditions"]).find(|one| one["type"] == kind && one["status"] == status)
    }

    /// Reads a status counter. An omitted counter is 0.
    pub(super) fn count(&self, field: &str) -> u64 {
        self.status[field].as_u64().unwrap_or(0)
    }

    #[cfg(test)]
    pub(super) fn of(value: Value) -> Self {
        serde_json::from_value(value).unwrap()
    }
}

pub(super) fn items(list: &Value) -> impl Iterator<Item = &Value> {
    list.as_array().into_iter().flatten()
}

pub(super) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

pub(super) fn time(value: &Value) -> Option<Timestamp> {
    value.as_str()?.parse().ok()
}

/// Returns the seconds elapsed since `time`, or 0 if it is `None`.
pub(super) fn age_s(time: Option<Timestamp>, now: Timestamp) -> i64 {
    time.map_or(0, |time| now.as_second() - time.as_second())
}
