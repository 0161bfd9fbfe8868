//! What an upgrade needs to know of the cluster's servers and nodes.

use std::collections::BTreeMap;

use serde_json::Value;

use super::Machine;
use crate::join::server::Servers;

/// The servers and nodes, at one moment.
#[derive(Clone, Debug, Default)]
pub struct Cluster {
    /// The members of the store that have started at least once.
    pub servers: BTreeMap<Machine, Server>,
    /// The Nodes.
    pub nodes: BTreeMap<Machine, Node>,
}

/// One of its servers.
#[derive(Clone, Copy, Debug)]
pub struct Server {
    /// Whether it counts for the quorum.
    pub votes: bool,
    /// Whether it leads the store.
    pub leads: bool,
    /// Whether it renews its Lease and takes connections.
    pub is_live: bool,
}

/// One of its nodes.
#[derive(Clone, Debug)]
pub struct Node {
    /// Its condition `Ready`.
    pub is_ready: bool,
    /// As Kubernetes spells it, such as `amd64`.
    pub architecture: String,
}

impl Cluster {
    /// From the members of the store, the Leases of `kube-system`, the ConfigMap `cluster-info` and the Nodes.
    pub fn new(members: &Servers, leases: &[Value], cluster_info: &Value, nodes: &[Value]) -> Self {
        let published = live_addresses(cluster_info);
        let is_live = |name: &str| {
            let lease = leases.iter().find(|lease| api::meta::name(lease) == format!("kontiki-{name}"));
            let address = lease.and_then(|lease| api::meta::annotation(lease, "kontiki.io/address"));
            address.is_some_and(|address| published.iter().any(|live| live == address))
        };
        let servers = members.servers.iter().filter(|member| !member.name.is_empty()).map(|member| {
            let server = Server { votes: member.votes, leads: member.leads, is_live: is_live(&member.name) };
            (Machine::server(&member.name), server)
        });
        let nodes = nodes.iter().map(|node| {
            let mut conditions = node["status"]["conditions"].as_array().into_iter().flatten();
            let is_ready =
                conditions.any(|condition| condition["type"] == "Ready" && condition["status"] == "True");
            let architecture =
                node["status"]["nodeInfo"]["architecture"].as_str().unwrap_or_default().to_owned();
            (Machine::node(api::meta::name(node)), Node { is_ready, architecture })
        });
        Self { servers: servers.collect(), nodes: nodes.collect() }
    }

    /// Whether the machine is still in the cluster.
    pub fn has(&self, machine: &Machine) -> bool {
        self.servers.contains_key(machine) || self.nodes.contains_key(machine)
    }

    /// Whether it is a server that is live or a node that is ready.
    pub(super) fn is_up(&self, machine: &Machine) -> bool {
        self.servers.get(machine).is_some_and(|server| server.is_live)
            || self.nodes.get(machine).is_some_and(|node| node.is_ready)
    }

    /// How many servers count for the quorum.
    pub fn voters(&self) -> usize {
        self.servers.values().filter(|server| server.votes).count()
    }

    /// Whether this server may restart. One or two voters can never spare one, so there it is enough that the other is live.
    pub(super) fn can_spare(&self, machine: &Machine) -> bool {
        if !self.servers.get(machine).is_some_and(|server| server.votes && server.is_live) {
            return true;
        }
        let others = self.servers.values().filter(|server| server.votes && server.is_live).count() - 1;
        others > self.voters() / 2 || others + 1 == self.voters()
    }
}

/// The addresses of the live servers in the ConfigMap `cluster-info`.
pub(super) fn live_addresses(cluster_info: &Value) -> Vec<String> {
    let settings = cluster_info["data"]["settings"].as_str().unwrap_or_default();
    let mut settings: BTreeMap<String, Value> = serde_json::from_str(settings).unwrap_or_default();
    settings.remove("servers").and_then(|servers| serde_json::from_value(servers).ok()).unwrap_or_default()
}

/// Where that ConfigMap is.
pub(super) fn cluster_info() -> api::objects::Target {
    api::objects::Target::new(
        api::GroupVersionResource::new("", "v1", "configmaps"),
        "kube-public",
        "cluster-info",
    )
}
