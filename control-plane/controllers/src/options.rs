//! Controller configuration.

use ipnet::IpNet;
use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use crate::certificates::{Authority, AuthorityError};

/// A string that is redacted in `Debug` output.
#[derive(Clone, Default, Deserialize)]
#[serde(transparent)]
pub struct Secret(pub String);

impl std::fmt::Debug for Secret {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(if self.0.is_empty() { "none" } else { "secret" })
    }
}

/// A snapshot of the cluster CA.
#[derive(Clone, Debug, Default)]
pub struct ClusterCa {
    /// The CA certificates. See [`Options::root_ca`].
    pub certificates: String,
    /// The CA key. See [`Options::signing_key`].
    pub key: Secret,
}

impl ClusterCa {
    /// Loads the signer, or returns `None` if no key is configured.
    pub(crate) fn authority(&self) -> Result<Option<Authority>, AuthorityError> {
        match self.key.0.as_str() {
            "" => Ok(None),
            key => Authority::read(&self.certificates, key).map(Some),
        }
    }
}

/// Rate limits for adding the NoExecute taint to unready nodes. Names and defaults follow
/// kube-controller-manager's flags.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
#[non_exhaustive]
pub struct NodeEviction {
    /// Eviction rate per zone, in nodes per second. Default 0.1.
    pub rate: f64,
    /// Nodes per second in a large, unhealthy zone. Default 0.01.
    pub secondary_rate: f64,
    /// Eviction stops in an unhealthy zone with at most this many nodes. Default 50.
    pub large_cluster_size_threshold: usize,
    /// A zone is unhealthy when at least this fraction of its nodes, and at least three nodes, are lost.
    /// Default 0.55.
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

/// Configuration for all controllers.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub struct Options {
    /// The CIDRs from which node pod CIDRs are allocated: one, or one per IP family. Default 10.244.0.0/16.
    pub cluster_cidrs: Vec<IpNet>,
    /// Prefix length of a node's IPv4 pod CIDR. Default 24 (254 pods).
    pub node_cidr_prefix: u8,
    /// Prefix length of a node's IPv6 pod CIDR. Default 64, as upstream.
    pub node_cidr_prefix_ipv6: u8,
    /// Seconds that a node may go without renewing its Lease before it is marked `Unknown`. Default 40.
    /// Upstream's is 50.
    pub node_grace_seconds: u64,
    /// Grace period in seconds for a node that has never reported its status, if longer than the normal one.
    /// Default 60, as upstream.
    pub node_startup_grace_seconds: u64,
    /// Rate limits for evicting pods from unready nodes.
    pub node_eviction: NodeEviction,
    /// Seconds between node health checks. Default 5, as upstream.
    pub node_period_seconds: u64,
    /// Terminated pods to keep before the oldest are deleted; 0 keeps all. Default 12500, as upstream.
    pub terminated_pods_max: usize,
    /// Seconds between evaluations of a HorizontalPodAutoscaler. Default 15, as upstream.
    pub autoscaler_period_seconds: u64,
    /// Scale-down stabilization window in seconds, unless the autoscaler overrides it. Default 300, as
    /// upstream.
    pub autoscaler_downscale_seconds: u64,
    /// Seconds after a pod starts during which its CPU usage counts only while it is ready. Default 300, as
    /// upstream.
    pub autoscaler_cpu_initialization_seconds: u64,
    /// Seconds after a pod starts during which readiness changes are treated as initial readiness. Default
    /// 30, as upstream.
    pub autoscaler_readiness_delay_seconds: u64,
    /// The relative deviation from the metric target that is tolerated without scaling. Default 0.1, as
    /// upstream.
    pub autoscaler_tolerance: f64,
    /// Whether Services of type `LoadBalancer` without a class are left to a cloud-controller-manager.
    /// Default false.
    pub external_cloud_provider: bool,
    /// Whether ports 80 and 443 of the nodes are reserved for the built-in ingress proxy. Default true.
    pub built_in_ingress: bool,
    /// Minimum seconds to retain a deleted ServiceCIDR, so that every server has stopped allocating from it.
    /// Default 10, as upstream.
    pub service_cidr_grace_seconds: u64,
    /// Seconds that a local volume stays `Released` after its claim was deleted. Default 0.
    pub local_volume_grace_seconds: u64,
    /// The PEM-encoded cluster CA certificates to publish in every namespace. Empty disables publishing.
    pub root_ca: String,
    /// The PEM private key for one of the `root_ca` certificates, used to sign CSRs. Empty disables signing.
    #[serde(skip_serializing)]
    pub signing_key: Secret,
    /// A CA that can be rotated at runtime. Overrides `root_ca` and `signing_key`.
    #[serde(skip)]
    pub rotating_ca: Option<watch::Receiver<ClusterCa>>,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            cluster_cidrs: vec!["10.244.0.0/16".parse().expect("a constant CIDR parses")],
            node_cidr_prefix: api::Family::V4.node_prefix(),
            node_cidr_prefix_ipv6: api::Family::V6.node_prefix(),
            node_grace_seconds: client::timers::NODE_GRACE.as_secs(),
            node_startup_grace_seconds: 60,
            node_eviction: NodeEviction::default(),
            node_period_seconds: client::timers::NODE_CHECK_INTERVAL.as_secs(),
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

/// An invalid controller configuration.
#[derive(Debug, thiserror::Error)]
pub enum OptionsError {
    /// The node CIDR prefix length does not fit the cluster CIDR.
    #[error("nodeCidrPrefix {prefix} must lie between the prefix of {cluster} and {max}")]
    NodePrefix {
        /// The configured prefix length.
        prefix: u8,
        /// The cluster CIDR.
        cluster: IpNet,
        /// The longest usable prefix length.
        max: u8,
    },
    /// There is no cluster CIDR, or more than one in an IP family.
    #[error("clusterCidrs must be one CIDR, or one of each address family")]
    Families,
    /// The CA cannot be used for signing.
    #[error("signingKey does not match rootCa")]
    Authority(#[from] AuthorityError),
    /// An eviction rate or threshold is out of range.
    #[error(
        "the rates of nodeEviction must not be negative, and its unhealthyZoneThreshold must lie between 0 and 1"
    )]
    NodeEviction,
    /// The named setting is zero but must be positive.
    #[error("{0} must be at least 1")]
    Zero(&'static str),
}

impl Options {
    /// Returns a receiver for the current cluster CA and its rotations.
    pub(crate) fn ca(&self) -> watch::Receiver<ClusterCa> {
        let fixed = || ClusterCa { certificates: self.root_ca.clone(), key: self.signing_key.clone() };
        self.rotating_ca.clone().unwrap_or_else(|| watch::channel(fixed()).1)
    }

    /// Calls `handler` whenever the cluster CA changes, until shutdown.
    pub(crate) fn on_ca_change(&self, context: &client::Context, handler: impl Fn() + Send + 'static) {
        let Some(mut ca) = self.rotating_ca.clone() else { return };
        ca.mark_unchanged();
        context.spawn(async move {
            while ca.changed().await.is_ok() {
                handler();
            }
        });
    }

    /// Returns the node CIDR prefix length for a cluster CIDR's family.
    pub(crate) fn node_prefix(&self, cluster: IpNet) -> u8 {
        if cluster.addr().is_ipv4() { self.node_cidr_prefix } else { self.node_cidr_prefix_ipv6 }
    }

    /// Validates the options, returning the first error.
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
    fn invalid_settings_are_rejected() {
        assert!(Options::default().validate().is_ok());
        assert!(Options { node_cidr_prefix: 8, ..Options::default() }.validate().is_err());
        assert!(Options { node_period_seconds: 0, ..Options::default() }.validate().is_err());
    }
}
