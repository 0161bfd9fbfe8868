//! What a Node leaves to a cloud-controller-manager, and what it tells it.

use k8s_openapi::api::core::v1::{NodeAddress, NodeStatus, Taint};

use crate::options::Options;

/// The annotation that tells the cloud which of the machine's addresses have to be the node's.
pub const PROVIDED_NODE_IP: &str = "alpha.kubernetes.io/provided-node-ip";

/// The value of [`PROVIDED_NODE_IP`].
pub fn provided_node_ip(options: &Options) -> Option<String> {
    options.external_cloud_provider.then(|| options.node_ips().join(","))
}

/// Keeps pods away from a new Node until the cloud has initialized it and takes the taint away.
pub fn taint(options: &Options) -> Option<Taint> {
    options.external_cloud_provider.then(|| Taint {
        key: "node.cloudprovider.kubernetes.io/uninitialized".into(),
        value: Some("true".into()),
        effect: "NoSchedule".into(),
        time_added: None,
    })
}

/// The addresses that have to stay. The agent writes only the first ones, by which the cloud's controller may have to run.
pub fn addresses(options: &Options, last: &NodeStatus) -> Option<Vec<NodeAddress>> {
    last.addresses.clone().filter(|known| options.external_cloud_provider && !known.is_empty())
}
