//! `podaddresses.networking.kontiki.io`: a view of pods with only the fields that network policies need.
//!
//! Every node needs the addresses, labels and named ports of all pods, but must not see other fields of pods
//! on other nodes: environment variables and annotations often contain secrets. The view is therefore
//! authorized as a separate resource. It is not stored, and supports only list and watch.

use std::collections::BTreeMap;

use api::Status;
use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::request::Attributes;

/// The projection that a list or watch applies to each object.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum View {
    /// The full object.
    Whole,
    /// `PartialObjectMetadata`.
    Metadata,
    /// Only the fields of [`Pod`].
    PodAddresses,
}

impl View {
    /// Returns the view for a request.
    pub fn of(what: &Attributes, metadata_only: bool) -> Result<Self, Status> {
        if !what.is_pod_addresses() {
            return Ok(if metadata_only { Self::Metadata } else { Self::Whole });
        }
        if !what.field_selector.is_empty() {
            // Reject field selectors, because the set of matching pods would reveal the values of hidden
            // fields.
            return Err(Status::bad_request("podaddresses cannot be selected by fields"));
        }
        Ok(Self::PodAddresses)
    }

    /// Applies the projection to a stored object.
    pub fn project(self, json: &Bytes) -> Bytes {
        match self {
            Self::Whole => json.clone(),
            Self::Metadata => {
                let Ok(Head { metadata }) = api::json::trusted::from_slice(json) else { return json.clone() };
                format!(r#"{{"kind":"PartialObjectMetadata","apiVersion":"meta.k8s.io/v1","metadata":{metadata}}}"#).into()
            }
            Self::PodAddresses => {
                // Stored pods always match their schema. If decoding fails anyway, expose nothing.
                let mut pod: Pod = api::json::trusted::from_slice(json).unwrap_or_default();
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

/// The pod fields that `podaddresses` exposes, at the same paths as in a Pod.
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
