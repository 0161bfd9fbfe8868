//! The simulated cluster as the simulation driver sees it: hosts, virtual time and per-step checks.

use std::collections::BTreeMap;
use std::fmt;
use std::net::Ipv4Addr;
use std::path::Path;
use std::sync::Arc;

use api::Status;
use api::objects::Objects;
use node_sim::PodRef;
use rand::SeedableRng;
use rand::rngs::StdRng;
use store::{Sizes, engine::Engine};
use tokio::sync::oneshot;

use super::faults::Repair;
use super::limits::{CA_BYTES, CALL_MS, CONTAINERS_MS, FLUSH_MS, SAMPLE_MS};
use super::server::{self, Server};
use super::{Coverage, Failure, HostId, Node, PANIC, Program, Trace, World, log, record_first_panic, system};

/// Observes state that is not visible through the API. Its methods run on the simulated host that runs the
/// test workloads.
pub trait Observer {
    /// Called when a fault starts or ends.
    fn disturbed(&self, has_started: bool);
    /// Reports the pods that have running containers on `node`.
    fn running(&self, node: &str, pods: Vec<PodRef>);
    /// Returns the detected failure, if any. The simulation polls this regularly and stops at the first
    /// failure.
    fn failure(&self) -> Option<Failure>;
}

/// Simulated hosts. Time passes only during calls such as [`pass`](Self::pass).
pub struct Cluster {
    /// Processes, clocks and the network.
    pub world: World,
    /// The control plane's machines.
    pub servers: Vec<Server>,
    /// The worker machines.
    pub nodes: Vec<Node>,
    /// Other processes, such as the controllers under test.
    pub programs: Vec<Program>,
    /// The host that runs the workloads and sends the simulation driver's requests.
    pub clients: HostId,
    /// One administrator client per server.
    pub admins: Vec<Arc<dyn Objects>>,
    /// Checks invariants while time passes.
    pub observer: Option<Box<dyn Observer>>,
    /// Scheduled repairs of active faults, keyed by time and sequence number.
    pub(super) repairs: BTreeMap<(u64, u64), Vec<Repair>>,
    pub(super) strikes: u64,
    /// The simulation driver's random number generator.
    pub chance: StdRng,
    /// The simulation events recorded so far.
    pub trace: Trace,
    /// Counts of faults and other events.
    pub coverage: Coverage,
    verbose: bool,
}

impl Cluster {
    /// Creates the machines of a new cluster, with their files in `directory`.
    pub fn new(
        seed: u64,
        count: usize,
        nodes: usize,
        sizes: Sizes,
        directory: &Path,
        verbose: bool,
    ) -> Result<Self, Failure> {
        let mut world = World::new(seed);
        generate_cluster_keys(&directory.join("pki"))?;
        let servers: Vec<_> =
            (0..count).map(|index| Server::new(&mut world, index, count, sizes, directory)).collect();
        let nodes = (0..nodes).map(|index| Node::new(&mut world, index, count, None)).collect();
        for server in &servers {
            operations::lineage::create(&server.options.data_dir).map_err(Failure::setup)?;
        }
        Ok(Self::of(world, servers, nodes, seed, verbose))
    }

    /// Starts all servers and nodes.
    pub fn start(&mut self) {
        self.servers.iter_mut().for_each(|server| server.start(&mut self.world));
        self.nodes.iter_mut().for_each(|node| node.start(&mut self.world));
        let count = self.servers.len();
        self.admins =
            self.world.enter(self.clients, || (0..count).map(|index| server::client([index])).collect());
    }

    /// Derives all further randomness from this seed.
    pub fn reseed(&mut self, seed: u64) {
        system::seed(!seed);
        rand::rng().reseed().expect("the simulated source never fails");
        self.world.network().reseed(seed);
        self.chance = StdRng::seed_from_u64(!seed);
    }

    /// Creates a cluster from existing servers and nodes, and adds the client host.
    pub fn of(mut world: World, servers: Vec<Server>, nodes: Vec<Node>, seed: u64, verbose: bool) -> Self {
        record_first_panic();
        let clients = world.add(Ipv4Addr::new(10, 0, 2, 1).into());
        world.spawn(clients, || Box::pin(async {}));
        Self {
            world,
            servers,
            nodes,
            clients,
            admins: Vec::new(),
            programs: Vec::new(),
            observer: None,
            repairs: BTreeMap::new(),
            strikes: 0,
            chance: StdRng::seed_from_u64(seed),
            trace: Trace::new(verbose),
            coverage: Coverage::default(),
            verbose,
        }
    }

    /// Simulated time since the cluster was created.
    pub fn now_ms(&self) -> u64 {
        self.world.now_ms()
    }

    /// Adds an event to the trace.
    pub fn note(&mut self, event: fmt::Arguments<'_>) {
        self.trace.note(self.world.now_ms(), event);
    }

    /// Prints a line in a verbose run without adding it to the trace. Use this for values that are not
    /// deterministic, such as memory sizes, which vary with logging.
    pub fn remark(&self, remark: fmt::Arguments<'_>) {
        if self.verbose {
            println!("{:>6} {remark}", self.now_ms());
        }
    }

    pub(super) fn notify(&mut self, notify: impl FnOnce(&dyn Observer)) {
        if let Some(observer) = self.observer.as_deref() {
            self.world.enter(self.clients, || notify(observer));
        }
    }

    /// Returns the server that considers itself the store leader. If several do, returns the one with the
    /// highest term.
    pub fn store_leader(&self) -> Option<usize> {
        let term = |(index, server): (usize, &Server)| {
            let leadership = server.store()?.leadership_now();
            leadership.is_self.then_some((leadership.term.0, index))
        };
        self.servers.iter().enumerate().filter_map(term).max().map(|(_, index)| index)
    }

    /// The newest revision of the store.
    pub fn revision(&self) -> i64 {
        let revisions = self.servers.iter().filter_map(|server| Some(server.store()?.revision().0));
        revisions.max().unwrap_or(0)
    }

    /// Flushes the storage engines, emulating RocksDB's background flushes.
    pub fn flush(&mut self) {
        for server in &self.servers {
            self.world
                .enter(server.host, || server.engine.flush().expect("the in-memory engine cannot fail"));
        }
    }

    /// Advances virtual time by `ms` milliseconds.
    pub fn pass(&mut self, ms: u64) -> Result<(), Failure> {
        (0..ms).try_for_each(|_| self.step())
    }

    /// Advances time until `condition` returns true or `within_ms` elapses. Returns whether the condition was
    /// met.
    pub fn until(
        &mut self,
        within_ms: u64,
        mut condition: impl FnMut(&mut Self) -> Result<bool, Failure>,
    ) -> Result<bool, Failure> {
        let deadline = self.now_ms() + within_ms;
        while !condition(self)? {
            if self.now_ms() >= deadline {
                return Ok(false);
            }
            self.pass(SAMPLE_MS)?;
        }
        Ok(true)
    }

    /// Runs `work` on the clients' host and advances time until it completes. Fails after `within_ms`.
    pub fn wait<T: Send + 'static>(
        &mut self,
        what: &str,
        within_ms: u64,
        work: impl Future<Output = T> + Send + 'static,
    ) -> Result<T, Failure> {
        let (sender, mut receiver) = oneshot::channel();
        self.world.spawn(self.clients, || Box::pin(async move { drop(sender.send(work.await)) }));
        for _ in 0..within_ms {
            self.step()?;
            if let Ok(done) = receiver.try_recv() {
                return Ok(done);
            }
        }
        Err(Failure::new("liveness", format!("{what} took more than {within_ms} ms")))
    }

    /// Calls a server that should be available, retrying until it succeeds or times out.
    pub fn call<T: Send + 'static, F: Future<Output = Result<T, Status>> + Send>(
        &mut self,
        what: &str,
        server: usize,
        call: impl Fn(Arc<dyn Objects>) -> F + Send + 'static,
    ) -> Result<T, Failure> {
        let objects = self.admins[server].clone();
        self.wait(what, CALL_MS, async move {
            loop {
                let response = call(objects.clone());
                if let Ok(response) = response.await {
                    return response;
                }
                tokio::time::sleep(std::time::Duration::from_millis(SAMPLE_MS)).await;
            }
        })
    }

    /// Tells the observer which containers really run on a node.
    fn report_containers(&mut self, index: usize) {
        let (name, running) = (self.nodes[index].name.clone(), self.nodes[index].machine.running());
        self.notify(|observer| observer.running(&name, running));
    }

    fn step(&mut self) -> Result<(), Failure> {
        self.repair_until(self.now_ms());
        self.world.step(log::running);
        for index in 0..self.nodes.len() {
            let updates = self.nodes[index].take_updates();
            if let Some(why) = updates.ended {
                return Err(Failure::new(
                    "ended",
                    format!("the agent of node-{index} exited unexpectedly: {why}"),
                ));
            }
            if !updates.events.is_empty() {
                updates.events.iter().for_each(|event| self.note(format_args!("node-{index}: {event}")));
                self.report_containers(index);
            }
        }
        if self.now_ms().is_multiple_of(SAMPLE_MS) { self.sample() } else { Ok(()) }
    }

    fn sample(&mut self) -> Result<(), Failure> {
        if let Some(panic) = PANIC.get() {
            return Err(Failure::new("panic", panic));
        }
        if let Some((name, why)) = self
            .servers
            .iter()
            .filter(|server| !server.may_end)
            .find_map(|server| Some((&server.name, server.ended()?)))
        {
            return Err(Failure::new("ended", format!("{name} exited unexpectedly: {why}")));
        }
        if self.now_ms().is_multiple_of(CONTAINERS_MS) {
            (0..self.nodes.len()).for_each(|node| self.report_containers(node));
            self.remark(format_args!("the store is at revision {}", self.revision()));
        }
        if self.now_ms().is_multiple_of(FLUSH_MS) {
            self.flush();
        }
        let mut failure = None;
        self.notify(|observer| failure = observer.failure());
        failure.map_or(Ok(()), Err)
    }
}

/// Generates the cluster keys. They come from the crypto library's own RNG and so differ between runs of the
/// same seed. The CA certificate is padded to a fixed size, so that its varying length does not affect the
/// run.
pub fn generate_cluster_keys(directory: &Path) -> Result<(), Failure> {
    let ca = operations::pki::Pki::open(directory).map_err(Failure::setup)?.ca().to_owned();
    assert!(ca.len() <= CA_BYTES, "the CA certificate has {} bytes", ca.len());
    std::fs::write(directory.join("ca.crt"), format!("{ca:CA_BYTES$}")).map_err(Failure::setup)
}
