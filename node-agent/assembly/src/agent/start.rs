//! Starts the parts of a node. A disabled part removes what an earlier agent left of it in the kernel.

use std::{collections::BTreeSet, path::PathBuf, sync::Arc, time::Duration};

use api::objects::Objects;
use client::{Client, Informers, Supervisor, events::Recorder, grpc::Remote, remote_nodes::Reachability};
use futures::{FutureExt as _, TryFutureExt as _};
use network::{
    dns_redirect::DnsRedirect,
    firewall,
    pod::PodNetwork,
    policy::{self, Enforcer},
    proxy,
};
use node_agent::{HealthCheck, StreamHandler, WriteMetrics, cri};
use operations::{
    identity::Guard,
    join::{self, address::OwnAddress, maintenance::NodeMaintenance},
    settings::{Component, ranges},
};
use tasks::TaskSet;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use crate::{
    Error, Options, dns_process, ingress_proxy, metrics, peers, reachability, remote_nodes::RemoteNodes,
    resolver, tunnel, volumes,
};

/// Interval between host firewall checks. The check repeats because Docker, which adds firewall rules, may
/// start after the agent.
const FIREWALL_CHECK: Duration = Duration::from_secs(300);

/// Who runs the node's containers.
enum ContainerRuntime {
    /// The runtime in this process, which also owns the pod network.
    BuiltIn { socket: PathBuf, network: Arc<PodNetwork>, streams: StreamHandler },
    /// The CRI server at `container_runtime_endpoint`.
    External { socket: PathBuf },
}

/// What the parts of a node share.
struct Wiring<'a> {
    options: &'a Options,
    tasks: &'a TaskSet<Error>,
    connection: Arc<Remote>,
    objects: Arc<dyn Objects>,
    informers: Informers,
    health: proxy::Health,
}

/// The parts that the node agent calls, or whose health and metrics it serves.
struct Parts {
    runtime: ContainerRuntime,
    certificates: metrics::Certificates,
    own_address: Option<OwnAddress>,
    dns_feed: Option<dns::Feed>,
    remote_nodes: Arc<RemoteNodes>,
    unreachable_neighbors: watch::Sender<BTreeSet<String>>,
    policies: Option<policy::Handle>,
    ingress_metrics: WriteMetrics,
}

/// Starts all parts as `tasks`. The node agent is last, because it depends on the others.
pub(super) async fn start(options: &Options, tasks: &TaskSet<Error>) -> Result<node_agent::Handle, Error> {
    let options = &options.clone().with_join_state()?;
    let connection = Arc::new(Remote::connect(&options.servers, &options.tls()?)?);
    let objects = Arc::new(Guard::new(connection.clone(), &options.data_dir, &options.name));
    let restored = tasks.stop_signal().clone().run_until_cancelled_owned(objects.restored());
    let restored = restored.map(|seen| seen.map_or(Ok(()), |()| Err(join::Error::Restored.into())));
    tasks.spawn_essential("the check for a restored cluster", restored);
    let runtime = start_runtime(options, tasks).await?;
    let public_key = match &runtime {
        ContainerRuntime::BuiltIn { network, .. } => peers::start_wireguard(options, network).await?,
        ContainerRuntime::External { .. } => None,
    };
    let informers = Informers::new(objects.clone(), tasks.stop_signal().clone());
    let node = Wiring { options, tasks, connection, objects, informers, health: proxy::Health::default() };

    let certificates = node.renew_certificates()?;
    let own_address = node.monitor_address()?;
    let dns_feed = node.start_dns().await?;
    let remote_nodes = node.connect_other_clusters();
    let unreachable_neighbors = watch::Sender::default();
    let reachability = node.track_reachability(&remote_nodes, unreachable_neighbors.subscribe());
    let proxy_recorder = node.start_service_proxy(&reachability).await?;
    node.tasks.spawn_endless("the firewall check", warn_of_firewalls(options.firewall()));
    node.start_load_balancers(proxy_recorder);
    let policies = node.enforce_policies().await?;
    let ingress_metrics = node.start_ingress(reachability, policies.clone()).await?;
    node.publish_network_settings(public_key);
    if let ContainerRuntime::BuiltIn { network, .. } = &runtime {
        node.maintain_routes(network.clone());
    }
    let handle = node.start_agent(Parts {
        runtime,
        certificates,
        own_address,
        dns_feed,
        remote_nodes,
        unreachable_neighbors,
        policies,
        ingress_metrics,
    })?;
    info!(node = options.name, address = %options.address, "node started");
    Ok(handle)
}

async fn start_runtime(options: &Options, tasks: &TaskSet<Error>) -> Result<ContainerRuntime, Error> {
    if let Some(socket) = options.container_runtime_endpoint.clone() {
        return Ok(ContainerRuntime::External { socket });
    }
    let runtime_options = options.runtime()?;
    let socket = runtime_options.socket.clone();
    let server = runtime::Server::start(runtime_options).await?;
    let (network, streams) = (server.pod_network(), server.stream_handler());
    let serving = server.serve(tasks.stop_signal().clone());
    tasks.spawn_essential("the container runtime", serving.map_err(Error::from));
    Ok(ContainerRuntime::BuiltIn { socket, network, streams })
}

impl Wiring<'_> {
    fn renew_certificates(&self) -> Result<metrics::Certificates, Error> {
        let maintenance = NodeMaintenance::new(&self.options.operations(), self.connection.clone())?;
        let certificates = metrics::Certificates {
            files: [self.options.client_certificate.clone(), self.options.server_certificate.clone()],
            failed_renewals: maintenance.failed_renewals.clone(),
        };
        let renewing = maintenance.run(self.informers.clone(), self.stop());
        self.tasks.spawn_essential("certificate renewal", renewing.map_err(Error::from));
        Ok(certificates)
    }

    /// Stops the node when the machine's address changes.
    fn monitor_address(&self) -> Result<Option<OwnAddress>, Error> {
        let own_address = join::node::own_address(&self.options.operations())?;
        if let Some(own) = own_address.clone() {
            let changed = self.stop().run_until_cancelled_owned(own.changed());
            let changed = changed.map(|moved| moved.map_or(Ok(()), |why| Err(Error::from(why))));
            self.tasks.spawn_essential("the address monitor", changed);
        }
        Ok(own_address)
    }

    async fn start_dns(&self) -> Result<Option<dns::Feed>, Error> {
        let (options, outages) = (self.options, self.health.outages());
        let (redirect, address) =
            (DnsRedirect::new(options.instance()), ranges::dns_address(options.service_cidr));
        if !self.is_enabled(Component::Dns) {
            dns_process::remove(&options.data_dir).await.map_err(Error::Dns)?;
            redirect.remove().await.map_err(Error::network)?;
            network::address::remove(address).await?;
            return Ok(None);
        }
        let feed = dns::Feed::new(&self.informers, &options.name);
        network::address::add(address).await?;
        let dns_options = resolver::dns_options(options, address);
        let dns = dns_process::start(dns_options, &options.data_dir, feed.clone(), self.stop());
        let dns = dns.await.map_err(Error::Dns)?;
        self.tasks.spawn_essential("cluster DNS", dns.map_err(Error::Dns));
        let maintaining = async move { redirect.maintain(address, &outages).await };
        self.tasks.spawn_endless("the cluster DNS rules", maintaining);
        Ok(Some(feed))
    }

    fn connect_other_clusters(&self) -> Arc<RemoteNodes> {
        let remote_nodes = RemoteNodes::new(self.options);
        let (remote, client, informers) = (remote_nodes.clone(), self.client(), self.informers.clone());
        self.tasks.spawn_endless("the tunnel to other clusters", async move {
            Box::pin(remote.run(&client, &informers)).await;
        });
        remote_nodes
    }

    fn track_reachability(
        &self,
        remote_nodes: &RemoteNodes,
        neighbors: watch::Receiver<BTreeSet<String>>,
    ) -> watch::Receiver<Reachability> {
        let (remote, informers) = (remote_nodes.reachability(), self.informers.clone());
        // A CNI plugin may give a pod an address from another node's pod CIDR.
        if !self.options.has_built_in_network() {
            return remote;
        }
        let (combined, receiver) = watch::channel(remote.borrow().clone());
        self.tasks.spawn_endless("reachability", async move {
            reachability::combine(remote, neighbors, &informers, &combined).await;
        });
        receiver
    }

    /// Returns the event recorder of the service proxy, unless the proxy is disabled.
    async fn start_service_proxy(
        &self,
        reachability: &watch::Receiver<Reachability>,
    ) -> Result<Option<Recorder>, Error> {
        let Self { options, tasks, informers, health, .. } = self;
        if !self.is_enabled(Component::ServiceProxy) {
            for proxy in options.proxies() {
                proxy.remove().await.map_err(Error::network)?;
            }
            return Ok(None);
        }
        let serving = health.clone().serve(options.name.clone(), informers.clone(), self.stop());
        tasks.spawn_essential_infallible("the service proxy health server", serving);
        let (recorder, events) = Recorder::new(self.client(), "service-proxy", &options.name);
        // This task exits when the last recorder is dropped, which happens only at shutdown.
        tasks.spawn_essential_infallible("the service proxy event recorder", events.run(self.stop()));
        for proxy in options.proxies() {
            let proxy = proxy.with_recorder(recorder.clone()).with_reachability(reachability.clone());
            let running = proxy.reporting_to(health.clone()).run(informers.clone(), self.stop());
            tasks.spawn_essential_infallible("the service proxy", running);
        }
        Ok(Some(recorder))
    }

    fn start_load_balancers(&self, proxy_recorder: Option<Recorder>) {
        let name = self.options.name.clone();
        let health = proxy_recorder.map(|recorder| (self.health.clone(), recorder));
        let running = network::load_balancer::run(name, self.informers.clone(), health, self.stop());
        self.tasks.spawn_essential_infallible("load balancers", running);
    }

    async fn enforce_policies(&self) -> Result<Option<policy::Handle>, Error> {
        let options = self.options;
        if !self.is_enabled(Component::NetworkPolicy) {
            warn!("network policies are disabled: this node does not enforce them");
            Enforcer::new(options.policy()).remove().await.map_err(Error::network)?;
            return Ok(None);
        }
        let (recorder, writer) = Recorder::new(self.client(), "network-policies", &options.name);
        let enforcer = Enforcer::new(options.policy()).reporting_to(self.health.outages(), recorder);
        let enforcer = enforcer.with_marker_file(options.data_dir.join("no-network-policies"));
        let (policies, informers, stop) = (enforcer.handle(), self.informers.clone(), self.stop());
        if self.is_enabled(Component::Ingress) {
            // A proxy started by a previous agent may already be listening on these ports.
            policies.set_proxy_ports(&options.ingress_ports, &[]);
        }
        self.tasks.spawn_essential_infallible("network policies", async move {
            tokio::join!(writer.run(stop.clone()), enforcer.run(informers, stop))
        });
        Ok(Some(policies))
    }

    async fn start_ingress(
        &self,
        reachability: watch::Receiver<Reachability>,
        policies: Option<policy::Handle>,
    ) -> Result<WriteMetrics, Error> {
        if !self.is_enabled(Component::Ingress) {
            ingress_proxy::remove(self.options).await?;
            return Ok(Arc::new(|_| ()));
        }
        let options = ingress_proxy::options(self.options);
        let mut server = ingress::Server::new(options, self.objects.clone(), self.informers.clone())
            .with_reachability(reachability);
        if let Some(policies) = policies {
            server = server.with_ports_handler(Box::new(move |tcp, udp| policies.set_proxy_ports(tcp, udp)));
        }
        let (metrics, stop) = (server.metrics(), self.stop());
        self.tasks.spawn_essential_infallible("ingress", async move { server.run(stop).await });
        Ok(Arc::new(move |text| text.push_str(&metrics.to_string())))
    }

    fn publish_network_settings(&self, public_key: Option<String>) {
        let (name, is_built_in) = (self.options.name.clone(), self.options.has_built_in_network());
        let (client, informers) = (self.client(), self.informers.clone());
        self.tasks.spawn_endless("network settings", async move {
            Box::pin(peers::publish(&name, public_key.as_deref(), is_built_in, &client, &informers)).await;
        });
    }

    fn maintain_routes(&self, network: Arc<PodNetwork>) {
        let (name, informers, outages) =
            (self.options.name.clone(), self.informers.clone(), self.health.outages());
        self.tasks.spawn_endless("routes", async move {
            tokio::join!(peers::follow(&name, &network, &informers), network.maintain(&outages))
        });
    }

    fn start_agent(&self, parts: Parts) -> Result<node_agent::Handle, Error> {
        let Self { options, objects, informers, health, .. } = self;
        let Parts {
            runtime,
            certificates,
            own_address,
            dns_feed,
            remote_nodes,
            unreachable_neighbors,
            policies,
            ingress_metrics,
        } = parts;
        let (socket, stream_handler) = match runtime {
            ContainerRuntime::BuiltIn { socket, streams, .. } => (socket, Some(streams)),
            ContainerRuntime::External { socket } => (socket, None),
        };
        let (objects, proxy_health, outages) = (objects.clone(), health.clone(), health.outages());
        let runtime =
            Arc::new(cri::Remote::new(&socket).map_err(Error::Cri)?.with_timeout(options.runtime_timeout()?));
        let tunnels = Arc::new(tunnel::Tunnels::new(options, informers, runtime.clone()));
        let volume_engine = volumes::engine(options, informers);
        let (counted, tunneled) = (tunnels.clone(), tunnels.agent.clone());
        let supervisor = Supervisor::new(&options.name, objects.clone()).informers(informers.clone());
        let monitor = supervisor.monitor();
        let isolate: node_agent::Isolate = Arc::new(move |pod, addresses| {
            let policies = policies.clone();
            Box::pin(async move {
                let Some(policies) = policies else { return true };
                policies.isolate(&pod, &addresses).await
            })
        });
        let health: HealthCheck = Arc::new(move || outages.describe());
        let readiness: HealthCheck = Arc::new(move || Some(own_address.as_ref()?.fault()?.to_string()));
        let dns_metrics: WriteMetrics =
            Arc::new(move |text| dns_feed.iter().for_each(|feed| feed.write_metrics(text)));
        let proxy_metrics: WriteMetrics = Arc::new(move |text| proxy_health.write_metrics(text));
        let requests = self.connection.metrics();
        let metrics: WriteMetrics = Arc::new(move |text| {
            operations::process_metrics::write(text);
            requests.write(text);
            certificates.write(client::clock::now().as_second(), text);
            monitor.write_metrics(text);
            counted.write_metrics(text);
            remote_nodes.write_metrics(text);
        });
        let agent_options = options.node_agent(socket);
        let prober = Arc::new(node_agent::TcpProber {
            connection: self.connection.clone(),
            unreachable: unreachable_neighbors,
        });
        #[cfg(feature = "pod-logs")]
        let log_pipeline = crate::log_pipeline::LogPipeline::open(options, &agent_options)?;
        #[cfg(feature = "pod-logs")]
        if let Some(log_pipeline) = log_pipeline.clone() {
            self.tasks.spawn_essential_infallible("log retention", log_pipeline.run(self.stop()));
        }
        let agent = node_agent::AgentPlugin::new(Box::new(move || {
            let agent = node_agent::Agent::new(agent_options.clone(), objects.clone(), runtime.clone())?;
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
                .with_metrics_at("dns", dns_metrics.clone())
                .with_metrics_at("ingress", ingress_metrics.clone())
                .with_metrics_at("proxy", proxy_metrics.clone()))
        }))?;
        let handle = agent.handle();
        self.tasks.spawn_endless("the tunnels to the servers", async move { tunnels.run().await });
        let running = supervisor.plugin(agent).prepare(self.stop()).map_err(Error::options)?;
        self.tasks.spawn_essential_infallible("the node agent", running);
        Ok(handle)
    }

    fn is_enabled(&self, component: Component) -> bool {
        !self.options.disable.contains(&component)
    }

    fn client(&self) -> Client {
        Client::new(self.objects.clone())
    }

    fn stop(&self) -> CancellationToken {
        self.tasks.stop_signal().clone()
    }
}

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
