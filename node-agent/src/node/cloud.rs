//! Node integration with an external cloud-controller-manager.

use k8s_openapi::api::core::v1::{NodeAddress, NodeStatus, Taint};

use crate::options::Options;

/// The annotation that tells the cloud provider which addresses to use as node IPs.
pub const PROVIDED_NODE_IP: &str = "alpha.kubernetes.io/provided-node-ip";

/// The value of [`PROVIDED_NODE_IP`].
pub fn provided_node_ip(options: &Options) -> Option<String> {
    options.external_cloud_provider.then(|| options.node_ips().join(","))
}

/// Returns the taint that keeps pods off a new Node until the cloud provider initializes it.
pub fn taint(options: &Options) -> Option<Taint> {
    options.external_cloud_provider.then(|| Taint {
        key: "node.cloudprovider.kubernetes.io/uninitialized".into(),
        value: Some("true".into()),
        effect: "NoSchedule".into(),
        time_added: None,
    })
}

/// Returns the existing addresses if the cloud provider owns them. The agent sets only the initial addresses,
/// which the cloud controller may need to start.
pub fn addresses(options: &Options, last: &NodeStatus) -> Option<Vec<NodeAddress>> {
    last.addresses.clone().filter(|known| options.external_cloud_provider && !known.is_empty())
}
