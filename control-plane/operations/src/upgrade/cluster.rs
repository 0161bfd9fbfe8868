//! The server and node state that upgrade decisions depend on.

use std::collections::BTreeMap;

use api::protected::{Protected, SERVERS};
use client::{Client, refs};
use k8s_openapi::api::{
    coordination::v1::Lease,
    core::v1::{self, ConfigMap},
};

use super::Machine;
use crate::join::{cluster_info, server::Servers};

/// A snapshot of the cluster's servers and nodes.
#[derive(Clone, Debug, Default)]
pub struct Cluster {
    /// The members of the store that have started at least once.
    pub servers: BTreeMap<Machine, Server>,
    /// The Nodes.
    pub nodes: BTreeMap<Machine, Node>,
}

/// The state of a server.
#[derive(Clone, Copy, Debug)]
pub struct Server {
    /// Whether the server is a Raft voter.
    pub votes: bool,
    /// Whether the server is the Raft leader.
    pub leads: bool,
    /// Whether the server renews its Lease and accepts connections.
    pub is_live: bool,
}

/// The state of a node.
#[derive(Clone, Debug)]
pub struct Node {
    /// Whether the `Ready` condition is true.
    pub is_ready: bool,
    /// CPU architecture in Kubernetes notation, such as `amd64`.
    pub architecture: String,
}

impl Cluster {
    /// Builds a snapshot from the store members, their Leases, the `cluster-info` ConfigMap and the Nodes.
    pub async fn observe(client: &Client, members: &Servers) -> Result<Self, client::Error> {
        let selector = format!("{}=true", api::identity::SERVER_LEASE);
        let leases = client.list_protected::<Lease>(&SERVERS, &selector).await?;
        let nodes: Vec<v1::Node> = client.all().list().await?;
        let published = live_addresses(&cluster_info::read(client).await?);
        let is_live = |name: &str| {
            let lease = leases.iter().find(|lease| refs::name::<Lease>(lease) == format!("kontiki-{name}"));
            let address =
                lease.and_then(|lease| lease.metadata.annotations.as_ref()?.get("kontiki.io/address"));
            address.is_some_and(|address| published.contains(address))
        };
        let servers = members.servers.iter().filter(|member| !member.name.is_empty()).map(|member| {
            let server = Server { votes: member.votes, leads: member.leads, is_live: is_live(&member.name) };
            (Machine::server(&member.name), server)
        });
        let nodes = nodes.iter().map(|node| {
            let system = node.status.as_ref().and_then(|status| status.node_info.as_ref());
            let architecture = system.map(|system| system.architecture.clone()).unwrap_or_default();
            (Machine::node(refs::name(node)), Node { is_ready: client::nodes::is_ready(node), architecture })
        });
        Ok(Self { servers: servers.collect(), nodes: nodes.collect() })
    }

    /// Whether the machine is still in the cluster.
    pub fn has(&self, machine: &Machine) -> bool {
        self.servers.contains_key(machine) || self.nodes.contains_key(machine)
    }

    /// Whether `machine` is a live server or a ready node.
    pub(super) fn is_up(&self, machine: &Machine) -> bool {
        self.servers.get(machine).is_some_and(|server| server.is_live)
            || self.nodes.get(machine).is_some_and(|node| node.is_ready)
    }

    /// Returns the number of voting servers.
    pub fn voters(&self) -> usize {
        self.servers.values().filter(|server| server.votes).count()
    }

    /// Returns whether the server `machine` can restart without loss of quorum. With one or two voters, a
    /// restart always loses quorum, so the only requirement is that the other voter, if there is one, is
    /// live.
    pub(super) fn can_spare(&self, machine: &Machine) -> bool {
        if !self.servers.get(machine).is_some_and(|server| server.votes && server.is_live) {
            return true;
        }
        let others = self.servers.values().filter(|server| server.votes && server.is_live).count() - 1;
        others > self.voters() / 2 || others + 1 == self.voters()
    }
}

/// The addresses of the live servers in the ConfigMap `cluster-info`.
pub(super) fn live_addresses(cluster_info: &Protected<ConfigMap>) -> Vec<String> {
    // Only this field is decoded: a newer server may publish settings that this version rejects.
    #[derive(serde::Deserialize)]
    struct Published {
        servers: Vec<String>,
    }
    let settings = cluster_info.data.as_ref().and_then(|data| data.get("settings"));
    let published = settings.and_then(|text| api::json::from_str::<Published>(text).ok());
    published.map(|published| published.servers).unwrap_or_default()
}
