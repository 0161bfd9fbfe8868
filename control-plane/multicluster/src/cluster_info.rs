//! Reads the settings that a cluster publishes in the `kube-public/cluster-info` ConfigMap.

use std::net::{IpAddr, SocketAddr};

use api::Cidrs;
use client::{Client, Error};
use k8s_openapi::api::core::v1::ConfigMap;
use serde::Deserialize;

pub(crate) const NAMESPACE: &str = "kube-public";
pub(crate) const NAME: &str = "cluster-info";

/// The fields that a cluster set needs from the `settings` key of `cluster-info`.
#[derive(Clone, Debug, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ClusterInfo {
    servers: Vec<SocketAddr>,
    port: u16,
    virtual_ip: Option<IpAddr>,
    pub(crate) cluster_cidr: Cidrs,
    pub(crate) service_cidr: Cidrs,
}

impl ClusterInfo {
    pub(crate) async fn read(client: &Client) -> Result<Self, Error> {
        Self::of(&client.namespaced(NAMESPACE).get(NAME).await?)
    }

    pub(crate) fn of(map: &ConfigMap) -> Result<Self, Error> {
        let settings = map.data.as_ref().and_then(|data| data.get("settings"));
        client::typed::decode(settings.map_or("", String::as_str).as_bytes())
    }

    /// Returns the API server addresses, starting with the virtual IP.
    pub(crate) fn addresses(&self) -> impl Iterator<Item = SocketAddr> {
        self.virtual_ip.map(|ip| SocketAddr::new(ip, self.port)).into_iter().chain(self.servers.clone())
    }

    pub(crate) fn urls(&self) -> Vec<String> {
        self.addresses().map(|address| format!("https://{address}")).collect()
    }
}
