//! A simulated node machine and its restartable agent.

use std::future::pending;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use api::{objects::Objects, protected::SERVER_ENDPOINTS};
use async_trait::async_trait;
use client::Informers;
use client::grpc::{ClientTls, Remote};
use futures::FutureExt as _;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use node_agent::{Agent, Neighbor, Prober, backup::Engine};
use node_sim::{Disk, Machine, Watches};
use operations::{identity::Guard, join::maintenance};
use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;

use super::limits::{NODES_MAX, SERVER_LIST_MS};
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
    /// Whether each node shares a machine with the server of the same index, as
    /// [`FaultTarget::Machine`](super::FaultTarget::Machine) assumes. The agent then follows the server list, and
    /// leaves the server of a neighbor that it cannot reach.
    pub shares_machine: bool,
    servers: usize,
    connection: Arc<Mutex<Option<Remote>>>,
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
    index_at(at).map(name)
}

fn index_at(at: IpAddr) -> Option<usize> {
    (0..NODES_MAX).find(|index| address(*index) == at)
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
            shares_machine: false,
            servers,
            connection: Arc::default(),
            data_dir,
            updates,
        }
    }

    /// Starts the agent.
    pub fn start(&mut self, world: &mut World) {
        self.is_up = true;
        let (machine, servers, updates) = (self.machine.clone(), self.servers, self.updates.clone());
        let (data_dir, engine) = (self.data_dir.clone(), self.volume_engine.clone());
        let (connection, shares_machine) = (self.connection.clone(), self.shares_machine);
        world.spawn(self.host, || {
            Box::pin(async move {
                // Like a real node, the agent starts again after a restore.
                let ended = loop {
                    let remote = connection.lock().insert(server::remote(0..servers)).clone();
                    let mut objects: Arc<dyn Objects> = Arc::new(remote.clone());
                    let mut restored = pending().boxed();
                    if let Some(data_dir) = &data_dir {
                        let guard = Guard::new(objects, data_dir, machine.name());
                        restored = guard.restored().boxed();
                        objects = Arc::new(guard);
                    }
                    let (engine, ping) =
                        (engine.clone(), Arc::new(Ping(shares_machine.then(|| remote.clone()))));
                    let mut tasks = JoinSet::new();
                    if shares_machine {
                        tasks.spawn(follow_server_list(remote, servers));
                    }
                    let prepare = Box::new(move |agent: Agent| {
                        engine.into_iter().fold(agent.with_prober(ping), Agent::with_volume_engine)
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
        world.enter(self.host, || drop(self.connection.lock().take()));
        world.kill(self.host);
    }

    /// Makes a running agent fail over until it uses the server with this index.
    pub fn move_to(&self, world: &mut World, server: usize) {
        let others = (0..self.servers).filter(|other| *other != server).map(server::address);
        // Each round moves the agent at least one step along its list.
        let rounds = others.cycle().take(self.servers * (self.servers - 1));
        if let Some(remote) = &*self.connection.lock() {
            world.enter(self.host, || rounds.for_each(|address| remote.avoid(address)));
        }
    }

    pub(super) fn take_updates(&self) -> NodeUpdates {
        std::mem::take(&mut self.updates.lock())
    }
}

/// Restricts `remote` to the servers that the `kubernetes` Service lists, as a node that has joined does.
async fn follow_server_list(remote: Remote, servers: usize) {
    let informers = Informers::new(Arc::new(remote.clone()), CancellationToken::new());
    // The addresses do not use TLS.
    let (slices, tls) =
        (informers.get::<EndpointSlice>(), ClientTls::new(Vec::new(), Vec::new(), Vec::new()));
    let (mut listed, mut applied) = (server::urls((0..servers).map(server::address)), Vec::new());
    loop {
        if listed != applied && !listed.is_empty() {
            remote.replace(&listed, &tls).expect("the addresses are valid");
            applied = listed;
        }
        tokio::time::sleep(Duration::from_millis(SERVER_LIST_MS)).await;
        let addresses = slices.protected(&SERVER_ENDPOINTS).map(|slice| maintenance::servers(&slice));
        listed = server::urls(addresses.iter().flatten().map(SocketAddr::ip));
    }
}

/// Probes neighbors over the simulated network. Holds the agent's connection if the neighbors run servers.
struct Ping(Option<Remote>);

#[async_trait]
impl Prober for Ping {
    async fn reaches(&self, neighbor: &Neighbor) -> bool {
        network::round_trip(neighbor.address.ip())
    }

    fn lost(&self, neighbor: &Neighbor) {
        if let (Some(remote), Some(index)) = (&self.0, index_at(neighbor.address.ip())) {
            remote.avoid(server::address(index));
        }
    }
}
