//! A node: CRI runtime, node agent, service proxy, network policies, cluster DNS and routes to the other
//! nodes, in one process.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use async_recursion::async_recursion as boxed;
use client::{Client, Informers, Supervisor, events::Recorder, grpc::Remote};
use network::{dns_redirect::DnsRedirect, firewall, policy::Enforcer, proxy};
use node_agent::cri;
use operations::{
    files::failed,
    identity::Guard,
    join::maintenance::{self, NodeMaintenance},
    settings::{Component, ranges},
};
use tasks::{Failure, TaskSet};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use crate::{
    Options, dns_process, ingress_proxy, metrics, peers, remote_nodes::RemoteNodes, resolver, tunnel, volumes,
};

/// Why a node could not start or had to stop.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// The data directory was written by an incompatible version.
    #[error(transparent)]
    Format(#[from] store::UnsupportedFormat),
    /// The options are invalid.
    #[error("{0}")]
    Options(String),
    /// The ingress proxy could not be stopped.
    #[error("cannot stop the ingress proxy: {0}")]
    Ingress(String),
    /// A certificate or key could not be read.
    #[error(transparent)]
    #[doc(hidden)]
    File(#[from] operations::files::FileError),
    /// The servers' addresses or our certificates cannot be used.
    #[error("cannot connect to the servers")]
    #[doc(hidden)]
    Connect(#[from] client::grpc::ConnectError),
    /// The node's join state is unusable, or the node has left the cluster.
    #[error(transparent)]
    #[doc(hidden)]
    Join(#[from] operations::join::Error),
    /// The container runtime failed.
    #[error("the container runtime failed")]
    #[doc(hidden)]
    Runtime(#[from] runtime::Error),
    /// A request over the CRI socket failed.
    #[error("cannot reach the container runtime: {0}")]
    #[doc(hidden)]
    Cri(cri::Error),
    /// The node agent failed.
    #[error("the node agent failed")]
    #[doc(hidden)]
    NodeAgent(#[from] node_agent::Error),
    /// Cluster DNS failed.
    #[error("cluster DNS failed")]
    Dns(#[source] std::io::Error),
    /// The node's addresses could not be configured.
    #[error("the node's addresses cannot be set")]
    #[doc(hidden)]
    Address(#[from] network::address::Error),
    /// The pod network failed.
    #[error("the pod network failed")]
    Network(#[source] Box<dyn std::error::Error + Send + Sync>),
    /// The named task exited unexpectedly.
    #[error("{0} exited unexpectedly")]
    Ended(&'static str),
}

impl Error {
    pub(crate) fn options(why: impl std::fmt::Display) -> Self {
        Self::Options(why.to_string())
    }

    pub(crate) fn network(why: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> Self {
        Self::Network(why.into())
    }
}

/// A running node. It requires root, and `main` must call [`run_subprocess`](crate::run_subprocess) first.
///
/// ```no_run
/// # async fn example(shutdown: kontiki::CancellationToken) -> Result<(), kontiki::agent::Error> {
/// let mut options = kontiki::agent::Options::default();
/// options.name = "worker".into();
/// options.address = [192, 0, 2, 2].into();
/// options.data_dir = "/var/lib/worker".into();
/// options.servers = vec!["https://192.0.2.1:6443".into()];
/// // `kontiki kubeconfig --node` writes these certificates.
/// options.use_pki_dir("/etc/worker/pki".as_ref());
/// kontiki::Agent::start(options).await?.run(shutdown).await
/// # }
/// ```
pub struct Agent {
    parts: TaskSet<Error>,
    handle: node_agent::agent::Handle,
    _lock: Option<std::fs::File>,
}

impl Agent {
    /// Starts the node. Pods left running by an earlier agent are adopted unchanged (invariant N1).
    #[boxed]
    pub async fn start(options: Options) -> Result<Self, Error> {
        let options = options.settled()?;
        crate::data_format::claim(&options.data_dir)?;
        let lock = maintenance::lock(&options.operations())?;
        let connection = Arc::new(Remote::connect(&options.servers, &options.tls()?)?);
        let objects = Arc::new(Guard::new(connection.clone(), &options.data_dir, &options.name));
        let parts = TaskSet::new();
        let stop = parts.stop_signal().clone();

        let (socket, pod_network, stream_handler) = match &options.container_runtime_endpoint {
            Some(socket) => (socket.clone(), None, None),
            None => {
                let (of, ending) = (options.runtime()?, stop.clone());
                let socket = of.socket.clone();
                let server = runtime::Server::start(of).await?;
                let (network, stream_handler) = (server.pod_network(), server.stream_handler());
                parts.spawn_essential("the container runtime", async move {
                    server.serve(ending).await.map_err(Error::from)
                });
                (socket, Some(network), Some(stream_handler))
            }
        };

        let public_key = match &pod_network {
            Some(network) => peers::start_wireguard(&options, network).await?,
            None => None,
        };

        let informers = Informers::new(objects.clone(), stop.clone());
        let (maintenance, of, ending) = (
            NodeMaintenance::new(&options.operations(), connection.clone())?,
            informers.clone(),
            stop.clone(),
        );
        let certificates = metrics::Certificates {
            files: [options.client_certificate.clone(), options.server_certificate.clone()],
            failed_renewals: maintenance.failed_renewals.clone(),
        };
        parts.spawn_essential("certificate renewal", async move {
            maintenance.run(of, ending).await.map_err(Error::from)
        });
        let own_address = operations::join::node::own_address(&options.operations())?;
        if let Some(own) = own_address.clone() {
            let changed = stop.clone().run_until_cancelled_owned(own.changed());
            parts.spawn_essential("the address monitor", async move {
                changed.await.map_or(Ok(()), |moved| Err(Error::from(moved)))
            });
        }
        let health = proxy::Health::default();
        let (outages, proxy_health) = (health.outages(), health.clone());
        let redirect = DnsRedirect::new(options.instance());
        let dns_address = ranges::dns_address(options.service_cidr);
        let dns_feed =
            (!options.disable.contains(&Component::Dns)).then(|| dns::Feed::new(&informers, &options.name));
        if let Some(feed) = dns_feed.clone() {
            network::address::add(dns_address).await?;
            let of = resolver::dns_options(&options, dns_address);
            let dns = dns_process::start(of, &options.data_dir, feed, stop.clone());
            let dns = dns.await.map_err(Error::Dns)?;
            parts.spawn_essential("cluster DNS", async move { dns.await.map_err(Error::Dns) });
            let (outages, ending) = (outages.clone(), stop.clone());
            parts.spawn_essential_infallible("the cluster DNS rules", async move {
                ending.run_until_cancelled(redirect.maintain(dns_address, &outages)).await
            });
        } else {
            dns_process::remove(&options.data_dir).await.map_err(Error::Dns)?;
            redirect.remove().await.map_err(Error::network)?;
            network::address::remove(dns_address).await?;
        }
        let has_proxy = !options.disable.contains(&Component::ServiceProxy);
        let (recorder, events) = Recorder::new(Client::new(objects.clone()), "service-proxy", &options.name);
        if has_proxy {
            let serving = health.clone().serve(options.name.clone(), informers.clone(), stop.clone());
            parts.spawn_essential_infallible("the service proxy health server", serving);
            // This task exits when the last recorder is dropped, and only proxies keep one.
            parts.spawn_essential_infallible("the service proxy event recorder", events.run(stop.clone()));
        }
        let remote_nodes = RemoteNodes::new(&options);
        let (remote, of, ending) = (remote_nodes.clone(), informers.clone(), stop.clone());
        let client = Client::new(objects.clone());
        parts.spawn_essential_infallible("the tunnel to other clusters", async move {
            ending.run_until_cancelled(Box::pin(remote.run(&client, &of))).await
        });
        for proxy in options.proxies() {
            if !has_proxy {
                proxy.remove().await.map_err(Error::network)?;
                continue;
            }
            let proxy = proxy.with_recorder(recorder.clone()).with_reachability(remote_nodes.reachability());
            let (proxy, of, ending) = (proxy.reporting_to(health.clone()), informers.clone(), stop.clone());
            parts.spawn_essential_infallible("the service proxy", async move { proxy.run(of, ending).await });
        }
        let (needs, ending) = (options.firewall(), stop.clone());
        parts.spawn_essential_infallible("the firewall check", async move {
            ending.run_until_cancelled(warn_of_firewalls(needs)).await
        });
        let (name, of, ending) = (options.name.clone(), informers.clone(), stop.clone());
        parts.spawn_essential_infallible("load balancers", async move {
            network::load_balancer::run(name, of, has_proxy.then_some(health), ending).await
        });
        let policies = if options.disable.contains(&Component::NetworkPolicy) {
            warn!("network policies are disabled: this node does not enforce them");
            Enforcer::new(options.policy()).remove().await.map_err(Error::network)?;
            None
        } else {
            let (recorder, writer) =
                Recorder::new(Client::new(objects.clone()), "network-policies", &options.name);
            let enforcer = Enforcer::new(options.policy()).reporting_to(outages.clone(), recorder);
            let enforcer = enforcer.with_marker_file(options.data_dir.join("no-network-policies"));
            let (policies, of, ending) = (enforcer.handle(), informers.clone(), stop.clone());
            if !options.disable.contains(&Component::Ingress) {
                // A proxy started by a previous agent may already be listening on these ports.
                policies.set_proxy_ports(&options.ingress_ports, &[]);
            }
            parts.spawn_essential_infallible("network policies", async move {
                tokio::join!(writer.run(ending.clone()), enforcer.run(of, ending))
            });
            Some(policies)
        };
        let of_ingress: node_agent::WriteMetrics = if options.disable.contains(&Component::Ingress) {
            ingress_proxy::remove(&options).await?;
            Arc::new(|_| ())
        } else {
            let mut server =
                ingress::Server::new(ingress_proxy::options(&options), objects.clone(), informers.clone())
                    .with_reachability(remote_nodes.reachability());
            if let Some(policies) = policies.clone() {
                server =
                    server.with_ports_handler(Box::new(move |tcp, udp| policies.set_proxy_ports(tcp, udp)));
            }
            let (metrics, ending) = (server.metrics(), stop.clone());
            parts.spawn_essential_infallible("ingress", async move { server.run(ending).await });
            Arc::new(move |text| text.push_str(&metrics.to_string()))
        };
        {
            let (name, of, ending) = (options.name.clone(), informers.clone(), stop.clone());
            let (client, is_built_in) = (Client::new(objects.clone()), options.has_built_in_network());
            parts.spawn_essential_infallible("network settings", async move {
                let published = peers::publish(&name, public_key.as_deref(), is_built_in, &client, &of);
                ending.run_until_cancelled(Box::pin(published)).await;
            });
        }
        if let Some(network) = pod_network {
            let (name, of, ending) = (options.name.clone(), informers.clone(), stop.clone());
            let outages = outages.clone();
            parts.spawn_essential_infallible("routes", async move {
                let kept =
                    async { tokio::join!(peers::follow(&name, &network, &of), network.maintain(&outages)) };
                ending.run_until_cancelled(kept).await;
            });
        }

        let runtime = cri::Remote::new(&socket).map_err(Error::Cri)?;
        let runtime = Arc::new(runtime);
        let tunnels = Arc::new(tunnel::Tunnels::new(&options, &informers, runtime.clone()));
        let volume_engine = volumes::engine(&options, &informers);
        let (counted, tunneled) = (tunnels.clone(), tunnels.agent.clone());
        let supervisor = Supervisor::new(&options.name, objects.clone()).informers(informers);
        let monitor = supervisor.monitor();
        let isolate: node_agent::Isolate = Arc::new(move |pod, addresses| {
            let policies = policies.clone();
            Box::pin(async move {
                let Some(policies) = policies else { return true };
                policies.isolate(&pod, &addresses).await
            })
        });
        let health: node_agent::HealthCheck = Arc::new(move || outages.describe());
        let readiness: node_agent::HealthCheck =
            Arc::new(move || Some(own_address.as_ref()?.fault()?.to_string()));
        let of_dns: node_agent::WriteMetrics =
            Arc::new(move |text| dns_feed.iter().for_each(|feed| feed.write_metrics(text)));
        let of_proxy: node_agent::WriteMetrics = Arc::new(move |text| proxy_health.write_metrics(text));
        let requests = connection.metrics();
        let metrics: node_agent::WriteMetrics = Arc::new(move |text| {
            operations::process_metrics::write(text);
            requests.write(text);
            certificates.write(client::clock::now().as_second(), text);
            monitor.write_metrics(text);
            counted.write_metrics(text);
            remote_nodes.write_metrics(text);
        });
        let of = options.node_agent(socket);
        let prober = Arc::new(node_agent::TcpProber { connection: connection.clone() });
        #[cfg(feature = "pod-logs")]
        let log_pipeline = crate::log_pipeline::LogPipeline::open(&options, &of)?;
        #[cfg(feature = "pod-logs")]
        if let Some(log_pipeline) = log_pipeline.clone() {
            parts.spawn_essential_infallible("log retention", log_pipeline.run(stop.clone()));
        }
        let agent = node_agent::AgentPlugin::new(Box::new(move || {
            let agent = node_agent::Agent::new(of.clone(), objects.clone(), runtime.clone())?;
            #[cfg(feature = "pod-logs")]
            let agent = match &log_pipeline {
                Some(log_pipeline) => log_pipeline.attach(agent),
                None => agent,
            };
            let agent = agent.isolated_by(isolate.clone()).with_prober(prober.clone());
            Ok(agent
                .with_local_streams(tunneled.clone(), stream_handler.clone())
                .with_volume_engine(volume_engine.clone())
                .with_health_check(health.clone())
                .with_readiness_check(readiness.clone())
                .with_metrics(metrics.clone())
                .with_metrics_at("dns", of_dns.clone())
                .with_metrics_at("ingress", of_ingress.clone())
                .with_metrics_at("proxy", of_proxy.clone()))
        }))?;
        let handle = agent.handle();
        let ending = stop.clone();
        parts.spawn_essential_infallible("the tunnels to the servers", async move {
            ending.run_until_cancelled(tunnels.run()).await
        });
        let running = supervisor.plugin(agent).prepare(stop.clone()).map_err(Error::options)?;
        parts.spawn_essential_infallible("the node agent", running);
        info!(node = options.name, address = %options.address, "node started");
        Ok(Self { parts, handle, _lock: lock })
    }

    /// Waits until the node has reported that it is ready.
    #[boxed]
    pub async fn ready(&mut self) {
        self.handle.ready().await;
    }

    /// Runs until `shutdown` is canceled or a task fails. Pods keep running in either case.
    #[boxed]
    pub async fn run(self, shutdown: CancellationToken) -> Result<(), Error> {
        self.parts.run(&shutdown, None).await.map_err(|failure| match failure {
            Failure::Failed(error) => error,
            Failure::Ended(part) => Error::Ended(part),
            Failure::StopTimeout(_) => unreachable!("the shutdown has no time limit"),
        })
    }
}

/// Interval between host firewall checks. The check repeats because Docker, which adds firewall rules, may
/// start after the agent.
const FIREWALL_CHECK: Duration = Duration::from_secs(300);

/// Logs a warning, with the command to fix it, when a firewall starts blocking pod traffic.
async fn warn_of_firewalls(needs: firewall::Needs) {
    let mut known = Vec::new();
    loop {
        let needs = needs.clone();
        let found =
            tokio::task::spawn_blocking(move || firewall::obstacles(&needs)).await.unwrap_or_default();
        for firewall::Blocker { firewall, command } in found.iter().filter(|one| !known.contains(*one)) {
            warn!("the firewall of {firewall} drops pod traffic; to allow it, run: {command}");
        }
        known = found;
        tokio::time::sleep(FIREWALL_CHECK).await;
    }
}

/// The subdirectories of an agent's data directory under which [`clean_up`] removes all mounts.
pub const MOUNT_DIRS: [&str; 4] = ["run", "runtime/sandboxes", "agent/pods", "agent/plugins"];

/// Removes everything a stopped agent left in the kernel: the ingress proxy, cluster DNS, containers, mounts,
/// cgroups, interfaces, rules.
#[boxed]
pub async fn clean_up(options: Options) -> Result<(), Error> {
    let options = options.settled()?;
    node_agent::host_paths::withdraw(&options.node_agent(PathBuf::new()))
        .map_err(failed("use", node_agent::host_paths::LOGS))?;
    ingress_proxy::remove(&options).await?;
    dns_process::remove(&options.data_dir).await.map_err(Error::Dns)?;
    runtime::confine::remove(&volumes::cgroup(&options)).await?;
    if options.container_runtime_endpoint.is_none() {
        let mut of = options.runtime()?;
        of.image_dirs.clear();
        of.network.cni.force_detach = true;
        let server = runtime::Server::start(of.clone()).await?;
        let network = server.pod_network();
        let stop = CancellationToken::new();
        let serving = tasks::run_to_completion("the container runtime", server.serve(stop.clone()));
        let removed = remove_sandboxes(&of.socket).await;
        stop.cancel();
        serving.await.map_err(|_| Error::Ended("the container runtime"))??;
        removed?;
        network.remove().await.map_err(Error::network)?;
        // Leave other mounts alone: they are disks that the operator mounted, for example for images, logs or
        // a single volume.
        let ours = MOUNT_DIRS.map(|name| options.data_dir.join(name));
        runtime::remove::leftovers(&ours, &of.cgroup_parent)?;
    }
    for proxy in options.proxies() {
        proxy.remove().await.map_err(Error::network)?;
    }
    RemoteNodes::new(&options).remove().await.map_err(Error::network)?;
    Enforcer::new(options.policy()).remove().await.map_err(Error::network)?;
    DnsRedirect::new(options.instance()).remove().await.map_err(Error::network)?;
    network::address::remove(ranges::dns_address(options.service_cidr)).await?;
    Ok(())
}

async fn remove_sandboxes(socket: &Path) -> Result<(), Error> {
    use cri::Runtime as _;
    let runtime = cri::Remote::new(socket).map_err(Error::Cri)?;
    for sandbox in runtime.list_sandboxes(cri::Selector::new()).await.map_err(Error::Cri)? {
        runtime.stop_sandbox(&sandbox.id).await.map_err(Error::Cri)?;
        runtime.remove_sandbox(&sandbox.id).await.map_err(Error::Cri)?;
    }
    Ok(())
}
