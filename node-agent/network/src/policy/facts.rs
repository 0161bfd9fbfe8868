//! The pod fields that policies need. Every node watches all pods in the cluster, so the API server exposes
//! only these fields to it.

use std::net::IpAddr;

use api::GroupVersionResource;
use client::{informer::Cached, labels::Labels};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::Deserialize;

use super::rules::Protocol;

/// The resource through which the API server exposes all pods to nodes, each as a [`Manifest`].
pub fn resource() -> GroupVersionResource {
    GroupVersionResource::new("networking.kontiki.io", "v1", "podaddresses")
}

/// A Pod object, reduced to the fields that policies need.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Manifest {
    metadata: ObjectMeta,
    spec: Spec,
    status: Option<Status>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Spec {
    node_name: Option<String>,
    host_network: Option<bool>,
    containers: Option<Vec<Container>>,
    init_containers: Option<Vec<Container>>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Container {
    ports: Option<Vec<Port>>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Port {
    name: Option<String>,
    protocol: Option<String>,
    container_port: Option<i64>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Status {
    phase: Option<String>,
    #[serde(rename = "podIPs")]
    pod_ips: Option<Vec<PodIp>>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct PodIp {
    ip: Option<String>,
}

impl Cached for Manifest {
    fn meta(&self) -> &ObjectMeta {
        &self.metadata
    }

    fn meta_mut(&mut self) -> &mut ObjectMeta {
        &mut self.metadata
    }
}

/// A pod that has or will have its own IP addresses.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Pod {
    /// Distinguishes the pod from earlier pods of the same name.
    pub uid: Option<String>,
    /// The pod's labels.
    pub labels: Option<Labels>,
    /// The name of the pod's node.
    pub node: String,
    /// The pod's IPs; empty until they are assigned.
    pub addresses: Vec<IpAddr>,
    /// The named container ports.
    pub ports: Vec<(String, Protocol, u16)>,
}

impl Pod {
    /// Converts a manifest. Returns `None` for pods not subject to policies: host-network pods, and
    /// terminated pods, whose addresses may have been reused.
    pub fn read(manifest: &Manifest) -> Option<Self> {
        let Manifest { metadata, spec, status } = manifest;
        let status = status.clone().unwrap_or_default();
        let ended = matches!(status.phase.as_deref(), Some("Succeeded" | "Failed"));
        if ended || spec.host_network == Some(true) {
            return None;
        }
        let containers = spec.containers.iter().chain(&spec.init_containers).flatten();
        let named = |port: &Port| {
            let number = u16::try_from(port.container_port?).ok()?;
            Some((port.name.clone()?, Protocol::read(port.protocol.as_deref())?, number))
        };
        Some(Self {
            uid: metadata.uid.clone(),
            labels: metadata.labels.clone(),
            node: spec.node_name.clone().unwrap_or_default(),
            addresses: status
                .pod_ips
                .iter()
                .flatten()
                .filter_map(|address| address.ip.as_ref()?.parse().ok())
                .collect(),
            ports: containers
                .flat_map(|container| container.ports.iter().flatten())
                .filter_map(named)
                .collect(),
        })
    }
}
