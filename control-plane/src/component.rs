//! The built-in components that can be switched off, to run another implementation in their place.

use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// A value of `--disable`. Give all servers and nodes the same.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum Component {
    /// The proxy for Ingresses and Gateways, their status, and the default IngressClass.
    #[serde(alias = "traefik")]
    Ingress,
    /// Addresses for Services of type `LoadBalancer` that name no class.
    #[serde(rename = "servicelb")]
    LoadBalancer,
    /// The provisioner of local persistent volumes, and the default StorageClass.
    LocalStorage,
    /// Cluster DNS and the Service `kube-dns`. Pods still ask the address of that Service.
    #[serde(alias = "coredns")]
    Dns,
    /// The built-in pod network. The CNI plugin that is configured in `/etc/cni/net.d` connects pods instead.
    PodNetwork,
    /// The nftables rules for Services, and the health check ports.
    #[serde(alias = "kube-proxy")]
    ServiceProxy,
    /// The enforcement of NetworkPolicies.
    NetworkPolicy,
    /// `kontiki history`, `diff`, `undelete` and `rollback`, and the console's pages for them.
    History,
    /// Metrics of objects, the day of charts, and the search of logs.
    Monitoring,
    /// The web console and its port.
    Console,
    /// The logs that nodes keep of ended containers and deleted pods. As a size of 0 for them.
    KeptLogs,
}

impl Component {
    /// The built-in controllers that belong to it.
    pub(crate) fn controllers(self) -> &'static [&'static str] {
        match self {
            Self::Ingress => &["ingress-status", "gateway-status"],
            Self::LocalStorage => &["local-volume"],
            Self::LoadBalancer
            | Self::Dns
            | Self::PodNetwork
            | Self::ServiceProxy
            | Self::NetworkPolicy
            | Self::History
            | Self::Monitoring
            | Self::Console
            | Self::KeptLogs => &[],
        }
    }
}

impl FromStr for Component {
    type Err = crate::Error;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if text.starts_with("metrics") {
            let why = "the metrics API needs no disabling: it measures only while it is asked, and the APIService of metrics-server replaces it";
            return Err(crate::Error::options(why));
        }
        serde_json::from_value(text.into()).map_err(crate::Error::options)
    }
}
