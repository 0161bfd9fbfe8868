//! The agent's side of ingress: watches the cluster, reports configuration problems, and sends snapshots to
//! the proxy.

use std::{
    collections::{BTreeSet, HashMap},
    net::IpAddr,
    sync::Arc,
    time::Duration,
};

use api::objects::Objects;
use async_recursion::async_recursion as boxed;
use bytes::Bytes;
use client::{Client, events::Recorder, informer::Informers, remote_nodes::Reachability};
use ipnet::IpNet;
use routes::{
    Fault, Plan,
    backends::{Backends, Origin},
    ingress::NOT_SERVED,
    pattern,
};
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

use crate::{
    Metrics, budget, limits,
    materials::Materials,
    process,
    proxy::TrustedProxies,
    snapshot::Snapshot,
    upstream::{Destinations, Topology},
    watched_objects::WatchedObjects,
    worker::Settings,
};

/// Ingress server options.
#[derive(Clone, Debug)]
pub struct Options {
    /// The listen address for all ports.
    pub address: IpAddr,
    /// The HTTP and HTTPS ports for Ingresses. Gateways specify their own.
    pub ports: [u16; 2],
    /// Ports used by other components on this node, which Gateways cannot use.
    pub reserved: Vec<u16>,
    /// The proxies trusted to report client addresses.
    pub trusted_proxies: TrustedProxies,
    /// Name of the node, for events.
    pub node_name: String,
    /// The pod CIDRs. User-supplied DNS names must not resolve into them.
    pub pod_cidrs: Vec<IpNet>,
    /// The Service CIDRs, to which the proxy never connects.
    pub service_cidrs: Vec<IpNet>,
    /// The proxy's memory limit, which determines its connection and request limits.
    pub memory_bytes: u64,
    /// Options for the proxy process. If `None`, the proxy runs in the current process, with its privileges.
    pub process: Option<process::Options>,
}

/// The ingress controller of one node.
pub struct Server {
    options: Options,
    objects: Arc<dyn Objects>,
    informers: Informers,
    metrics: Metrics,
    on_ports: PortsHandler,
    reachability: watch::Receiver<Reachability>,
}

/// A callback that receives the proxy's TCP ports and UDP ports.
pub type PortsHandler = Box<dyn Fn(&[u16], &[u16]) + Send + Sync>;

impl Server {
    /// Creates a server. Call [`Server::run`] to start it.
    pub fn new(options: Options, objects: Arc<dyn Objects>, informers: Informers) -> Self {
        let (_, reachability) = watch::channel(Reachability::default());
        Self {
            options,
            objects,
            informers,
            metrics: Metrics::default(),
            on_ports: Box::new(|_, _| ()),
            reachability,
        }
    }

    /// Returns a handle to the traffic metrics.
    pub fn metrics(&self) -> Metrics {
        self.metrics.clone()
    }

    /// Sets a callback that receives the proxy's TCP and UDP ports each time a plan is built.
    #[must_use]
    pub fn with_ports_handler(self, handler: PortsHandler) -> Self {
        Self { on_ports: handler, ..self }
    }

    /// Sets the reachability updates used to avoid unreachable endpoints.
    #[must_use]
    pub fn with_reachability(self, reachability: watch::Receiver<Reachability>) -> Self {
        Self { reachability, ..self }
    }

    /// Runs until shutdown. The proxy process keeps running so that the next agent can adopt it;
    /// [`side_process::kill`] terminates it.
    #[boxed]
    pub async fn run(self, shutdown: CancellationToken) {
        let Options { address, trusted_proxies, node_name, process, .. } = &self.options;
        let (recorder, events) =
            Recorder::new(Client::new(Arc::clone(&self.objects)), "kontiki-ingress", node_name);
        let settings = Settings {
            address: *address,
            trusted_proxies: trusted_proxies.clone(),
            memory_bytes: self.options.memory_bytes,
        };
        let (snapshots, newest) = watch::channel(None);
        let work = async {
            tokio::join!(
                events.run(shutdown.clone()),
                self.follow(&recorder, snapshots, shutdown.clone()),
                process::supervise(process.as_ref(), &settings, newest, &self.metrics),
            )
        };
        shutdown.run_until_cancelled(work).await;
    }

    /// Builds a snapshot after each change and publishes it if it differs from the previous one.
    async fn follow(
        &self,
        recorder: &Recorder,
        snapshots: watch::Sender<Option<Bytes>>,
        shutdown: CancellationToken,
    ) {
        let changed = Arc::new(Notify::new());
        let mut followed = WatchedObjects::new(&self.informers, &changed);
        let mut materials = Materials::new(Arc::clone(&self.objects), Arc::clone(&changed), shutdown);
        let (mut reported, mut is_first, patterns) = (BTreeSet::new(), true, pattern::Cache::default());
        let (mut over_budget, mut reachability) = (BTreeSet::new(), self.reachability.clone());
        loop {
            followed.wait_synced().await;
            let sync_timeout =
                if is_first { limits::FIRST_MATERIAL_TIMEOUT } else { limits::MATERIAL_TIMEOUT };
            let mut snapshot = followed.snapshot(self.topology());
            crate::unreachable::remove_unreachable(&mut snapshot.slices, &reachability.borrow_and_update());
            let plan = plan_and_trim(&mut snapshot, &mut materials, &patterns, sync_timeout).await;
            followed.has_read(&snapshot.services);
            report(&plan, recorder, &mut reported);
            let [tcp, udp] =
                [&plan.ports, &plan.udp_ports].map(|ports| Vec::from_iter(ports.keys().copied()));
            (self.on_ports)(&tcp, &udp);
            let is_needed = !tcp.is_empty() || !udp.is_empty();
            drop(plan);
            let namespaces = budget::enforce(&mut snapshot, limits::OBJECT_BYTES_PER_NAMESPACE_MAX);
            for namespace in namespaces.difference(&over_budget) {
                tracing::warn!(%namespace, "Ingresses, routes and Services are too large; the newest are not served");
            }
            over_budget = namespaces;
            let encoded = is_needed.then(|| serde_json::to_vec(&snapshot).expect("objects are JSON").into());
            drop(snapshot);
            if std::mem::take(&mut is_first) || *snapshots.borrow() != encoded {
                snapshots.send_replace(encoded);
            }
            tokio::select! {
                () = changed.notified() => {}
                Ok(()) = reachability.changed() => {}
            }
            tokio::time::sleep(limits::PLAN_DELAY).await;
        }
    }

    /// Returns the cluster's CIDRs and ports that are fixed at startup. Node addresses and allowed backend
    /// ports are left empty.
    fn topology(&self) -> Topology {
        Topology {
            nodes: BTreeSet::new(),
            backend_ports: BTreeSet::new(),
            pod_cidrs: self.options.pod_cidrs.clone(),
            service_cidrs: self.options.service_cidrs.clone(),
            ingress_ports: self.options.ports,
            reserved_ports: self.options.reserved.clone(),
        }
    }
}

/// Builds a plan and trims the snapshot to the Services, EndpointSlices, Secrets and ConfigMaps that the plan
/// read.
async fn plan_and_trim(
    snapshot: &mut Snapshot,
    materials: &mut Materials,
    patterns: &pattern::Cache,
    sync_timeout: Duration,
) -> Plan {
    let (services, slices) = (std::mem::take(&mut snapshot.services), std::mem::take(&mut snapshot.slices));
    let mut backends = Backends::new(&services, &slices);
    let mut plan =
        materials.plan(sync_timeout, |lookup| snapshot.plan(&mut backends, lookup, patterns)).await;
    snapshot.services = services.iter().filter(|one| backends.has_read_service(one)).cloned().collect();
    snapshot.slices = slices.iter().filter(|one| backends.has_read_slice(one)).cloned().collect();
    materials.add_to(snapshot);
    snapshot.topology.backend_ports.clone_from(&plan.claims.node_backend_ports);
    let refused = refused_backends(&plan, snapshot);
    plan.faults.extend(refused);
    plan
}

/// Returns a fault for each Ingress that has a manually managed endpoint the proxy refuses to connect to.
fn refused_backends(plan: &Plan, snapshot: &Snapshot) -> Vec<Fault> {
    let destinations = Destinations::default();
    destinations.set(snapshot.topology.clone());
    let (mut by_backend, mut by_ingress) = (HashMap::new(), HashMap::<_, BTreeSet<String>>::new());
    let listeners = plan.ports.values().flat_map(|port| port.listeners.values());
    for rule in
        listeners.flat_map(|listener| listener.table.rules()).filter(|rule| rule.owner.kind == "Ingress")
    {
        let backends = rule.backends.0.iter().map(|(_, target)| &target.backend);
        for backend in backends.filter(|backend| backend.origin == Origin::Addresses) {
            let refusal = by_backend.entry(Arc::as_ptr(backend)).or_insert_with(|| {
                backend.pods.iter().find_map(|to| destinations.check(*to, backend.origin).err())
            });
            let message = refusal.as_ref().map(|error| format!("endpoint refused: {error}"));
            by_ingress.entry(rule.owner.key.clone()).or_default().extend(message);
        }
    }
    let faults = snapshot.ingresses.iter().filter_map(|ingress| {
        let message = by_ingress.get(&routes::key(&ingress.metadata))?.first()?.clone();
        Some(Fault { ingress: Arc::clone(ingress), reason: NOT_SERVED, message })
    });
    faults.collect()
}

/// Records one warning event per Ingress fault, and another if the fault clears and recurs.
fn report(plan: &Plan, recorder: &Recorder, reported: &mut BTreeSet<(String, String)>) {
    let id = |fault: &Fault| (fault.ingress.metadata.uid.clone().unwrap_or_default(), fault.message.clone());
    for fault in plan.faults.iter().filter(|fault| !reported.contains(&id(fault))) {
        recorder.warning(&*fault.ingress, fault.reason, fault.message.as_str());
    }
    *reported = plan.faults.iter().map(id).collect();
}
