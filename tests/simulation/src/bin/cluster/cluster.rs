//! The simulated cluster, as the driver sees it: hosts, time that it lets pass, and what is checked at every step.

use std::collections::BTreeMap;
use std::fmt;
use std::net::Ipv4Addr;
use std::path::Path;
use std::sync::Arc;

use api::Status;
use api::objects::Objects;
use harness::workloads::{Monitor, RunningPod};
use rand::SeedableRng;
use rand::rngs::StdRng;
use simulation_tests::coverage::Coverage;
use simulation_tests::driver::{PANIC, record_first_panic};
use simulation_tests::trace::Trace;
use simulation_tests::{Failure, HostId, World};
use store::engine::Engine;
use tokio::sync::oneshot;

use crate::faults::Repair;
use crate::limits::{CA_BYTES, CALL_MS, CONTAINERS_MS, FLUSH_MS, NODES, SAMPLE_MS};
use crate::node::Node;
use crate::server::{self, Server};
use crate::{log, plan};

/// The namespace of the driver's own pods, which the workloads do not know.
pub const OWN_NAMESPACE: &str = "default";

pub struct Cluster {
    pub world: World,
    pub servers: Vec<Server>,
    pub nodes: Vec<Node>,
    /// The host of the workloads and of the driver's calls.
    pub clients: HostId,
    /// A client with all rights for each server.
    pub admins: Vec<Arc<dyn Objects>>,
    /// Of the workloads, while they run.
    pub monitor: Option<Monitor>,
    /// The ends of the faults that are in force, by time and number.
    pub repairs: BTreeMap<(u64, u64), Vec<Repair>>,
    pub strikes: u64,
    pub chance: StdRng,
    pub trace: Trace,
    pub coverage: Coverage,
    loud: bool,
}

impl Cluster {
    /// Starts servers and nodes. Nothing runs before the first step.
    pub fn new(batch: u64, directory: &Path, loud: bool) -> anyhow::Result<Self> {
        let (mut world, count) = (World::new(batch), plan::servers(batch));
        make_keys(&directory.join("pki"))?;
        let mut servers: Vec<_> = (0..count)
            .map(|index| Server::new(&mut world, index, count, plan::sizes(batch), directory))
            .collect();
        let mut nodes: Vec<_> = (0..NODES).map(|index| Node::new(&mut world, index, count, None)).collect();
        for server in &mut servers {
            kontiki::operations::lineage::create(&server.options.data_dir)?;
            server.start(&mut world);
        }
        nodes.iter_mut().for_each(|node| node.start(&mut world));
        let mut cluster = Self::of(world, servers, nodes, batch, loud);
        cluster.admins = cluster
            .world
            .enter(cluster.clients, || (0..count).map(|index| server::client([index])).collect());
        Ok(cluster)
    }

    /// Adds the host of the clients to these machines.
    pub fn of(mut world: World, servers: Vec<Server>, nodes: Vec<Node>, batch: u64, loud: bool) -> Self {
        record_first_panic();
        let clients = world.add(Ipv4Addr::new(10, 0, 2, 1).into());
        world.spawn(clients, || Box::pin(async {}));
        Self {
            world,
            servers,
            nodes,
            clients,
            admins: Vec::new(),
            monitor: None,
            repairs: BTreeMap::new(),
            strikes: 0,
            chance: StdRng::seed_from_u64(batch),
            trace: Trace::new(loud),
            coverage: Coverage::default(),
            loud,
        }
    }

    pub fn now_ms(&self) -> u64 {
        self.world.now_ms()
    }

    pub fn note(&mut self, event: fmt::Arguments<'_>) {
        self.trace.note(self.world.now_ms(), event);
    }

    /// Prints a line in a loud run, without making it part of the trace: sizes in memory differ by what is logged.
    pub fn remark(&self, remark: fmt::Arguments<'_>) {
        if self.loud {
            println!("{:>6} {remark}", self.now_ms());
        }
    }

    /// Tells the workloads something, if they run.
    pub fn tell(&mut self, tell: impl FnOnce(&Monitor)) {
        if let Some(monitor) = &self.monitor {
            self.world.enter(self.clients, || tell(monitor));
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

    /// Tells the workloads which containers really run on a node.
    fn report_containers(&mut self, index: usize) {
        let (name, running) = (self.nodes[index].name.clone(), self.nodes[index].machine.running());
        let running = running.into_iter().filter(|pod| pod.namespace != OWN_NAMESPACE);
        let pods: Vec<_> = running
            .map(|pod| RunningPod { namespace: pod.namespace, name: pod.name, uid: pod.uid })
            .collect();
        self.tell(|monitor| monitor.running(&name, &pods));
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
        let mut findings = Vec::new();
        self.tell(|monitor| findings = monitor.findings());
        findings.into_iter().next().map_or(Ok(()), |finding| Err(finding.into()))
    }
}

/// The keys come from the cryptography's own source of randomness, and differ between runs of a seed. Their sizes must not.
pub fn make_keys(directory: &Path) -> anyhow::Result<()> {
    let ca = kontiki::operations::pki::Pki::open(directory)?.ca().to_owned();
    anyhow::ensure!(ca.len() <= CA_BYTES, "the certificate has {} bytes", ca.len());
    Ok(std::fs::write(directory.join("ca.crt"), format!("{ca:CA_BYTES$}"))?)
}
