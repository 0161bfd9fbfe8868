//! A simulated node machine and its restartable agent.

use std::future::pending;
use std::net::{IpAddr, Ipv4Addr};
use std::path::PathBuf;
use std::sync::Arc;

use async_trait::async_trait;
use futures::FutureExt as _;
use node_agent::{Agent, Neighbor, Prober, backup::Engine};
use node_sim::{Disk, Machine, Watches};
use operations::identity::Guard;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use super::limits::NODES_MAX;
use super::{HostId, World, ambient, network, server};

/// A node's machine.
pub struct Node {
    /// The node's host in the [`World`].
    pub host: HostId,
    /// The name of the Node object.
    pub name: String,
    /// The node's containers and disk.
    pub machine: Machine,
    /// Whether the node agent is running.
    pub is_up: bool,
    /// Enables volume backups at the next start. The machine needs a disk.
    pub volume_engine: Option<Arc<dyn Engine>>,
    servers: usize,
    data_dir: Option<PathBuf>,
    updates: Arc<Mutex<NodeUpdates>>,
}

/// What happened on a node since the simulation driver last polled it.
#[derive(Default)]
pub(super) struct NodeUpdates {
    /// Sandbox and container start and stop events.
    pub events: Vec<String>,
    /// The reason if the agent exited unexpectedly.
    pub ended: Option<String>,
}

fn address(index: usize) -> IpAddr {
    Ipv4Addr::new(10, 0, 1, 1 + index as u8).into()
}

fn name(index: usize) -> String {
    format!("node-{index}")
}

/// Returns the name of the node with this address.
pub fn name_at(at: IpAddr) -> Option<String> {
    (0..NODES_MAX).find(|index| address(*index) == at).map(name)
}

impl Node {
    /// Adds the node's host to `world` without starting the agent.
    pub fn new(world: &mut World, index: usize, servers: usize, disk: Option<Disk>) -> Self {
        let (host, updates) = (world.add(address(index)), Arc::<Mutex<NodeUpdates>>::default());
        let data_dir = disk.as_ref().map(|disk| disk.root_dir.clone());
        let mut options = node_sim::Options::new(name(index), address(index));
        options.disk = disk;
        let machine = Machine::new(options);
        let ours = updates.clone();
        machine.observe(move |event: &node_sim::Event| {
            let pod = &event.pod;
            let line = || format!("{}/{} {} {:?}", pod.namespace, pod.name, pod.uid, event.kind);
            ambient::measured(|| ours.lock().events.push(line()));
        });
        Self {
            host,
            name: name(index),
            machine,
            is_up: false,
            volume_engine: None,
            servers,
            data_dir,
            updates,
        }
    }

    /// Starts the agent.
    pub fn start(&mut self, world: &mut World) {
        self.is_up = true;
        let (machine, servers, updates) = (self.machine.clone(), self.servers, self.updates.clone());
        let (data_dir, engine) = (self.data_dir.clone(), self.volume_engine.clone());
        world.spawn(self.host, || {
            Box::pin(async move {
                // Like a real node, the agent starts again after a restore.
                let ended = loop {
                    let (mut objects, mut restored) = (server::client(0..servers), pending().boxed());
                    if let Some(data_dir) = &data_dir {
                        let guard = Guard::new(objects, data_dir, machine.name());
                        restored = guard.restored().boxed();
                        objects = Arc::new(guard);
                    }
                    let engine = engine.clone();
                    let prepare = Box::new(move |agent: Agent| {
                        engine.into_iter().fold(agent.with_prober(Arc::new(Ping)), Agent::with_volume_engine)
                    });
                    let stop = CancellationToken::new();
                    let mut agent = machine.run_agent_with(objects, Watches::Own, stop.clone(), prepare);
                    tokio::select! {
                        biased;
                        ended = &mut agent => break ended,
                        () = restored => stop.cancel(),
                    }
                    if let ended @ Err(_) = agent.await {
                        break ended;
                    }
                };
                updates.lock().ended = Some(format!("{ended:?}"));
            })
        });
    }

    /// Kills the agent. Containers keep running.
    pub fn kill(&mut self, world: &mut World) {
        self.is_up = false;
        world.kill(self.host);
    }

    pub(super) fn take_updates(&self) -> NodeUpdates {
        std::mem::take(&mut self.updates.lock())
    }
}

/// Probes neighbors over the simulated network.
struct Ping;

#[async_trait]
impl Prober for Ping {
    async fn reaches(&self, neighbor: &Neighbor) -> bool {
        network::round_trip(neighbor.address.ip())
    }
}
