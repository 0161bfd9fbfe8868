//! What an operator may choose.

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::certificates::{Authority, AuthorityError};

/// A text that is never shown.
#[derive(Clone, Default, Deserialize)]
#[serde(transparent)]
pub struct Secret(pub String);

impl std::fmt::Debug for Secret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(if self.0.is_empty() { "none" } else { "secret" })
    }
}

/// The cluster CA at one moment.
#[derive(Clone, Debug, Default)]
pub struct ClusterCa {
    /// As [`Options::root_ca`].
    pub certificates: String,
    /// As [`Options::signing_key`].
    pub key: Secret,
}

impl ClusterCa {
    /// Who signs certificates, if anybody does.
    pub(crate) fn authority(&self) -> Result<Option<Authority>, AuthorityError> {
        match self.key.0.as_str() {
            "" => Ok(None),
            key => Authority::read(&self.certificates, key).map(Some),
        }
    }
}

/// How fast nodes that are not ready get the taint that evicts their pods. Names and defaults follow kube-controller-manager's flags.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub struct NodeEviction {
    /// Nodes per second in each zone. Default 0.1.
    pub rate: f64,
    /// The same in a large zone that is unhealthy. Default 0.01.
    pub secondary_rate: f64,
    /// An unhealthy zone with at most so many nodes evicts nothing. Default 50.
    pub large_cluster_size_threshold: usize,
    /// Share of its nodes, and at least three, that must be lost for a zone to be unhealthy. Default 0.55.
    pub unhealthy_zone_threshold: f64,
}

impl Default for NodeEviction {
    fn default() -> Self {
        Self {
            rate: 0.1,
            secondary_rate: 0.01,
            large_cluster_size_threshold: 50,
            unhealthy_zone_threshold: 0.55,
        }
    }
}

/// Settings of all controllers.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub struct Options {
    /// Addresses of all pods; each node gets a part of each range. One range, or one of each family. Default 10.244.0.0/16.
    pub cluster_cidrs: Vec<IpNet>,
    /// Prefix length of a node's part of an IPv4 range. Default 24 (254 pods).
    pub node_cidr_prefix: u8,
    /// The same for IPv6. Default 64, as upstream.
    pub node_cidr_prefix_ipv6: u8,
    /// Seconds without a renewal of a node's Lease after which its state is unknown. Default 40, as upstream.
    pub node_grace_seconds: u64,
    /// The same for a node that has never reported its status, if that is longer. Default 60, as upstream.
    pub node_startup_grace_seconds: u64,
    /// Rate limits for emptying nodes that are not ready.
    pub node_eviction: NodeEviction,
    /// Seconds between looks at the nodes. Default 5, as upstream.
    pub node_period_seconds: u64,
    /// Ended pods to keep before the oldest are deleted; 0 keeps all. Default 12500, as upstream.
    pub terminated_pods_max: usize,
    /// Seconds between looks at the metrics of an autoscaler. Default 15, as upstream.
    pub autoscaler_period_seconds: u64,
    /// Seconds in which the highest recommendation counts before a target shrinks, unless its autoscaler says otherwise.
    /// Default 300, as upstream.
    pub autoscaler_downscale_seconds: u64,
    /// Seconds after the start of a pod in which its CPU time counts only while it is ready. Default 300, as upstream.
    pub autoscaler_cpu_initialization_seconds: u64,
    /// Seconds after the start of a pod in which changes of its readiness are those of its start. Default 30, as upstream.
    pub autoscaler_readiness_delay_seconds: u64,
    /// Share of the goal by which usage may miss it before a target is scaled. Default 0.1, as upstream.
    pub autoscaler_tolerance: f64,
    /// Whether Services of type `LoadBalancer` without a class are left to a cloud-controller-manager. Default false.
    pub external_cloud_provider: bool,
    /// Whether ports 80 and 443 of the nodes are reserved for the built-in ingress proxy. Default true.
    pub built_in_ingress: bool,
    /// Seconds that a deleted ServiceCIDR stays at least, so that every server has stopped taking addresses from it.
    /// Default 10, as upstream.
    pub service_cidr_grace_seconds: u64,
    /// Seconds that a local volume keeps its data after its claim was deleted. Default 0.
    pub local_volume_grace_seconds: u64,
    /// Certificates of the cluster CA as PEM, published in every namespace; empty publishes none.
    pub root_ca: String,
    /// Private key of one of those certificates as PEM, to sign requests for certificates; empty signs none.
    #[serde(skip_serializing)]
    pub signing_key: Secret,
    /// A CA that may be rotated while the controllers run. It takes the place of `root_ca` and `signing_key`.
    #[serde(skip)]
    pub rotating_ca: Option<watch::Receiver<ClusterCa>>,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            cluster_cidrs: vec!["10.244.0.0/16".parse().expect("a constant CIDR parses")],
            node_cidr_prefix: 24,
            node_cidr_prefix_ipv6: 64,
            node_grace_seconds: 40,
            node_startup_grace_seconds: 60,
            node_eviction: NodeEviction::default(),
            node_period_seconds: 5,
            terminated_pods_max: 12_500,
            autoscaler_period_seconds: 15,
            autoscaler_downscale_seconds: 300,
            autoscaler_cpu_initialization_seconds: 300,
            autoscaler_readiness_delay_seconds: 30,
            autoscaler_tolerance: 0.1,
            external_cloud_provider: false,
            built_in_ingress: true,
            service_cidr_grace_seconds: 10,
            local_volume_grace_seconds: 0,
            root_ca: String::new(),
            signing_key: Secret::default(),
            rotating_ca: None,
        }
    }
}

/// A setting that cannot work.
#[derive(Debug, thiserror::Error)]
pub enum OptionsError {
    /// A node's part must fit into the whole.
    #[error("nodeCidrPrefix {prefix} must lie between the prefix of {cluster} and {max}")]
    NodePrefix {
        /// The prefix asked for.
        prefix: u8,
        /// The whole.
        cluster: IpNet,
        /// The longest that makes sense.
        max: u8,
    },
    /// A node has one part of each family at most.
    #[error("clusterCidrs must be one CIDR, or one of each address family")]
    Families,
    /// The CA must be able to sign.
    #[error("signingKey does not go with rootCa")]
    Authority(#[from] AuthorityError),
    /// A rate or a share that is none.
    #[error(
        "the rates of nodeEviction must not be negative, and its unhealthyZoneThreshold must lie between 0 and 1"
    )]
    NodeEviction,
    /// Zero where something must happen.
    #[error("{0} must be at least 1")]
    Zero(&'static str),
}

impl Options {
    /// The cluster CA, now and from now on.
    pub(crate) fn ca(&self) -> watch::Receiver<ClusterCa> {
        let fixed = || ClusterCa { certificates: self.root_ca.clone(), key: self.signing_key.clone() };
        self.rotating_ca.clone().unwrap_or_else(|| watch::channel(fixed()).1)
    }

    /// Calls `handler` whenever the cluster CA changes, until the context ends.
    pub(crate) fn on_ca_change(&self, context: &client::Context, handler: impl Fn() + Send + 'static) {
        let Some(mut ca) = self.rotating_ca.clone() else { return };
        ca.mark_unchanged();
        context.spawn(async move {
            while ca.changed().await.is_ok() {
                handler();
            }
        });
    }

    /// Prefix length of a node's part of a range.
    pub(crate) fn node_prefix(&self, cluster: IpNet) -> u8 {
        if cluster.addr().is_ipv4() { self.node_cidr_prefix } else { self.node_cidr_prefix_ipv6 }
    }

    /// Refuses settings that cannot work.
    pub fn validate(&self) -> Result<(), OptionsError> {
        match self.cluster_cidrs[..] {
            [_] => {}
            [first, second] if first.addr().is_ipv4() != second.addr().is_ipv4() => {}
            _ => return Err(OptionsError::Families),
        }
        for cluster in self.cluster_cidrs.iter().copied() {
            let (prefix, max) = (self.node_prefix(cluster), cluster.max_prefix_len() - 2);
            if prefix < cluster.prefix_len() || prefix > max {
                return Err(OptionsError::NodePrefix { prefix, cluster, max });
            }
        }
        let NodeEviction { rate, secondary_rate, unhealthy_zone_threshold, .. } = self.node_eviction;
        let is_rate = |rate: f64| rate.is_finite() && rate >= 0.0;
        if !(is_rate(rate) && is_rate(secondary_rate) && (0.0..=1.0).contains(&unhealthy_zone_threshold)) {
            return Err(OptionsError::NodeEviction);
        }
        self.ca().borrow().authority()?;
        let counts = [
            ("nodeGraceSeconds", self.node_grace_seconds),
            ("nodePeriodSeconds", self.node_period_seconds),
            ("autoscalerPeriodSeconds", self.autoscaler_period_seconds),
        ];
        match counts.iter().find(|(_, count)| *count == 0) {
            Some((name, _)) => Err(OptionsError::Zero(name)),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn settings_that_cannot_work_are_refused() {
        assert!(Options::default().validate().is_ok());
        assert!(Options { node_cidr_prefix: 8, ..Options::default() }.validate().is_err());
        assert!(Options { node_period_seconds: 0, ..Options::default() }.validate().is_err());
    }
}
