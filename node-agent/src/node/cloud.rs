//! Node integration with an external cloud-controller-manager.

use k8s_openapi::api::core::v1::{NodeAddress, NodeStatus, Taint};

use crate::{options::Options, pod::status::one_per_family};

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

/// Returns the host IPs of pods if the cloud provider owns the addresses. Internal addresses are preferred.
pub fn host_ips(options: &Options, status: &NodeStatus) -> Option<Vec<String>> {
    let mut known = addresses(options, status)?;
    known.retain(|address| matches!(address.type_.as_str(), "InternalIP" | "ExternalIP"));
    known.sort_by_key(|address| address.type_ != "InternalIP");
    let ips = one_per_family(known.into_iter().map(|address| address.address).collect(), None);
    (!ips.is_empty()).then_some(ips)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn pods_report_the_addresses_of_the_cloud_provider() {
        let known = [
            ("Hostname", "n"),
            ("ExternalIP", "192.0.2.1"),
            ("ExternalIP", "fd00::1"),
            ("InternalIP", "10.0.0.1"),
        ];
        let known = known.map(|(kind, address)| json!({"type": kind, "address": address}));
        let status = serde_json::from_value(json!({"addresses": known})).unwrap();
        let options = Options { external_cloud_provider: true, ..Options::default() };
        assert_eq!(host_ips(&options, &status).unwrap(), ["10.0.0.1", "fd00::1"]);
        assert_eq!(host_ips(&Options::default(), &status), None);
    }
}
