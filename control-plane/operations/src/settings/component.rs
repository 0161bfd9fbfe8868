//! Built-in components that can be disabled and replaced with another implementation.

use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::InvalidSetting;

/// A value of `--disable`. The setting must match on all servers and nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
#[non_exhaustive]
pub enum Component {
    /// The proxy for Ingresses and Gateways, their status, and the default IngressClass.
    #[serde(alias = "traefik")]
    Ingress,
    /// Address allocation for Services of type `LoadBalancer` without a `loadBalancerClass`.
    #[serde(rename = "servicelb")]
    LoadBalancer,
    /// The provisioner of local persistent volumes, and the default StorageClass.
    LocalStorage,
    /// Cluster DNS and the `kube-dns` Service. Pods still send queries to that Service's address.
    #[serde(alias = "coredns")]
    Dns,
    /// The built-in pod network. If it is disabled, the CNI plugin configured in `/etc/cni/net.d` connects
    /// pods instead.
    PodNetwork,
    /// The nftables rules for Services, and the health check ports.
    #[serde(alias = "kube-proxy")]
    ServiceProxy,
    /// The enforcement of NetworkPolicies.
    NetworkPolicy,
    /// `kontiki history`, `diff`, `undelete` and `rollback`, and the console's pages for them.
    History,
    /// Object metrics, charts and log search.
    Monitoring,
    /// The web console and its port.
    Console,
    /// Log retention for terminated containers and deleted pods. Disabling it is equivalent to setting
    /// `retainedLogsSize` to 0.
    RetainedLogs,
}

impl FromStr for Component {
    type Err = InvalidSetting;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if text.starts_with("metrics") {
            let why = "the metrics API does not need to be disabled: it collects only on demand, and the \
             APIService of metrics-server replaces it";
            return Err(InvalidSetting(why.to_owned()));
        }
        api::json::from_value(text.into()).map_err(|error| InvalidSetting(error.to_string()))
    }
}
