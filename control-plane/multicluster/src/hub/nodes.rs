//! The addresses that the members have published for their nodes.

use std::net::{IpAddr, SocketAddr};

use client::{Client, Error, refs};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::{Cluster, names::member_of};

/// A leniently decoded [`crate::network::ClusterNetwork`], so that one member's malformed address cannot fail
/// every join.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
struct ClusterNetwork {
    metadata: ObjectMeta,
    spec: Value,
}

client::kind!(
    ClusterNetwork,
    "multicluster.kontiki.io",
    "v1alpha1",
    "clusternetworks",
    NamespaceResourceScope
);

/// Returns the members' WireGuard endpoints, as (member name, IP address).
pub(super) async fn addresses(client: &Client, members: &[Cluster]) -> Result<Vec<(String, IpAddr)>, Error> {
    let networks = crate::ignore_not_found(client.all::<ClusterNetwork>().list().await)?;
    let mut all = Vec::new();
    for network in &networks {
        let writer = member_of(refs::namespace(network));
        if let Some(member) = members.iter().find(|member| writer == Some(member.name.as_str())) {
            all.extend(endpoints(&network.spec).into_iter().map(|address| (member.name.clone(), address)));
        }
    }
    Ok(all)
}

fn endpoints(spec: &Value) -> Vec<IpAddr> {
    let nodes = spec["nodes"].as_array().into_iter().flatten();
    let texts = nodes.filter_map(|node| node["endpoints"].as_array()).flatten();
    texts.filter_map(|text| Some(text.as_str()?.parse::<SocketAddr>().ok()?.ip())).collect()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_malformed_endpoint_hides_no_other() {
        let spec = json!({"nodes": [{}, {"endpoints": ["nonsense", "192.0.2.1:51823"]}]});
        assert_eq!(endpoints(&spec), [IpAddr::from([192, 0, 2, 1])]);
    }
}
