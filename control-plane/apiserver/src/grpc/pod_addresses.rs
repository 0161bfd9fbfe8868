//! `podaddresses.networking.kontiki.io`: pods, reduced to what network policies ask of them.
//!
//! Every node must know the addresses, labels and named ports of all pods, and must not see the rest of the pods of
//! other nodes: environment and annotations often hold secrets. So this is a resource of its own to the authorizer. It
//! is not stored, and can only be listed and watched.

use std::collections::BTreeMap;

use api::{GroupVersionResource, Status, objects::Scope};
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::request::Attributes;

/// Whether this resource is listed or watched. The catalog has no row for it.
pub fn is_asked(what: &Attributes) -> bool {
    let resource = (what.group.as_str(), what.version.as_str(), what.resource.as_str());
    resource == ("networking.kontiki.io", "v1", "podaddresses")
        && matches!(what.verb.as_str(), "list" | "watch")
}

/// What a list or a watch shows of the objects that it finds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum View {
    /// Everything.
    Whole,
    /// `PartialObjectMetadata`.
    Metadata,
    /// Only the fields of [`Pod`].
    PodAddresses,
}

impl View {
    /// How a request is answered, and which stored objects it is answered from.
    pub fn of(what: &Attributes, metadata_only: bool) -> Result<(Self, Scope), Status> {
        if !is_asked(what) {
            return Ok((if metadata_only { Self::Metadata } else { Self::Whole }, what.scope()));
        }
        if !what.field_selector.is_empty() {
            // Which pods a selector finds would tell the values of fields that are not shown.
            return Err(Status::bad_request("podaddresses cannot be selected by fields"));
        }
        Ok((
            Self::PodAddresses,
            Scope { resource: GroupVersionResource::new("", "v1", "pods"), ..what.scope() },
        ))
    }

    /// A stored object as it is sent.
    pub fn show(self, json: &Bytes) -> Bytes {
        match self {
            Self::Whole => json.clone(),
            Self::Metadata => {
                let Ok(Head { metadata }) = serde_json::from_slice(json) else { return json.clone() };
                format!(r#"{{"kind":"PartialObjectMetadata","apiVersion":"meta.k8s.io/v1","metadata":{metadata}}}"#).into()
            }
            Self::PodAddresses => {
                // A stored pod fits its schema. If one did not, nothing of it would be shown.
                let mut pod: Pod = serde_json::from_slice(json).unwrap_or_default();
                let containers =
                    pod.spec.containers.iter_mut().chain(&mut pod.spec.init_containers).flatten();
                for ports in containers.filter_map(|container| container.ports.as_mut()) {
                    ports.retain(|port| port.name.is_some());
                }
                serde_json::to_vec(&pod).expect("a pod is made of strings and numbers").into()
            }
        }
    }
}

#[derive(Deserialize)]
struct Head<'a> {
    #[serde(borrow)]
    metadata: &'a serde_json::value::RawValue,
}

/// The fields that are shown, at the places where a Pod has them.
#[derive(Default, Deserialize, Serialize)]
#[serde(default)]
struct Pod {
    metadata: Metadata,
    spec: Spec,
    status: Option<PodStatus>,
}

#[derive(Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
struct Metadata {
    namespace: String,
    name: String,
    uid: String,
    resource_version: String,
    labels: Option<BTreeMap<String, String>>,
}

#[derive(Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
struct Spec {
    node_name: Option<String>,
    host_network: Option<bool>,
    containers: Option<Vec<Container>>,
    init_containers: Option<Vec<Container>>,
}

#[derive(Default, Deserialize, Serialize)]
#[serde(default)]
struct Container {
    ports: Option<Vec<Port>>,
}

#[derive(Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
struct Port {
    name: Option<String>,
    protocol: Option<String>,
    container_port: Option<i64>,
}

#[derive(Default, Deserialize, Serialize)]
#[serde(default)]
struct PodStatus {
    phase: Option<String>,
    #[serde(rename = "podIPs")]
    pod_ips: Option<Vec<PodIp>>,
}

#[derive(Default, Deserialize, Serialize)]
#[serde(default)]
struct PodIp {
    ip: Option<String>,
}
