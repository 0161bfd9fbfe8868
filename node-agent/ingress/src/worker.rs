//! The proxy's main loop: opens and closes ports according to the agent's snapshots. While the agent is down,
//! it serves the last snapshot.

use std::{
    collections::{BTreeMap, HashMap},
    io,
    net::{IpAddr, SocketAddr, TcpListener},
    sync::Arc,
};

use arc_swap::ArcSwap;
use routes::{
    backends::Backends,
    key,
    material::{Material, Source},
    pattern,
    port::Port,
};
use serde::{Deserialize, Serialize};
use tasks::{Task, TaskSet};
use tokio::net::UnixStream;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::{
    channel, limits,
    listen::{Socket, Terminator},
    proxy::{Proxy, TrustedProxies},
    snapshot::Snapshot,
    threads::Threads,
};

/// Settings that are fixed for the lifetime of a proxy.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Settings {
    /// The listen address for all ports.
    pub address: IpAddr,
    pub trusted_proxies: TrustedProxies,
    pub memory_bytes: u64,
}

/// The open ports of one protocol, each with its configuration and a guard that closes it.
type Open = HashMap<u16, (Arc<ArcSwap<Port>>, DropGuard)>;

/// A running proxy. Dropping it closes all ports.
pub struct Worker {
    address: IpAddr,
    proxy: Arc<Proxy>,
    terminator: Arc<Terminator>,
    tasks: TaskSet,
    threads: Arc<Threads>,
    tcp: Open,
    udp: Open,
    /// Listening sockets inherited from the previous proxy process, held until the agent's first update shows
    /// which are still needed.
    inherited: Vec<TcpListener>,
    materials: HashMap<Source, Arc<Material>>,
    patterns: pattern::Cache,
    _sweeper: Task,
}

impl Worker {
    /// Creates a worker with no open ports. Fails only if key generation fails.
    pub fn new(settings: &Settings, threads: Threads) -> io::Result<Self> {
        let proxy = Arc::new(Proxy::new(settings.trusted_proxies.clone(), settings.memory_bytes));
        let swept = Arc::clone(&proxy);
        let sweeper = tasks::spawn("ingress sweeper", async move {
            loop {
                tokio::time::sleep(limits::IDLE_TIMEOUT).await;
                swept.sweep();
            }
        });
        Ok(Self {
            address: settings.address,
            proxy,
            terminator: Arc::new(Terminator::new()?),
            tasks: TaskSet::new(),
            threads: Arc::new(threads),
            tcp: Open::new(),
            udp: Open::new(),
            inherited: Vec::new(),
            materials: HashMap::new(),
            patterns: pattern::Cache::default(),
            _sweeper: sweeper,
        })
    }

    /// Uses these sockets instead of binding their addresses again.
    pub fn inherit(&mut self, listeners: Vec<TcpListener>) {
        self.inherited = listeners;
    }

    /// Applies snapshots from an agent until it disconnects.
    pub async fn follow(&mut self, mut agent: UnixStream) -> io::Result<()> {
        loop {
            let message = channel::receive(&mut agent, u32::MAX).await?;
            if !message.is_empty() {
                self.apply(api::json::trusted::from_slice(&message)?);
            }
            drop(message);
            channel::send(&mut agent, self.proxy.counters.to_string().as_bytes()).await?;
        }
    }

    /// Closes all ports and waits up to [`limits::DRAIN_TIMEOUT`] for in-flight requests.
    pub async fn drain(self) {
        let (tasks, _threads) = (self.tasks.clone(), Arc::clone(&self.threads));
        drop(self);
        if !tasks.drain(limits::DRAIN_TIMEOUT).await {
            tracing::warn!("drain timed out with requests still in flight");
        }
    }

    fn apply(&mut self, snapshot: Snapshot) {
        self.read_materials(&snapshot);
        let mut backends = Backends::new(&snapshot.services, &snapshot.slices);
        let plan =
            snapshot.plan(&mut backends, &|source| self.materials.get(source).cloned(), &self.patterns);
        self.proxy.destinations.set(snapshot.topology);
        self.proxy.counters.retain(&plan);
        let (mut tcp, mut udp) = (std::mem::take(&mut self.tcp), std::mem::take(&mut self.udp));
        let mut inherited = std::mem::take(&mut self.inherited);
        self.serve(plan.ports, &mut tcp, |socket| {
            let at = inherited.iter().position(|one| one.local_addr().is_ok_and(|own| own == socket.address));
            self.tasks.spawn("ingress TCP port", socket.run_tcp(at.map(|at| inherited.swap_remove(at))));
        });
        self.serve(plan.udp_ports, &mut udp, |socket| self.tasks.spawn("ingress UDP port", socket.run_udp()));
        (self.tcp, self.udp) = (tcp, udp);
    }

    /// Parses only the Secrets and ConfigMaps that changed, because parsing keys is slow.
    fn read_materials(&mut self, snapshot: &Snapshot) {
        let mut before = std::mem::take(&mut self.materials);
        let mut keep = |source: Source, version: &Option<String>, read: &dyn Fn() -> Material| {
            let material = match before.remove(&source) {
                Some(known) if known.resource_version == *version => known,
                previous => Arc::new(read().replacing(previous.as_deref())),
            };
            self.materials.insert(source, material);
        };
        for one in &snapshot.secrets {
            keep(Source::Secret(key(&one.metadata)), &one.metadata.resource_version, &|| {
                Material::of_secret(one)
            });
        }
        for one in &snapshot.config_maps {
            keep(Source::ConfigMap(key(&one.metadata)), &one.metadata.resource_version, &|| {
                Material::of_config_map(one)
            });
        }
    }

    /// Opens new ports, closes removed ports, and updates the configuration of the rest.
    fn serve(&self, wanted: BTreeMap<u16, Port>, open: &mut Open, mut start: impl FnMut(Socket)) {
        open.retain(|number, _| wanted.contains_key(number));
        for (number, port) in wanted {
            if let Some((known, _)) = open.get(&number) {
                known.store(Arc::new(port));
                continue;
            }
            let (port, stop) = (Arc::new(ArcSwap::from_pointee(port)), CancellationToken::new());
            open.insert(number, (Arc::clone(&port), stop.clone().drop_guard()));
            let socket = Socket {
                address: SocketAddr::new(self.address, number),
                port,
                proxy: Arc::clone(&self.proxy),
                terminator: Arc::clone(&self.terminator),
                tasks: self.tasks.clone(),
                threads: Arc::clone(&self.threads),
                stop,
            };
            // The caller's thread is busy while it builds a routing plan.
            self.threads.on_next(|| start(socket));
        }
    }
}
