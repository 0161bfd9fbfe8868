//! The endpoints of a local cluster, read from its `cluster.json`.

use std::net::{Ipv4Addr, SocketAddr};

use anyhow::Context as _;
use harness::Cluster;
use serde_json::Value;

/// The endpoints of the first server and the first node.
pub struct Listeners {
    /// The API address that nodes use.
    pub api: SocketAddr,
    /// The etcd API of the store.
    pub store: SocketAddr,
    /// The store's peer address.
    pub peer: SocketAddr,
    /// The console port. It is open if the binary includes the console and no other server bound it first.
    pub console_port: u16,
    /// The node's agent.
    pub agent: SocketAddr,
    /// The node's network namespace.
    pub namespace: String,
    /// The node's name.
    pub node: String,
}

impl Listeners {
    /// Reads the endpoints of a cluster, which must have a node.
    pub fn of(cluster: &Cluster) -> anyhow::Result<Self> {
        let plan: Value = cluster.plan()?;
        let text =
            |place: &str| plan.pointer(place).and_then(Value::as_str).with_context(|| place.to_owned());
        let port = |place: &str| {
            let port = plan.pointer(place).and_then(Value::as_u64).and_then(|port| u16::try_from(port).ok());
            port.with_context(|| place.to_owned())
        };
        let segment: ipnet::Ipv4Net = text("/segment/subnet")?.parse()?;
        let gateway = segment.hosts().next().context("the segment has no address")?;
        Ok(Self {
            api: (gateway, port("/servers/0/apiPort")?).into(),
            store: (Ipv4Addr::LOCALHOST, port("/servers/0/etcdPort")?).into(),
            peer: (Ipv4Addr::LOCALHOST, port("/servers/0/peerPort")?).into(),
            console_port: port("/consolePort")?,
            agent: (text("/agents/0/address")?.parse::<Ipv4Addr>()?, port("/agents/0/port")?).into(),
            namespace: text("/agents/0/namespace")?.to_owned(),
            node: text("/agents/0/name")?.to_owned(),
        })
    }
}
