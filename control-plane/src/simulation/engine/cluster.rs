//! The simulated cluster, as the driver sees it: hosts, time that it lets pass, and what is checked at every step.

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

/// Receives facts that the API does not show. Its methods run on the clients' host.
pub trait Observer {
    /// A fault has started or ended.
    fn disturbed(&self, has_started: bool);
    /// These pods have running containers on a node.
    fn running(&self, node: &str, pods: Vec<PodRef>);
    /// Polled regularly. A failure ends the run.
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
    /// The host of the workloads and of the driver's calls.
    pub clients: HostId,
    /// A client with all rights for each server.
    pub admins: Vec<Arc<dyn Objects>>,
    /// Checks invariants while time passes.
    pub observer: Option<Box<dyn Observer>>,
    /// The ends of the faults that are in force, by time and number.
    pub(super) repairs: BTreeMap<(u64, u64), Vec<Repair>>,
    pub(super) strikes: u64,
    /// The source of the driver's random choices.
    pub chance: StdRng,
    /// The events so far.
    pub trace: Trace,
    /// Counts of faults and other events.
    pub coverage: Coverage,
    loud: bool,
}

impl Cluster {
    /// Creates the machines of a new cluster, with their files in `directory`.
    pub fn new(
        seed: u64,
        count: usize,
        nodes: usize,
        sizes: Sizes,
        directory: &Path,
        loud: bool,
    ) -> Result<Self, Failure> {
        let mut world = World::new(seed);
        make_keys(&directory.join("pki"))?;
        let servers: Vec<_> =
            (0..count).map(|index| Server::new(&mut world, index, count, sizes, directory)).collect();
        let nodes = (0..nodes).map(|index| Node::new(&mut world, index, count, None)).collect();
        for server in &servers {
            operations::lineage::create(&server.options.data_dir).map_err(Failure::setup)?;
        }
        Ok(Self::of(world, servers, nodes, seed, loud))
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

    /// Adds the host of the clients to these machines.
    pub fn of(mut world: World, servers: Vec<Server>, nodes: Vec<Node>, seed: u64, loud: bool) -> Self {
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
            trace: Trace::new(loud),
            coverage: Coverage::default(),
            loud,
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

    /// Prints a line in a loud run, without making it part of the trace: sizes in memory differ by what is logged.
    pub fn remark(&self, remark: fmt::Arguments<'_>) {
        if self.loud {
            println!("{:>6} {remark}", self.now_ms());
        }
    }

    pub(super) fn tell(&mut self, tell: impl FnOnce(&dyn Observer)) {
        if let Some(observer) = self.observer.as_deref() {
            self.world.enter(self.clients, || tell(observer));
        }
    }

    /// The server that leads the store, as it believes itself; of several the one with the newest term.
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

    /// Flushes the storage engines, as RocksDB does by itself at some time.
    pub fn flush(&mut self) {
        for server in &self.servers {
            self.world.enter(server.host, || server.engine.flush().expect("memory does not fail"));
        }
    }

    /// Lets time pass.
    pub fn pass(&mut self, ms: u64) -> Result<(), Failure> {
        (0..ms).try_for_each(|_| self.step())
    }

    /// Lets time pass until something is so, and says whether it came to that.
    pub fn until(
        &mut self,
        within_ms: u64,
        mut is_so: impl FnMut(&mut Self) -> Result<bool, Failure>,
    ) -> Result<bool, Failure> {
        let deadline = self.now_ms() + within_ms;
        while !is_so(self)? {
            if self.now_ms() >= deadline {
                return Ok(false);
            }
            self.pass(SAMPLE_MS)?;
        }
        Ok(true)
    }

    /// Runs work on the host of the clients, and lets time pass until it is done.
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

    /// Calls a server that ought to answer, again and again until it does.
    pub fn call<T: Send + 'static, F: Future<Output = Result<T, Status>> + Send>(
        &mut self,
        what: &str,
        server: usize,
        call: impl Fn(Arc<dyn Objects>) -> F + Send + 'static,
    ) -> Result<T, Failure> {
        let objects = self.admins[server].clone();
        self.wait(what, CALL_MS, async move {
            loop {
                let answer = call(objects.clone());
                if let Ok(answer) = answer.await {
                    return answer;
                }
                tokio::time::sleep(std::time::Duration::from_millis(SAMPLE_MS)).await;
            }
        })
    }

    /// Tells the observer which containers really run on a node.
    fn report_containers(&mut self, index: usize) {
        let (name, running) = (self.nodes[index].name.clone(), self.nodes[index].machine.running());
        self.tell(|observer| observer.running(&name, running));
    }

    fn step(&mut self) -> Result<(), Failure> {
        self.repair_until(self.now_ms());
        self.world.step(log::running);
        for index in 0..self.nodes.len() {
            let news = self.nodes[index].take_news();
            if let Some(why) = news.ended {
                return Err(Failure::new(
                    "ended",
                    format!("the agent of node-{index} ended by itself: {why}"),
                ));
            }
            if !news.events.is_empty() {
                news.events.iter().for_each(|event| self.note(format_args!("node-{index}: {event}")));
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
            return Err(Failure::new("ended", format!("{name} ended by itself: {why}")));
        }
        if self.now_ms().is_multiple_of(CONTAINERS_MS) {
            (0..self.nodes.len()).for_each(|node| self.report_containers(node));
            self.remark(format_args!("the store is at revision {}", self.revision()));
        }
        if self.now_ms().is_multiple_of(FLUSH_MS) {
            self.flush();
        }
        let mut failure = None;
        self.tell(|observer| failure = observer.failure());
        failure.map_or(Ok(()), Err)
    }
}

/// The keys come from the cryptography's own source of randomness, and differ between runs of a seed. Their sizes must not.
pub fn make_keys(directory: &Path) -> Result<(), Failure> {
    let ca = operations::pki::Pki::open(directory).map_err(Failure::setup)?.ca().to_owned();
    assert!(ca.len() <= CA_BYTES, "the CA certificate has {} bytes", ca.len());
    std::fs::write(directory.join("ca.crt"), format!("{ca:CA_BYTES$}")).map_err(Failure::setup)
}
