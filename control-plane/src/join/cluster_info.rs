//! The ConfigMap `kube-public/cluster-info`: what a machine that joins must know of the cluster.
//!
//! The key `kubeconfig` is as kubeadm writes it. The key `settings` is ours.

use std::net::{IpAddr, SocketAddr};

use api::Cidrs;
use base64::{Engine as _, engine::general_purpose::STANDARD};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::Error;
#[cfg(feature = "node")]
use super::address::Network;
use crate::{Options, options::is_kubernetes};

/// Where it is read.
pub(super) const PATH: &str = "/api/v1/namespaces/kube-public/configmaps/cluster-info";

/// What all machines of a cluster must agree on, and where its servers are.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Settings {
    /// The certificate of the cluster CA.
    pub(crate) ca: String,
    /// The servers that live.
    pub(crate) servers: Vec<SocketAddr>,
    /// The port of the API.
    pub(crate) port: u16,
    pub(crate) virtual_ip: Option<IpAddr>,
    cluster_cidr: Cidrs,
    service_cidr: Cidrs,
    domain: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pod_encryption: Option<crate::PodEncryption>,
    #[serde(default, skip_serializing_if = "is_kubernetes")]
    apis: registry::Apis,
}

impl Settings {
    /// Those of a server that is reached at `address`.
    pub(crate) fn new(options: &Options, ca: &str, address: SocketAddr) -> Self {
        Self {
            ca: ca.to_owned(),
            servers: vec![address],
            port: address.port(),
            virtual_ip: options.virtual_ip,
            cluster_cidr: options.cluster_cidr,
            service_cidr: options.service_cidr,
            domain: options.domain.clone(),
            pod_encryption: options.pod_encryption,
            apis: options.apis,
        }
    }

    /// Gives them to a server that has joined.
    pub(super) fn configure_server(&self, options: &mut Options) {
        options.apis = self.apis;
        options.pod_encryption = options.pod_encryption.or(self.pod_encryption);
        options.virtual_ip = options.virtual_ip.or(self.virtual_ip);
        options.cluster_cidr = self.cluster_cidr;
        options.service_cidr = self.service_cidr;
        options.domain.clone_from(&self.domain);
    }

    /// Gives them to a node that has joined.
    #[cfg(feature = "node")]
    pub(super) fn configure_node(&self, options: &mut crate::agent::Options) {
        options.servers = self.urls();
        options.pod_encryption = options.pod_encryption.or(self.pod_encryption);
        options.cluster_cidr = self.cluster_cidr;
        options.service_cidr = self.service_cidr;
        options.domain.clone_from(&self.domain);
    }

    /// What a node detects its address by.
    #[cfg(feature = "node")]
    pub(super) fn network(&self) -> Network {
        let servers = self.servers.iter().map(SocketAddr::ip).collect();
        Network::new(servers, [self.cluster_cidr, self.service_cidr], self.virtual_ip)
    }

    /// Where the API is reached, the virtual address first.
    pub(super) fn urls(&self) -> Vec<String> {
        let first = self.virtual_ip.map(|ip| SocketAddr::new(ip, self.port));
        first.iter().chain(&self.servers).map(|address| format!("https://{address}")).collect()
    }

    /// The ConfigMap.
    pub(crate) fn config_map(&self) -> Value {
        let cluster =
            json!({"server": self.urls().first(), "certificate-authority-data": STANDARD.encode(&self.ca)});
        let kubeconfig =
            json!({"apiVersion": "v1", "kind": "Config", "clusters": [{"name": "", "cluster": cluster}]});
        json!({
            "apiVersion": "v1", "kind": "ConfigMap",
            "metadata": {"namespace": "kube-public", "name": "cluster-info"},
            "data": {"kubeconfig": kubeconfig.to_string(), "settings": json!(self).to_string()},
        })
    }

    /// Those in the ConfigMap.
    pub(super) fn of(config_map: &Value) -> Result<Self, Error> {
        serde_json::from_str(config_map["data"]["settings"].as_str().unwrap_or_default()).map_err(|why| {
            Error::Refused(format!("the ConfigMap kube-public/cluster-info cannot be understood: {why}"))
        })
    }
}
