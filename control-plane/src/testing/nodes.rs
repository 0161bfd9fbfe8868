//! The simulated nodes of a test cluster.

use std::{net::Ipv4Addr, sync::Arc};

use api::objects::Objects;
use client::{Informers, grpc::Remote};
use k8s_openapi::api::core::v1::Node;
use tokio::task::JoinSet;
use tokio_util::sync::{CancellationToken, DropGuard};

use super::{
    Error, limits,
    simulated::{self, Machine, Watches},
    wait_for,
};
use crate::ControlPlane;

/// The range that RFC 2544 reserves for benchmarks, so no real machine has these addresses.
const FIRST_ADDRESS: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 0);

/// Connects the node with the given name to the servers.
type Connect = fn(&[ControlPlane], &str) -> Result<Arc<dyn Objects>, Error>;

/// The node agents. Dropping this stops them.
pub(super) struct Nodes {
    _agents: JoinSet<()>,
    _stop: DropGuard,
}

impl Nodes {
    /// Starts `count` nodes, and waits until pods can be scheduled on all of them.
    pub(super) async fn start(servers: &[ControlPlane], count: u32, connect: Connect) -> Result<Self, Error> {
        if count > limits::NODES_MAX {
            return Err(Error::TooManyNodes);
        }
        let stop = CancellationToken::new();
        let guard = stop.clone().drop_guard();
        let (mut agents, mut shared) = (JoinSet::new(), None);
        for number in 1..=count {
            let address = Ipv4Addr::from_bits(FIRST_ADDRESS.to_bits() + number);
            let machine = Machine::new(simulated::Options::new(format!("node-{number}"), address.into()));
            let objects = connect(servers, machine.name())?;
            let informers = shared.get_or_insert_with(|| Informers::new(Arc::clone(&objects), stop.clone()));
            let (watches, stop) = (Watches::Shared(informers.clone()), stop.clone());
            agents.spawn(async move {
                if let Err(error) = machine.run_agent(objects, watches, stop).await {
                    tracing::error!(node = machine.name(), %error, "a simulated node failed");
                }
            });
        }
        if count > 0 {
            let client = &servers[0].client();
            let are_ready = move || async move {
                let nodes = client.all::<Node>().list().await.ok()?;
                (nodes.iter().filter(|node| takes_pods(node)).count() >= count as usize).then_some(())
            };
            wait_for("the nodes to be ready", are_ready).await?;
        }
        Ok(Self { _agents: agents, _stop: guard })
    }
}

/// Connects with the node's identity. The connection fails over between the servers.
pub(super) fn connect(servers: &[ControlPlane], node: &str) -> Result<Arc<dyn Objects>, Error> {
    let pki = servers[0].pki();
    let tls = pki.client_tls(&api::identity::node_user(node), &["system:nodes"])?;
    let urls: Vec<String> = servers.iter().map(ControlPlane::url).collect();
    Ok(Arc::new(Remote::connect(&urls, &tls).map_err(|why| Error::Client(why.into()))?))
}

/// Opens an in-memory connection to the first server with the node's identity.
pub(super) fn connect_in_memory(servers: &[ControlPlane], node: &str) -> Result<Arc<dyn Objects>, Error> {
    let (user, groups) = (api::identity::node_user(node), vec!["system:nodes".to_owned()]);
    let caller = registry::Caller { user, groups, ..Default::default() };
    Ok(Arc::new(Remote::from_channel(servers[0].api().local_channel(caller))))
}

/// Returns whether a node is ready and has no taints. A new node keeps the `not-ready` taint until the node
/// lifecycle controller has observed that it is ready.
fn takes_pods(node: &Node) -> bool {
    let taints = node.spec.as_ref().and_then(|spec| spec.taints.as_deref()).unwrap_or_default();
    taints.is_empty() && client::nodes::is_ready(node)
}
