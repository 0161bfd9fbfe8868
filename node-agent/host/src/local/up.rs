//! Starts a local cluster: creates missing resources, starts stopped processes, and waits for readiness.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use apiserver::pki::is_issued_by;
use async_recursion::async_recursion as boxed;
use kontiki::Peer;
use operations::{files::failed, pki::Pki};

use super::{
    Error, images, machine,
    plan::{self, Agent, Cluster, Server},
    process,
    ready::{self, Probe},
    state::{self, Layout},
};
use crate::{disk_reserve, simulated};

/// Polling interval while waiting for a process to become ready.
const POLL: Duration = Duration::from_millis(20);
/// Timeout for all servers to become ready. An election takes a second, but the machine may be under load.
const SERVERS_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout for all nodes to become ready, including image imports.
const NODES_TIMEOUT: Duration = Duration::from_secs(120);
/// Extra readiness timeout per simulated node. `SIMULATED_POLL` likewise extends the polling interval.
const SIMULATED_TIMEOUT: Duration = Duration::from_millis(100);
const SIMULATED_POLL: Duration = Duration::from_millis(1);

/// The requested cluster. The server and agent counts apply only when a new cluster is created.
#[derive(Clone, Debug)]
pub struct Request {
    /// The cluster's directory.
    pub data_dir: PathBuf,
    /// An additional path to write the kubeconfig to.
    pub kubeconfig: Option<PathBuf>,
    /// Number of servers, if specified.
    pub servers: Option<u16>,
    /// Number of agents, if specified.
    pub agents: Option<u16>,
    /// Number of simulated nodes, if specified. A later `up` can increase it.
    pub simulated_nodes: Option<u32>,
    /// Whether even a single agent gets its own network namespace.
    pub isolated: bool,
    /// The pod and service CIDRs, if specified.
    pub ranges: plan::Ranges,
    /// Image archives to import on every node.
    pub images: Vec<PathBuf>,
    /// The `registries.yaml` for all nodes. It also applies to later runs.
    pub private_registry: Option<PathBuf>,
    /// The components to disable in newly started processes.
    pub disable: Vec<kontiki::Component>,
    /// The `history_window` option for newly started servers.
    pub history_window: Option<String>,
    /// The `upgrade_delay` option for newly started servers.
    pub upgrade_delay: Option<String>,
    /// The binary that runs servers and agents: `kontiki` itself.
    pub program: PathBuf,
}

/// A running cluster.
#[derive(Clone, Debug)]
pub struct Started {
    /// The kubeconfig to use.
    pub kubeconfig: PathBuf,
    /// The cluster definition.
    pub cluster: Cluster,
}

/// Starts the cluster, reporting each step to `progress`.
#[boxed]
pub async fn up(request: Request, progress: &(dyn Fn(&str) + Sync)) -> Result<Started, Error> {
    let is_new_dir = !request.data_dir.exists();
    operations::files::create_trusted_dir(&request.data_dir)?;
    let layout = Layout::new(&request.data_dir);
    let cluster = match layout.exists() {
        true => reuse(&layout, &request, progress).await?,
        false => create(&layout, &request, progress).inspect_err(|_| {
            if is_new_dir {
                // Remove the directory if it is empty, because other commands would mistake it for a cluster.
                _ = std::fs::remove_dir(layout.root());
            }
        })?,
    };
    let pki = Pki::open(&layout.pki())?;
    let kubeconfig = write_kubeconfig(&layout, &request, &cluster, &pki)?;
    copy_images(&layout, &request.images)?;
    if let Some(file) = &request.private_registry {
        link_registries(&layout, file).map_err(failed("link", file))?;
    }
    if let Some(segment) = &cluster.segment {
        progress(&format!("preparing the network of {} nodes on {}", cluster.agents.len(), segment.bridge));
        machine::prepare(segment, &cluster)?;
    }
    if !cluster.agents.is_empty() {
        for network::firewall::Blocker { firewall, command } in machine::firewalls(&cluster) {
            progress(&format!("the firewall of {firewall} drops pod traffic; to allow it, run: {command}"));
        }
    }
    layout.share_backups(&cluster.servers)?;
    for server in &cluster.servers {
        start_server(&layout, &cluster, server, &request, progress)?;
    }
    let probe = Probe::new(&layout)?;
    wait_for_servers(&layout, &cluster, &probe).await?;
    progress(&format!("the API server is ready at {}", cluster.api_url()));
    for agent in &cluster.agents {
        start_agent(&layout, &cluster, agent, &pki, &request, progress)?;
    }
    let pods = wait_for_nodes(&layout, &cluster, &probe).await?;
    if !request.images.is_empty() {
        // A node that was already running imports the new archives before it responds.
        let nodes = images::Nodes::of_cluster(layout.root())?;
        if let Ok(Err(why)) = tokio::task::spawn_blocking(move || images::list(&nodes)).await {
            progress(&format!("the images may not be imported yet: {}", runtime::error::chain(&why)));
        }
    }
    if cluster.segment.is_some() {
        machine::route(&cluster.agents, &pods)?;
        machine::route_services(&cluster)?;
    }
    if request.disable.contains(&kontiki::Component::PodNetwork) {
        progress("nodes are ready once a CNI plugin is installed");
    } else if !cluster.agents.is_empty() {
        progress(&format!("{} of {} nodes are ready", cluster.agents.len(), cluster.agents.len()));
    }
    if cluster.simulated_nodes > 0 {
        start_simulated(&layout, &cluster, &request.program, progress)?;
        wait_for_simulated(&layout, &cluster, &probe, progress).await?;
    }
    Ok(Started { kubeconfig, cluster })
}

fn create(layout: &Layout, request: &Request, progress: &dyn Fn(&str)) -> Result<Cluster, Error> {
    if std::fs::metadata(layout.kubeconfig()).is_ok_and(|file| file.len() > 0) {
        return Err(Error::NameTaken(layout.kubeconfig()));
    }
    let has_supplied_keys = layout.pki().join("ca.crt").exists();
    let servers = request.servers.unwrap_or(1);
    let simulated_nodes = request.simulated_nodes.unwrap_or(0);
    let mut agents = request.agents.unwrap_or(u16::from(simulated_nodes == 0));
    if agents > 0 && !machine::is_root() {
        progress("not root: no containers, namespaces or service addresses; starting the control plane only");
        agents = 0;
    }
    let offer = machine::offer(servers, agents)?;
    let ranges = request.ranges.for_nodes(simulated_nodes.saturating_add(agents.into()), &offer.routed)?;
    let cluster = plan::cluster(servers, agents, request.isolated, ranges, &offer)?;
    cluster.check_capacity_for(simulated_nodes)?;
    let cluster = Cluster {
        simulated_nodes,
        has_supplied_keys,
        console_port: machine::console_port(&offer.ports),
        ..cluster
    };
    Pki::open(&layout.pki())?;
    layout.write(&cluster)?;
    progress(&format!("new cluster in {}", layout.root().display()));
    Ok(cluster)
}

async fn reuse(
    layout: &Layout,
    request: &Request,
    progress: &(dyn Fn(&str) + Sync),
) -> Result<Cluster, Error> {
    let before = layout.read()?;
    for server in &before.servers {
        let data_dir = layout.server(&server.name).join("data");
        kontiki::data_format::check_server(&data_dir)?;
        disk_reserve::release_if_full(&data_dir);
    }
    for agent in &before.agents {
        disk_reserve::release_if_full(&layout.agent(&agent.name).join("data"));
    }
    let mut cluster = update_definition(&before, request, progress)?;
    let differs =
        |requested: Option<u16>, has: usize| requested.is_some_and(|requested| usize::from(requested) != has);
    if differs(request.servers, cluster.servers.len()) || differs(request.agents, cluster.agents.len()) {
        return Err(Error::SizeChanged {
            dir: layout.root().to_owned(),
            servers: cluster.servers.len(),
            agents: cluster.agents.len(),
        });
    }
    let plan::Ranges { cluster_cidr, service_cidr } = request.ranges;
    if cluster_cidr.is_some_and(|requested| requested != cluster.cluster_cidr)
        || service_cidr.is_some_and(|requested| requested != cluster.service_cidr)
    {
        return Err(Error::CidrsChanged {
            dir: layout.root().to_owned(),
            pods: cluster.cluster_cidr,
            services: cluster.service_cidr,
        });
    }
    let simulated_nodes = request.simulated_nodes.unwrap_or(before.simulated_nodes);
    if simulated_nodes < before.simulated_nodes {
        return Err(Error::FewerSimulatedNodes {
            dir: layout.root().to_owned(),
            nodes: before.simulated_nodes,
        });
    }
    if simulated_nodes > 0 {
        cluster.check_capacity_for(simulated_nodes)?;
    }
    progress(&format!("existing cluster in {}", layout.root().display()));
    if cluster != before {
        // Stop the running processes, because they still use the machine's old address.
        for agent in &before.agents {
            process::stop(&layout.agent(&agent.name)).await?;
        }
        for server in &before.servers {
            process::stop(&layout.server(&server.name)).await?;
        }
        layout.write(&cluster)?;
    }
    if simulated_nodes != cluster.simulated_nodes {
        process::stop(&layout.simulated()).await?;
        cluster.simulated_nodes = simulated_nodes;
        layout.write(&cluster)?;
    }
    Ok(cluster)
}

/// Updates a cluster definition with the machine's current address, and adds nodes that could not be created
/// earlier.
fn update_definition(before: &Cluster, request: &Request, progress: &dyn Fn(&str)) -> Result<Cluster, Error> {
    let mut cluster = before.clone();
    let address = machine::own_address();
    if cluster.segment.is_none() && !address.is_loopback() {
        for agent in cluster.agents.iter_mut().filter(|agent| agent.address != address) {
            progress(&format!("the machine's address changed from {} to {address}", agent.address));
            agent.address = address;
        }
    }
    if let (true, Some(agents @ 1..)) = (cluster.agents.is_empty() && machine::is_root(), request.agents) {
        let offer = plan::HostResources { id: cluster.id.clone(), ..machine::offer(1, agents)? };
        let ranges = plan::Ranges {
            cluster_cidr: Some(cluster.cluster_cidr),
            service_cidr: Some(cluster.service_cidr),
        };
        let planned = plan::cluster(1, agents, request.isolated, ranges, &offer)?;
        (cluster.segment, cluster.agents) = (planned.segment, planned.agents);
    }
    Ok(cluster)
}

fn write_kubeconfig(
    layout: &Layout,
    request: &Request,
    cluster: &Cluster,
    pki: &Pki,
) -> Result<PathBuf, Error> {
    let text = admin_kubeconfig(cluster, pki)?;
    state::write_private(&layout.kubeconfig(), text.as_bytes())?;
    match &request.kubeconfig {
        Some(path) => {
            let path = std::path::absolute(path).unwrap_or_else(|_| path.clone());
            operations::files::export_private(&path, text.as_bytes())?;
            Ok(path)
        }
        None => Ok(layout.kubeconfig()),
    }
}

fn admin_kubeconfig(cluster: &Cluster, pki: &Pki) -> Result<String, Error> {
    let mut servers = vec![("kontiki".to_owned(), cluster.api_url())];
    if cluster.servers.len() > 1 {
        servers.extend(
            cluster.servers.iter().map(|server| (format!("kontiki-{}", server.name), server.api_url())),
        );
    }
    pki.admin_kubeconfig(&servers).map_err(Error::Pki)
}

/// Reissues the kubeconfig and the agents' certificates after a CA rotation. An agent cannot request its own,
/// because it may share its address with the servers.
pub(crate) fn renew_credentials(layout: &Layout, pki: &Pki) -> Result<(), Error> {
    let cluster = layout.read()?;
    state::write_private(&layout.kubeconfig(), admin_kubeconfig(&cluster, pki)?.as_bytes())?;
    for agent in &cluster.agents {
        let keys = layout.agent(&agent.name).join("pki");
        let is_current = |name: &str| {
            std::fs::read_to_string(keys.join(name)).is_ok_and(|text| is_issued_by(&text, pki.signer()))
        };
        if !is_current("client.crt") || !is_current("server.crt") {
            write_agent_keys(&keys, agent, cluster.addresses(agent.address)[0], pki)?;
        }
    }
    Ok(())
}

fn write_agent_keys(keys: &Path, agent: &Agent, address: IpAddr, pki: &Pki) -> Result<(), Error> {
    for (name, text) in pki.node_files(&agent.name, address)? {
        state::write_private(&keys.join(name), text.as_bytes())?;
    }
    Ok(())
}

fn copy_images(layout: &Layout, images: &[PathBuf]) -> Result<(), Error> {
    state::create_dir(&layout.images())?;
    for image in images {
        let Some(name) = image.file_name() else {
            return Err(Error::NoArchive(image.clone()));
        };
        let mut name = name.to_owned();
        if !runtime::image::imports::is_archive(image) {
            name.push(".tar");
        }
        crate::data_dir::record_import(&layout.images(), name.as_ref())?;
        durable_file::Options::new()
            .no_sync()
            .copy(image, &layout.images().join(name))
            .map_err(failed("copy", image))?;
    }
    Ok(())
}

/// Symlinks the registries file, so that it also applies to running agents and to a later `up` without the
/// flag.
fn link_registries(layout: &Layout, file: &Path) -> std::io::Result<()> {
    let (file, link) = (std::path::absolute(file)?, layout.registries());
    let is_the_link = file.file_name() == link.file_name()
        && file.parent().is_some_and(|parent| Layout::new(parent).root() == layout.root());
    if is_the_link {
        return Ok(());
    }
    if link.is_symlink() {
        std::fs::remove_file(&link)?;
    }
    std::os::unix::fs::symlink(file, link)
}

fn start_server(
    layout: &Layout,
    cluster: &Cluster,
    server: &Server,
    request: &Request,
    progress: &dyn Fn(&str),
) -> Result<(), Error> {
    let dir = layout.server(&server.name);
    if process::running(&dir).is_some() {
        return Ok(());
    }
    let advertise = match (&cluster.segment, cluster.agents.first()) {
        (Some(segment), _) => segment.gateway(),
        (None, Some(agent)) => agent.address,
        (None, None) => std::net::Ipv4Addr::LOCALHOST,
    };
    let advertise = cluster.addresses(advertise)[0];
    let everywhere = if advertise.is_ipv6() { IpAddr::from([0_u8; 16]) } else { IpAddr::from([0_u8; 4]) };
    let peer = |s: &Server| Peer { name: s.name.clone(), url: s.peer_url() };
    let mut options = kontiki::Options::default();
    options.name = server.name.clone();
    options.data_dir = dir.join("data");
    options.pki_dir = Some(layout.pki());
    options.listen = (everywhere, server.api_port).into();
    options.listen_shared = cluster.shared_port.map(|port| (everywhere, port).into());
    options.console_listen = cluster.console_port.map(|port| (everywhere, port).into());
    options.advertise = advertise;
    options.cluster_token = cluster.id.clone();
    options.peers = cluster.servers.iter().map(peer).collect();
    options.listen_peer = Some(([127, 0, 0, 1], server.peer_port).into());
    options.listen_etcd = Some(([127, 0, 0, 1], server.etcd_port).into());
    options.cluster_cidr = cluster.cluster_cidr;
    options.service_cidr = cluster.service_cidr;
    options.domain = cluster.domain.clone();
    options.disable.clone_from(&request.disable);
    options.history_window.clone_from(&request.history_window);
    options.upgrade_delay.clone_from(&request.upgrade_delay);
    let pid = process::start(&request.program, "server", &options, &dir)?;
    progress(&format!("{} started (pid {pid}, port {})", server.name, server.api_port));
    Ok(())
}

fn start_agent(
    layout: &Layout,
    cluster: &Cluster,
    agent: &Agent,
    pki: &Pki,
    request: &Request,
    progress: &dyn Fn(&str),
) -> Result<(), Error> {
    let dir = layout.agent(&agent.name);
    if process::running(&dir).is_some() {
        return Ok(());
    }
    let address = cluster.segment.as_ref().map_or(std::net::Ipv4Addr::LOCALHOST, plan::Segment::gateway);
    let (address, own) = (cluster.addresses(address)[0], cluster.addresses(agent.address));
    let keys = dir.join("pki");
    write_agent_keys(&keys, agent, own[0], pki)?;
    let mut options = node::Options::default();
    options.name = agent.name.clone();
    options.address = own[0];
    options.secondary_address = own.get(1).copied();
    options.port = agent.port;
    options.data_dir = dir.join("data");
    options.instance = format!("{}-{}", cluster.id, agent.name);
    options.servers = cluster
        .servers
        .iter()
        .map(|server| format!("https://{}", SocketAddr::new(address, server.api_port)))
        .collect();
    options.use_pki_dir(&keys);
    options.network_namespace = agent.namespace.as_ref().map(|name| Path::new("/run/netns").join(name));
    options.image_dirs = vec![layout.images()];
    options.private_registry = Some(layout.registries());
    options.cluster_cidr = cluster.cluster_cidr;
    options.service_cidr = cluster.service_cidr;
    options.domain = cluster.domain.clone();
    options.disable = request.disable.clone();
    // Use low eviction thresholds, because a trial cluster runs on a user's machine, whose disk may be
    // nearly full. The disk threshold is just above the size of a server's disk reserve, so that a pod
    // that filled the disk is still evicted after the reserve is released.
    options.eviction_hard =
        [("memory.available".into(), "100Mi".into()), ("nodefs.available".into(), "400Mi".into())].into();
    // A local cluster must not change the host's logind settings.
    options.shutdown_grace_period_seconds = 0;
    let pid = process::start(&request.program, "agent", &options, &dir)?;
    progress(&format!("{} started (pid {pid}, address {})", agent.name, own[0]));
    Ok(())
}

fn start_simulated(
    layout: &Layout,
    cluster: &Cluster,
    program: &Path,
    progress: &dyn Fn(&str),
) -> Result<(), Error> {
    let dir = layout.simulated();
    if process::running(&dir).is_some() {
        return Ok(());
    }
    let options = simulated::Options {
        data_dir: layout.root().to_owned(),
        nodes: cluster.simulated_nodes,
        // Keep real workloads off simulated nodes, which run nothing.
        taint: !cluster.agents.is_empty(),
        ..simulated::Options::default()
    };
    let pid = process::start(program, "simulate", &options, &dir)?;
    progress(&format!("{} simulated nodes started (pid {pid})", options.nodes));
    Ok(())
}

async fn wait_for_servers(layout: &Layout, cluster: &Cluster, probe: &Probe) -> Result<(), Error> {
    let deadline = Instant::now() + SERVERS_TIMEOUT;
    for server in &cluster.servers {
        let dir = layout.server(&server.name);
        while !probe.server(server).await.is_some_and(|health| health.ready) {
            check(&server.name, &dir, deadline, SERVERS_TIMEOUT)?;
            tokio::time::sleep(POLL).await;
        }
    }
    Ok(())
}

/// Waits for the nodes and returns each node's pod CIDRs.
async fn wait_for_nodes(
    layout: &Layout,
    cluster: &Cluster,
    probe: &Probe,
) -> Result<BTreeMap<String, Vec<String>>, Error> {
    let deadline = Instant::now() + NODES_TIMEOUT;
    loop {
        let ready = probe.started_nodes(layout, cluster).await;
        let Some(missing) = cluster.agents.iter().find(|agent| !ready.contains_key(&agent.name)) else {
            return Ok(ready);
        };
        check(&missing.name, &layout.agent(&missing.name), deadline, NODES_TIMEOUT)?;
        tokio::time::sleep(POLL).await;
    }
}

async fn wait_for_simulated(
    layout: &Layout,
    cluster: &Cluster,
    probe: &Probe,
    progress: &(dyn Fn(&str) + Sync),
) -> Result<(), Error> {
    let nodes = cluster.simulated_nodes;
    let time_limit = NODES_TIMEOUT + SIMULATED_TIMEOUT * nodes;
    let deadline = Instant::now() + time_limit;
    while ready::count_simulated(cluster, &probe.ready_nodes(cluster).await) < nodes {
        check("the node simulator", &layout.simulated(), deadline, time_limit)?;
        tokio::time::sleep(POLL + SIMULATED_POLL * nodes).await;
    }
    progress(&format!("{nodes} of {nodes} simulated nodes are ready"));
    Ok(())
}

/// Fails if the process has exited or the deadline has passed.
fn check(name: &str, dir: &Path, deadline: Instant, time_limit: Duration) -> Result<(), Error> {
    let what = if process::running(dir).is_none() {
        "exited during startup".to_owned()
    } else if Instant::now() > deadline {
        format!("was not ready after {time_limit:?}")
    } else {
        return Ok(());
    };
    Err(Error::Process { name: name.to_owned(), what, log: process::log_tail(dir) })
}
