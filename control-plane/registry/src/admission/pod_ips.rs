//! The part of NodeRestriction that limits the pod IPs a node may report. NetworkPolicies and Services trust
//! these IPs.
//!
//! CNI plugins with their own IPAM ignore pod CIDRs, so only the CIDRs of nodes labeled [`BUILT_IN_NETWORK`]
//! are enforced. A node that removes its label still cannot claim an address in the CIDR of a labeled node.

use std::net::IpAddr;

use api::{
    Status,
    identity::{self, BUILT_IN_NETWORK},
    pointer::Pointer as _,
};
use ipnet::IpNet;
use serde::Deserialize;
use serde_json::Value;

use super::Request;
use crate::strategy::rules::{items, text};

/// Checks the addresses that a node adds to a pod's status. Existing ones stay valid when the node's network
/// changes.
pub(super) async fn check(request: &Request<'_>, pod: &Value) -> Result<(), Status> {
    let Some(node) = identity::node_of(&request.user().user, &request.user().groups) else { return Ok(()) };
    if !request.is_for("", "pods") || request.subresource() != "status" {
        return Ok(());
    }
    let known = request.old_object().map(addresses).unwrap_or_default();
    for address in addresses(pod).into_iter().filter(|address| !known.contains(address)) {
        let refuse =
            |why: &str| request.forbid(&format!("node {node:?} cannot report the pod IP {address}: {why}"));
        let ip = address.parse::<IpAddr>().map_err(|_| refuse("it is not an IP address"))?.to_canonical();
        if let Some(own) = request.find("", "nodes", "", node).await? {
            if is_in_pod_cidr(&own.json.bytes(), ip) {
                continue;
            }
            if is_built_in(&own.labels) && pod["spec"]["hostNetwork"] != true {
                return Err(refuse("it is outside the node's pod CIDRs"));
            }
        }
        for other in request.list_cached("", "nodes", "") {
            if is_built_in(&other.labels) && is_in_pod_cidr(&other.json.bytes(), ip) {
                return Err(refuse(&format!("it is in the pod CIDR of node {:?}", other.name)));
            }
        }
    }
    Ok(())
}

fn addresses(pod: &Value) -> Vec<&str> {
    let mut all = vec![text(pod, "/status/podIP")];
    all.extend(items(pod.at("/status/podIPs")).map(|entry| text(entry, "/ip")));
    all.retain(|address| !address.is_empty());
    all.dedup();
    all
}

fn is_built_in(labels: &[(String, String)]) -> bool {
    labels.iter().any(|(key, _)| key == BUILT_IN_NETWORK)
}

fn is_in_pod_cidr(node: &[u8], ip: IpAddr) -> bool {
    /// A Node without its status, which is the bulk of the object.
    #[derive(Deserialize)]
    struct Node {
        spec: Value,
    }
    let Ok(Node { spec }) = api::json::trusted::from_slice(node) else { return false };
    let cidrs = items(spec.get("podCIDRs")).chain(spec.get("podCIDR"));
    cidrs.filter_map(|cidr| cidr.as_str()?.parse::<IpNet>().ok()).any(|cidr| cidr.contains(&ip))
}
