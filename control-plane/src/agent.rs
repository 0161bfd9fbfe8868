//! A node: CRI runtime, node agent, service proxy, network policies, cluster DNS and routes to the other nodes, in one process.

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use async_recursion::async_recursion as boxed;
use client::{
    Informers,
    grpc::{ClientTls, Remote},
};
use network::{
    Cidrs, Family, firewall,
    pod::Encapsulation,
    policy::{self, Enforcer},
    proxy::{self, Proxy},
};
use node_agent::cri;
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use crate::{
    join::upkeep::{self, Upkeep},
    local::plan,
    peers,
};

/// Options of an [`Agent`].
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
pub struct Options {
    /// Name of the node. No default.
    pub name: String,
    /// Address by which servers and other nodes reach this one.
    pub address: IpAddr,
    /// Its address of the other family, in a cluster that has both.
    pub secondary_address: Option<IpAddr>,
    /// Port of the agent's HTTPS server.
    pub port: u16,
    /// Where the node keeps its state. No default.
    pub data_dir: PathBuf,
    /// Tells this agent from others on the machine; the node's name when empty. Names of the bridge, the cgroup and the
    /// nftables tables carry it.
    pub instance: String,
    /// Addresses of the API servers, `https://host:port`. No default.
    pub servers: Vec<String>,
    /// Certificate of the cluster's authority.
    pub ca: PathBuf,
    /// This node's certificate as a client.
    pub client_certificate: PathBuf,
    /// Its key.
    pub client_key: PathBuf,
    /// This node's certificate as a server.
    pub server_certificate: PathBuf,
    /// Its key.
    pub server_key: PathBuf,
    /// Network namespace the process must be in. Entered by whoever starts the process, before any thread runs:
    /// a namespace belongs to a thread.
    pub network_namespace: Option<PathBuf>,
    /// Ports on which Ingresses are served, plain and by TLS, while there are any.
    pub ingress_ports: [u16; 2],
    /// Ranges of the proxies and load balancers that Ingresses and Gateways believe about the addresses of clients.
    pub ingress_trusted_proxies: Vec<ipnet::IpNet>,
    /// Whether those begin each connection with the PROXY protocol.
    pub ingress_proxy_protocol: bool,
    /// Directories whose image archives are imported at start.
    pub image_dirs: Vec<PathBuf>,
    /// Socket of another CRI runtime; our own when not set.
    pub container_runtime_endpoint: Option<PathBuf>,
    /// Program and first arguments that become a pod's shim; this program's `shim` when empty.
    pub shim_command: Vec<String>,
    /// Addresses of pods: one range, or one of each family.
    pub cluster_cidr: Cidrs,
    /// Addresses of Services, in the same families.
    pub service_cidr: Cidrs,
    /// When packets to the pods of other nodes go through VXLAN; when a router is between the nodes.
    pub encapsulation: Encapsulation,
    /// DNS suffix of the cluster.
    pub domain: String,
    /// With one, the node waits for the cloud to initialize it, and leaves its addresses to the cloud.
    pub cloud_provider: Option<crate::CloudProvider>,
    /// What the cloud calls this machine, where its controller cannot find that out.
    #[serde(rename = "providerID")]
    pub provider_id: Option<String>,
    /// Pods the node takes.
    pub pods_max: u32,
    /// Pods that say nothing about system calls get the profile `RuntimeDefault` instead of none.
    pub seccomp_default: bool,
    /// Kernel settings that pods may have besides the safe ones, such as `kernel.msg*`.
    pub allowed_unsafe_sysctls: Vec<String>,
    /// Folder of manifests of static pods; `agent/manifests` in the data directory when not set.
    pub static_pod_path: Option<PathBuf>,
    /// What has to be left of memory, disk and process ids, such as `memory.available: 100Mi`; with less, pods are evicted.
    pub eviction_hard: BTreeMap<String, String>,
    /// The same, where pods are evicted only after a grace period.
    pub eviction_soft: BTreeMap<String, String>,
    /// The grace period of each, such as `memory.available: 1m30s`.
    pub eviction_soft_grace_period: BTreeMap<String, String>,
    /// Most seconds that a pod has to end when it is evicted for one of them.
    pub eviction_max_pod_grace_period: u32,
    /// With `static`, containers of Guaranteed pods that ask for whole CPUs have them to themselves.
    pub cpu_manager_policy: node_agent::cpu::Policy,
    /// CPUs for the system, such as `0-1`.
    #[serde(rename = "reservedSystemCPUs")]
    pub reserved_system_cpus: String,
    /// Whether containers may use swap.
    pub memory_swap: node_agent::MemorySwap,
    /// File of kind `CredentialProviderConfig`: programs that get credentials for registries.
    pub image_credential_provider_config: Option<PathBuf>,
    /// Folder of those programs.
    pub image_credential_provider_bin_dir: Option<PathBuf>,
    /// Seconds that all pods have to end when the machine shuts down; 0 leaves them to the machine.
    pub shutdown_grace_period_seconds: u64,
    /// The last part of them, for pods that the system needs.
    pub shutdown_grace_period_critical_pods_seconds: u64,
}

impl Default for Options {
    fn default() -> Self {
        let defaults = crate::control_plane::Options::default();
        Self {
            name: String::new(),
            address: IpAddr::V4(Ipv4Addr::LOCALHOST),
            secondary_address: None,
            port: 10250,
            data_dir: PathBuf::new(),
            instance: String::new(),
            servers: Vec::new(),
            ca: PathBuf::new(),
            client_certificate: PathBuf::new(),
            client_key: PathBuf::new(),
            server_certificate: PathBuf::new(),
            server_key: PathBuf::new(),
            network_namespace: None,
            ingress_ports: [80, 443],
            ingress_trusted_proxies: Vec::new(),
            ingress_proxy_protocol: false,
            image_dirs: Vec::new(),
            container_runtime_endpoint: None,
            shim_command: Vec::new(),
            cluster_cidr: defaults.cluster_cidr,
            service_cidr: defaults.service_cidr,
            encapsulation: Encapsulation::default(),
            domain: defaults.domain,
            cloud_provider: None,
            provider_id: None,
            pods_max: 110,
            seccomp_default: false,
            allowed_unsafe_sysctls: Vec::new(),
            static_pod_path: None,
            eviction_hard: node_agent::Options::default().eviction_hard,
            eviction_soft: BTreeMap::new(),
            eviction_soft_grace_period: BTreeMap::new(),
            eviction_max_pod_grace_period: 0,
            cpu_manager_policy: node_agent::cpu::Policy::None,
            reserved_system_cpus: String::new(),
            memory_swap: node_agent::MemorySwap::default(),
            image_credential_provider_config: None,
            image_credential_provider_bin_dir: None,
            shutdown_grace_period_seconds: 0,
            shutdown_grace_period_critical_pods_seconds: 0,
        }
    }
}

impl Options {
    fn instance(&self) -> &str {
        if self.instance.is_empty() { &self.name } else { &self.instance }
    }

    /// Takes the certificates from `ca.crt`, `client.crt`, `client.key`, `server.crt` and `server.key` in this directory.
    pub fn use_pki_dir(&mut self, dir: &Path) {
        self.ca = dir.join("ca.crt");
        self.client_certificate = dir.join("client.crt");
        self.client_key = dir.join("client.key");
        self.server_certificate = dir.join("server.crt");
        self.server_key = dir.join("server.key");
    }

    /// Refuses what cannot be meant.
    pub fn validate(&self) -> Result<(), Error> {
        let refuse = |why: &str| Err(Error::Options(why.to_owned()));
        if self.name.is_empty() {
            return refuse("the node needs a name");
        }
        if !self.data_dir.is_absolute() {
            return refuse("the data directory must be an absolute path");
        }
        if self.servers.is_empty() {
            return refuse("the node must know at least one server");
        }
        if self.secondary_address.is_some_and(|other| Family::of(other) == Family::of(self.address)) {
            return refuse("the two addresses of a node must be of different families");
        }
        if self.ingress_proxy_protocol && self.ingress_trusted_proxies.is_empty() {
            return refuse("ingressProxyProtocol needs ingressTrustedProxies, which says who speaks it");
        }
        crate::ranges::check(self.cluster_cidr, self.service_cidr).map_err(Error::Options)
    }

    fn addresses(&self) -> Vec<IpAddr> {
        [self.address].into_iter().chain(self.secondary_address).collect()
    }

    /// Where to listen for all addresses of the node. A socket of IPv6 takes IPv4 too.
    fn wildcard(&self) -> IpAddr {
        match self.addresses().iter().any(IpAddr::is_ipv6) {
            true => Ipv6Addr::UNSPECIFIED.into(),
            false => Ipv4Addr::UNSPECIFIED.into(),
        }
    }

    /// The same with the data directory by its real name: mounts in it are known by that.
    fn settled(mut self) -> Result<Self, Error> {
        self.validate()?;
        let real = std::fs::create_dir_all(&self.data_dir).and_then(|()| self.data_dir.canonicalize());
        self.data_dir = real.map_err(|source| Error::File { path: self.data_dir.clone(), source })?;
        Ok(self)
    }

    pub(crate) fn tls(&self) -> Result<ClientTls, Error> {
        let read =
            |path: &Path| std::fs::read(path).map_err(|source| Error::File { path: path.to_owned(), source });
        Ok(ClientTls {
            ca: read(&self.ca)?,
            cert: read(&self.client_certificate)?,
            key: read(&self.client_key)?,
        })
    }

    fn runtime(&self) -> Result<runtime::Options, Error> {
        let shim = if self.shim_command.is_empty() {
            let program = std::env::current_exe()
                .map_err(|source| Error::File { path: "/proc/self/exe".into(), source })?;
            vec![program.display().to_string(), "shim".to_owned()]
        } else {
            self.shim_command.clone()
        };
        let mut options = runtime::Options::in_dir(&self.data_dir, self.instance(), shim);
        options.image_dirs.extend(self.image_dirs.iter().cloned());
        options.network.no_masquerade = self.cluster_cidr.iter().chain(self.service_cidr.iter()).collect();
        options.network.node_addresses = self.addresses();
        options.network.encapsulation = self.encapsulation;
        Ok(options)
    }

    /// One for each family.
    fn proxies(&self) -> Vec<Proxy> {
        let options = |(service_cidr, cluster_cidr)| proxy::Options {
            table: format!("kontiki-services-{}", self.instance()),
            node_name: self.name.clone(),
            service_cidr,
            cluster_cidr,
        };
        self.service_cidr.iter().zip(self.cluster_cidr.iter()).map(options).map(Proxy::new).collect()
    }

    fn firewall(&self) -> firewall::Needs {
        let ports = vec![format!("{}/tcp", self.port), format!("{}/udp", network::pod::VXLAN_PORT)];
        firewall::Needs { ranges: self.cluster_cidr.iter().collect(), ports }
    }

    fn policy(&self) -> policy::Options {
        policy::Options {
            table: format!("kontiki-policies-{}", self.instance()),
            node_name: self.name.clone(),
        }
    }

    fn node_agent(&self, socket: PathBuf) -> node_agent::Options {
        node_agent::Options {
            node_name: self.name.clone(),
            node_ip: self.address,
            secondary_node_ip: self.secondary_address,
            root_dir: self.data_dir.join("agent"),
            runtime_endpoint: socket,
            cluster_dns: vec![plan::dns_address(self.service_cidr)],
            cluster_domain: self.domain.clone(),
            resolv_conf: resolv_conf(),
            external_cloud_provider: self.cloud_provider.is_some(),
            provider_id: self.provider_id.clone(),
            pods_max: self.pods_max,
            server_addr: SocketAddr::new(self.wildcard(), self.port),
            server_tls: Some(node_agent::ServerTls {
                certificate: self.server_certificate.clone(),
                key: self.server_key.clone(),
                client_ca: self.ca.clone(),
            }),
            seccomp_default: self.seccomp_default,
            allowed_unsafe_sysctls: self.allowed_unsafe_sysctls.clone(),
            static_pod_path: self.static_pod_path.clone(),
            eviction_hard: self.eviction_hard.clone(),
            eviction_soft: self.eviction_soft.clone(),
            eviction_soft_grace_period: self.eviction_soft_grace_period.clone(),
            eviction_max_pod_grace_period: self.eviction_max_pod_grace_period,
            cpu_manager_policy: self.cpu_manager_policy,
            reserved_system_cpus: self.reserved_system_cpus.clone(),
            memory_swap: self.memory_swap,
            image_credential_provider_config: self.image_credential_provider_config.clone(),
            image_credential_provider_bin_dir: self.image_credential_provider_bin_dir.clone(),
            shutdown_grace_period: Duration::from_secs(self.shutdown_grace_period_seconds),
            shutdown_grace_period_critical_pods: Duration::from_secs(
                self.shutdown_grace_period_critical_pods_seconds,
            ),
            cgroup_root: format!("/kontiki-{}/pods", self.instance()),
            ..node_agent::Options::default()
        }
    }
}

/// Why a node could not start or had to stop.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// Options that cannot be meant.
    #[error("{0}")]
    Options(String),
    /// A certificate for hosts without one cannot be made.
    #[error("ingress: {0}")]
    Ingress(String),
    /// A certificate or key could not be read.
    #[error("cannot use {path}", path = path.display())]
    File {
        /// Which.
        path: PathBuf,
        /// The cause.
        #[source]
        source: std::io::Error,
    },
    /// The servers' addresses or our certificates cannot be used.
    #[error("cannot connect to the servers")]
    Connect(#[from] client::grpc::ConnectError),
    /// What the node keeps of having joined, or it has left.
    #[error(transparent)]
    Join(#[from] crate::join::Error),
    /// The container runtime.
    #[error("the container runtime failed")]
    Runtime(#[from] runtime::Error),
    /// The runtime's socket.
    #[error("cannot reach the container runtime: {0}")]
    Cri(String),
    /// The node agent.
    #[error("the node agent failed")]
    NodeAgent(#[from] node_agent::Error),
    /// Cluster DNS.
    #[error("cluster DNS failed")]
    Dns(#[from] dns::Error),
    /// The node's addresses.
    #[error("the node's addresses cannot be set")]
    Address(#[from] network::address::Error),
    /// The pod network.
    #[error("the pod network failed: {0}")]
    Network(String),
    /// A part ended although nobody asked it to.
    #[error("{0} ended unexpectedly")]
    Ended(&'static str),
}

/// A running node.
pub struct Agent {
    parts: JoinSet<(&'static str, Result<(), Error>)>,
    stop: CancellationToken,
    handle: node_agent::agent::Handle,
    _lock: Option<std::fs::File>,
}

/// Longest the resolver configuration may be, in bytes; the resolver of libc reads no more either.
const RESOLV_CONF_BYTES_MAX: usize = 64 * 1024;

impl Agent {
    /// Starts the node. Pods that run already, of an earlier agent, are taken over as they are (invariant N1).
    #[boxed]
    pub async fn start(options: Options) -> Result<Self, Error> {
        crate::install_crypto();
        let options = options.settled()?;
        let lock = upkeep::lock(&options)?;
        let objects: Arc<Remote> = Arc::new(Remote::connect(&options.servers, &options.tls()?)?);
        let stop = CancellationToken::new();
        let mut parts = JoinSet::new();

        let (socket, pod_network) = match &options.container_runtime_endpoint {
            Some(socket) => (socket.clone(), None),
            None => {
                let (of, ending) = (options.runtime()?, stop.clone());
                let socket = of.socket.clone();
                let server = runtime::Server::start(of).await?;
                let network = server.pod_network();
                let (images, dirs, watching) = (server.images(), options.image_dirs.clone(), stop.clone());
                parts.spawn(async move {
                    follow_images(images, dirs, watching).await;
                    ("image import", Ok(()))
                });
                parts.spawn(async move {
                    ("the container runtime", server.serve(ending).await.map_err(Error::from))
                });
                (socket, Some(network))
            }
        };

        let informers = Informers::new(objects.clone(), stop.clone());
        let (upkeep, of, ending) = (Upkeep::new(&options, objects.clone())?, informers.clone(), stop.clone());
        parts
            .spawn(async move { ("certificate renewal", upkeep.run(of, ending).await.map_err(Error::from)) });
        let dns_address = plan::dns_address(options.service_cidr);
        network::address::add(dns_address).await?;
        let dns = dns::Server::bind(dns_options(&options, dns_address), &informers).await?;
        let (dns_metrics, ending) = (dns.metrics(), stop.clone());
        parts.spawn(async move {
            dns.run(ending).await;
            ("cluster DNS", Ok(()))
        });
        let health = proxy::Health::default();
        let serving = health.clone().serve(options.name.clone(), informers.clone(), stop.clone());
        parts.spawn(async move {
            serving.await;
            ("the health of the service proxy", Ok(()))
        });
        for proxy in options.proxies() {
            let (proxy, of, ending) = (proxy.reporting_to(health.clone()), informers.clone(), stop.clone());
            parts.spawn(async move {
                proxy.run(of, ending).await;
                ("the service proxy", Ok(()))
            });
        }
        let (needs, ending) = (options.firewall(), stop.clone());
        parts.spawn(async move {
            ending.run_until_cancelled(warn_of_firewalls(needs)).await;
            ("the check of firewalls", Ok(()))
        });
        let of = ingress::Options {
            address: options.wildcard(),
            ports: options.ingress_ports,
            reserved: vec![options.port],
            trusted_proxies: ingress::TrustedProxies {
                ranges: options.ingress_trusted_proxies.clone(),
                use_proxy_protocol: options.ingress_proxy_protocol,
            },
            node_name: options.name.clone(),
        };
        let server = ingress::Server::new(of, objects.clone(), informers.clone(), stop.clone())
            .map_err(Error::Ingress)?;
        let ingress_metrics = server.metrics();
        let ending = stop.clone();
        parts.spawn(async move {
            server.run(ending).await;
            ("ingress", Ok(()))
        });
        let (name, of, ending) = (options.name.clone(), informers.clone(), stop.clone());
        parts.spawn(async move {
            network::load_balancer::run(name, of, health, ending).await;
            ("load balancers", Ok(()))
        });
        let (enforcer, of, ending) = (Enforcer::new(options.policy()), informers.clone(), stop.clone());
        let policies = enforcer.handle();
        parts.spawn(async move {
            enforcer.run(of, ending).await;
            ("network policies", Ok(()))
        });
        if let Some(network) = pod_network {
            let (name, of, ending) = (options.name.clone(), informers.clone(), stop.clone());
            parts.spawn(async move {
                ending.run_until_cancelled(peers::follow(&name, &network, &of)).await;
                ("routes", Ok(()))
            });
        }

        let runtime = cri::Remote::new(&socket).map_err(|why| Error::Cri(why.to_string()))?;
        let agent = node_agent::Agent::new(options.node_agent(socket), objects, Arc::new(runtime))?;
        let agent = agent.isolated_by(Arc::new(move |pod, addresses| {
            let policies = policies.clone();
            Box::pin(async move { policies.isolate(&pod, &addresses).await })
        }));
        let agent = agent.with_metrics(Arc::new(move |text| dns_metrics.write(text)));
        let agent = agent.with_metrics(Arc::new(move |text| text.push_str(&ingress_metrics.to_string())));
        let (handle, ending) = (agent.handle(), stop.clone());
        parts.spawn(async move { ("the node agent", agent.run(ending).await.map_err(Error::from)) });
        info!(node = options.name, address = %options.address, "node started");
        Ok(Self { parts, stop, handle, _lock: lock })
    }

    /// Waits until the node has reported that it is ready.
    #[boxed]
    pub async fn ready(&mut self) {
        self.handle.ready().await;
    }

    /// Works until `shutdown`, then stops; pods go on. Or returns why the node had to stop.
    #[boxed]
    pub async fn run(mut self, shutdown: CancellationToken) -> Result<(), Error> {
        let first = tokio::select! {
            () = shutdown.cancelled() => None,
            ended = self.parts.join_next() => ended,
        };
        self.stop.cancel();
        let mut result = match first {
            None => Ok(()),
            Some(Ok((part, Ok(())))) => Err(Error::Ended(part)),
            Some(Ok((_, failed))) => failed,
            Some(Err(_)) => Err(Error::Ended("a part that panicked")),
        };
        while let Some(ended) = self.parts.join_next().await {
            result = result.and(ended.map_or(Err(Error::Ended("a part that panicked")), |(_, ended)| ended));
        }
        result
    }
}

/// The machine's resolver configuration.
const RESOLV_CONF: &str = "/etc/resolv.conf";
/// The same where systemd-resolved is in between. It answers on loopback of the machine's own network namespace, where no pod is.
const RESOLV_CONF_BEHIND: &str = "/run/systemd/resolve/resolv.conf";

/// Loopback addresses that a resolver configuration names, if it names no others.
fn local_resolvers(resolv_conf: &str) -> Vec<IpAddr> {
    let words = resolv_conf.lines().filter_map(|line| line.trim_start().strip_prefix("nameserver"));
    let servers: Vec<IpAddr> = words.filter_map(|address| address.trim().parse().ok()).collect();
    if servers.iter().all(IpAddr::is_loopback) { servers } else { Vec::new() }
}

/// Where the machine asks for names, if that is such a resolver.
fn stubs() -> Vec<IpAddr> {
    let machine = std::fs::read_to_string(RESOLV_CONF).unwrap_or_default();
    if Path::new(RESOLV_CONF_BEHIND).exists() { local_resolvers(&machine) } else { Vec::new() }
}

/// The resolver configuration that is of use in any network namespace.
fn resolv_conf() -> PathBuf {
    PathBuf::from(if stubs().is_empty() { RESOLV_CONF } else { RESOLV_CONF_BEHIND })
}

fn dns_options(options: &Options, address: IpAddr) -> dns::Options {
    let mut resolv_conf = std::fs::read_to_string(resolv_conf()).unwrap_or_default();
    resolv_conf.truncate(RESOLV_CONF_BYTES_MAX);
    let mut listen = vec![address];
    if options.network_namespace.is_some() {
        // Who pulls images asks where the machine does, and nobody else answers there.
        listen.extend(stubs());
    }
    dns::Options {
        listen: listen.into_iter().map(|address| SocketAddr::new(address, 53)).collect(),
        domain: options.domain.clone(),
        resolv_conf,
        node_name: options.name.clone(),
    }
}

/// How often the image directories are looked at.
const IMAGES_POLL: Duration = Duration::from_secs(1);

/// Imports archives that appear or change in the image directories. Those there at the start were imported already.
async fn follow_images(store: Arc<runtime::image::Store>, dirs: Vec<PathBuf>, stop: CancellationToken) {
    let mut known = archives(&dirs);
    while stop.run_until_cancelled(tokio::time::sleep(IMAGES_POLL)).await.is_some() {
        let present = archives(&dirs);
        for (path, _) in present.iter().filter(|(path, stamp)| known.get(*path) != Some(stamp)) {
            let (store, file) = (Arc::clone(&store), path.clone());
            let import = move || runtime::image::archive::import(&store, &file, None);
            match tokio::task::spawn_blocking(import).await {
                Ok(Ok(images)) => info!(path = %path.display(), images = images.len(), "imported"),
                Ok(Err(why)) => {
                    warn!(path = %path.display(), error = %why, "an image archive cannot be imported")
                }
                Err(_) => warn!(path = %path.display(), "importing an image archive was cut off"),
            }
        }
        known = present;
    }
}

/// Archives with what tells one state of a file from another. A file that was just written is left for the next look:
/// it may still be growing.
fn archives(dirs: &[PathBuf]) -> std::collections::BTreeMap<PathBuf, (std::time::SystemTime, u64)> {
    let entries = dirs.iter().filter_map(|dir| std::fs::read_dir(dir).ok()).flatten().flatten();
    entries
        .filter_map(|entry| {
            let path = entry.path();
            let name = path.file_name()?.to_str()?;
            let archive = [".tar", ".tar.gz", ".tgz"].iter().any(|suffix| name.ends_with(suffix));
            let meta = entry.metadata().ok()?;
            let settled = meta.modified().ok()?.elapsed().is_ok_and(|age| age >= IMAGES_POLL);
            (archive && settled).then_some((path, (meta.modified().ok()?, meta.len())))
        })
        .collect()
}

/// How often the machine's firewalls are looked at: Docker may start after us.
const FIREWALL_CHECK: Duration = Duration::from_secs(300);

/// Says in the log when a firewall begins to be in the way, and how to open it.
async fn warn_of_firewalls(needs: firewall::Needs) {
    let mut known = Vec::new();
    loop {
        let needs = needs.clone();
        let found =
            tokio::task::spawn_blocking(move || firewall::obstacles(&needs)).await.unwrap_or_default();
        for firewall::Obstacle { firewall, command } in found.iter().filter(|one| !known.contains(*one)) {
            warn!("the firewall of {firewall} drops the traffic of pods; to open it, run: {command}");
        }
        known = found;
        tokio::time::sleep(FIREWALL_CHECK).await;
    }
}

/// Removes everything a stopped agent left in the kernel: containers, mounts, cgroups, interfaces, rules.
#[boxed]
pub async fn clean_up(options: Options) -> Result<(), Error> {
    let options = options.settled()?;
    if options.container_runtime_endpoint.is_none() {
        let mut of = options.runtime()?;
        of.image_dirs.clear();
        let server = runtime::Server::start(of.clone()).await?;
        let network = server.pod_network();
        let stop = CancellationToken::new();
        let serving = tokio::spawn(server.serve(stop.clone()));
        let removed = remove_sandboxes(&of.socket).await;
        stop.cancel();
        serving.await.map_err(|_| Error::Ended("the container runtime"))??;
        removed?;
        network.remove().await.map_err(|why| Error::Network(why.to_string()))?;
        runtime::remove::leftovers(&options.data_dir, &of.cgroup_parent)?;
    }
    for proxy in options.proxies() {
        proxy.remove().await.map_err(|why| Error::Network(why.to_string()))?;
    }
    Enforcer::new(options.policy()).remove().await.map_err(|why| Error::Network(why.to_string()))?;
    network::address::remove(plan::dns_address(options.service_cidr)).await?;
    Ok(())
}

async fn remove_sandboxes(socket: &Path) -> Result<(), Error> {
    use cri::Runtime as _;
    let failed = |why: cri::Error| Error::Cri(why.to_string());
    let runtime = cri::Remote::new(socket).map_err(failed)?;
    for sandbox in runtime.list_sandboxes(cri::Selector::new()).await.map_err(failed)? {
        runtime.stop_sandbox(&sandbox.id).await.map_err(failed)?;
        runtime.remove_sandbox(&sandbox.id).await.map_err(failed)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_resolver_on_loopback_is_found_where_there_is_no_other() {
        let local = |text: &str| local_resolvers(text).len();
        assert_eq!(local("# stub\nnameserver 127.0.0.53\noptions edns0\nsearch lan\n"), 1);
        assert_eq!(local("nameserver 127.0.0.1\nnameserver 192.0.2.1\n"), 0);
        assert_eq!(local("search lan\n"), 0);
    }
}
