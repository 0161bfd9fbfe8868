//! Connects a node to the other clusters in its cluster set, for as long as the local cluster publishes a
//! list of remote nodes.
//!
//! The node's WireGuard private key file also indicates that the tunnel may be configured in the kernel. A
//! node without this file has nothing to clean up.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    path::PathBuf,
    sync::Arc,
    time::Duration,
};

use api::{objects::PatchType, protected::REMOTE_NODES};
use client::{
    Client, Informer, Informers, clock,
    error::chain,
    informer::Selection,
    remote_nodes::{self, CONDITION, Clusters, PUBLIC_KEY, Reachability},
};
use ipnet::IpNet;
use k8s_openapi::api::core::v1::{ConfigMap, Node};
use network::clusterset::{self, Plan, Probes, Tunnel};
use parking_lot::Mutex;
use prometheus_text::{Format, Kind, Page};
use serde_json::{Value, json};
use tokio::{
    sync::watch,
    time::{Instant, sleep, sleep_until},
};
use tracing::{info, warn};

use crate::{Options, peers};

/// Resync interval for the WireGuard device and routes. Each resync switches peers that have no session to
/// their next endpoint. The interval gives WireGuard time for two handshake attempts.
const RESYNC: Duration = Duration::from_secs(10);
/// Minimum interval between updates of the tunnel's kernel configuration, so that constant changes by a
/// remote cluster or a local process cannot saturate a CPU core.
const PAUSE: Duration = Duration::from_millis(500);
/// Timeout for updating the Node object. Changes to the tunnel's kernel configuration wait for that update.
/// An update that times out is retried at the next resync.
const PUBLISH_TIMEOUT: Duration = Duration::from_secs(5);
/// How long traffic to a cluster's pod CIDRs stays blocked after it leaves the cluster set. Its endpoints are
/// removed at about the same time, and remaining traffic must not leak through the default route.
const LINGER: Duration = Duration::from_secs(60);

/// Manages this node's connection to the cluster set network.
pub(crate) struct RemoteNodes {
    name: String,
    key_file: PathBuf,
    addresses: Vec<IpAddr>,
    /// The pod and Service CIDRs of this cluster.
    internal: Vec<IpNet>,
    /// API servers that are configured by IP address.
    servers: Vec<IpAddr>,
    has_built_in_network: bool,
    tunnel: Tunnel,
    probes: Probes,
    /// The cross-cluster connection status, or `None` outside a cluster set.
    status: Mutex<Option<Status>>,
    /// Pod CIDRs of other clusters. Each maps to the time at which it disappeared from the list of remote
    /// nodes, or to `None` if it is still listed.
    closed: Mutex<BTreeMap<IpNet, Option<Instant>>>,
}

/// Tunnel status to publish on the Node.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Status {
    public_key: Option<String>,
    /// Reason and message if the tunnel condition is false.
    fault: Option<(&'static str, String)>,
}

impl RemoteNodes {
    pub(crate) fn new(options: &Options) -> Arc<Self> {
        let key_file = options.clusterset_key_file();
        let tunnel = Tunnel::new(clusterset::Options {
            table: format!("kontiki-clusterset-{}", options.instance()),
            key_file: key_file.clone(),
            node_addresses: options.addresses(),
            interface_group: options.policy().interface_group,
        });
        let address = |url: &String| url.strip_prefix("https://")?.parse::<SocketAddr>().ok();
        Arc::new(Self {
            name: options.name.clone(),
            key_file,
            addresses: options.addresses(),
            internal: options.cluster_cidr.iter().chain(options.service_cidr.iter()).collect(),
            servers: options.servers.iter().filter_map(address).map(|server| server.ip()).collect(),
            has_built_in_network: options.has_built_in_network(),
            tunnel,
            probes: Probes::default(),
            status: Mutex::default(),
            closed: Mutex::default(),
        })
    }

    pub(crate) fn reachability(&self) -> watch::Receiver<Reachability> {
        self.probes.subscribe()
    }

    /// Watches the list of nodes in other clusters. Never returns. The tunnel configured before the agent
    /// restarted keeps working until that list has synced.
    pub(crate) async fn run(&self, client: &Client, informers: &Informers) {
        // Use a separate informer set, so that other informers do not wait for these to sync.
        let informers = informers.separate();
        let by_name = |name: &str| Selection::of_fields(&format!("metadata.name={name}"));
        let list = Selection::of_row(&REMOTE_NODES);
        let (maps, own) =
            (informers.select::<ConfigMap>(list), informers.select::<Node>(by_name(&self.name)));
        let mut changes = maps.changes();
        tokio::join!(maps.wait_synced(), own.wait_synced());
        loop {
            while maps.is_empty() && !self.key_file.exists() {
                changes.next_batch().await;
            }
            tokio::select! {
                () = Box::pin(self.take_part(&maps, client, &own)) => {}
                () = self.probes.run(self.tunnel.device()) => {}
            }
        }
    }

    /// Maintains the WireGuard tunnel until this cluster has left its cluster set and cleanup is complete.
    async fn take_part(&self, maps: &Informer<ConfigMap>, client: &Client, own: &Informer<Node>) {
        let (mut map_changes, mut node_changes) = (maps.later_changes(), own.later_changes());
        let mut resync_at = Instant::now() + RESYNC;
        loop {
            let is_resync = Instant::now() >= resync_at;
            if is_resync {
                resync_at = Instant::now() + RESYNC;
            }
            let clusters = maps.protected(&REMOTE_NODES).as_ref().map(remote_nodes::read);
            let node = own.by_name(&self.name);
            let plan = self.plan(clusters.as_ref().unwrap_or(&Clusters::new()), node.as_deref());
            let closed = self.close(&plan);
            self.probes.set(&plan, closed.clone());
            let status = match clusters {
                Some(_) => Some(self.connect(&plan, &closed, is_resync).await),
                None => None,
            };
            let mut is_done = status.is_none() && closed.is_empty();
            if status.is_none()
                && let Err(why) = self.tunnel.remove(&closed).await
            {
                warn!(error = chain(&why), "the tunnel to other clusters could not be removed");
                is_done = false;
            }
            self.set_status(status.clone());
            let published = tokio::time::timeout(PUBLISH_TIMEOUT, publish(client, node, status)).await;
            if let Ok(Err(why)) = &published {
                warn!(error = chain(why), "the state of the tunnel to other clusters could not be published");
            }
            if is_done && matches!(published, Ok(Ok(()))) {
                _ = std::fs::remove_file(&self.key_file);
                if !self.key_file.exists() {
                    return;
                }
            }
            sleep(PAUSE).await;
            tokio::select! {
                () = sleep_until(resync_at) => {}
                () = self.tunnel.changed_externally() => {}
                _ = map_changes.next_batch() => {}
                _ = node_changes.next_batch() => {}
            }
        }
    }

    fn plan(&self, clusters: &Clusters, own: Option<&Node>) -> Plan {
        let own_cidrs = own.and_then(peers::peer).map(|own| own.pod_cidrs).unwrap_or_default();
        Plan::new(clusters, &self.addresses, &own_cidrs, &self.internal, &self.servers)
    }

    /// Returns the pod CIDRs of the remote clusters in `plan`, and of clusters that recently left the cluster
    /// set.
    fn close(&self, plan: &Plan) -> BTreeSet<IpNet> {
        let (mut closed, now) = (self.closed.lock(), Instant::now());
        let overlaps =
            |cidr: &IpNet| plan.cluster_cidrs.iter().any(|of| of.contains(cidr) || cidr.contains(of));
        closed.retain(|cidr, missed| !overlaps(cidr) && now < *missed.get_or_insert(now) + LINGER);
        closed.extend(plan.cluster_cidrs.iter().map(|cidr| (*cidr, None)));
        closed.keys().copied().collect()
    }

    async fn connect(&self, plan: &Plan, closed: &BTreeSet<IpNet>, is_resync: bool) -> Status {
        let mut public_key = self.status.lock().as_ref().and_then(|status| status.public_key.clone());
        let connected = async {
            if !self.key_file.exists() {
                public_key = None;
                peers::create_key(&self.key_file).map_err(|why| ("SetupFailed", chain(&why)))?;
            }
            let guarded = self.tunnel.guard(plan, closed).await;
            if !self.has_built_in_network {
                let why = "the network between clusters needs the built-in container runtime and pod network";
                return Err(("UnsupportedPodNetwork", why.to_owned()));
            }
            let unavailable = |why: network::pod::Error| ("WireGuardUnavailable", chain(&why));
            if public_key.is_none() {
                public_key = Some(self.tunnel.public_key().await.map_err(unavailable)?);
            }
            // If this step fails, the public key stays published on the Node, because the tunnel configured
            // by an earlier agent still works.
            guarded.map_err(|why| ("SetupFailed", chain(&why)))?;
            self.tunnel.connect(plan, is_resync).await.map_err(unavailable)?;
            plan.refused.values().next().map_or(Ok(()), |why| Err(("PodCIDROverlap", why.clone())))
        };
        let fault = connected.await.err();
        Status { public_key, fault }
    }

    fn set_status(&self, status: Option<Status>) {
        if std::mem::replace(&mut *self.status.lock(), status.clone()) == status {
            return;
        }
        match status.map(|status| status.fault) {
            Some(Some((_, why))) => warn!(error = why, "this node cannot reach the pods of other clusters"),
            Some(None) => info!(device = self.tunnel.device(), "the tunnel to other clusters is set up"),
            None => info!("the cluster has left its cluster set"),
        }
    }

    /// Removes the kernel state left by a stopped agent.
    pub(crate) async fn remove(&self) -> Result<(), network::pod::Error> {
        if !self.key_file.exists() {
            return Ok(());
        }
        self.tunnel.remove(&BTreeSet::new()).await
    }

    /// Appends the cross-cluster metrics to `text`. Does nothing outside a cluster set.
    pub(crate) fn write_metrics(&self, text: &mut String) {
        let Some(status) = self.status.lock().clone() else { return };
        let mut page = Page::new(Format::Plain);
        page.family(
            "kontiki_clusterset_tunnel_ready",
            Kind::Gauge,
            "Whether the tunnel to other clusters is set up.",
        )
        .value(&[], f64::from(u8::from(status.fault.is_none())));
        let help = "Number of nodes in other clusters, by reachability through the tunnel.";
        let mut family = page.family("kontiki_clusterset_remote_nodes", Kind::Gauge, help);
        for (cluster, counts) in self.probes.counts() {
            for (state, count) in ["reachable", "unreachable"].into_iter().zip(counts) {
                family.value(&[("remote_cluster", cluster.as_str()), ("state", state)], count as f64);
            }
        }
        text.push_str(&page.end());
    }
}

/// Publishes `status` in the Node's annotation and condition.
async fn publish(
    client: &Client,
    node: Option<Arc<Node>>,
    status: Option<Status>,
) -> Result<(), client::Error> {
    let Some(node) = node else { return Ok(()) };
    let name = client::refs::name(&*node);
    let key = status.as_ref().and_then(|status| status.public_key.as_deref());
    if client::volumes::annotation(&node.metadata, PUBLIC_KEY) != key {
        client.all::<Node>().merge(name, &json!({"metadata": {"annotations": {PUBLIC_KEY: key}}})).await?;
    }
    if let Some(condition) = condition(&node, status.as_ref()) {
        let patch = json!({"status": {"conditions": [condition]}});
        client.all::<Node>().patch_status(name, PatchType::Strategic, &patch).await?;
    }
    Ok(())
}

/// Returns the strategic merge patch entry for the Node's condition, or `None` if no change is needed.
fn condition(node: &Node, status: Option<&Status>) -> Option<Value> {
    let mut conditions = node.status.iter().flat_map(|status| status.conditions.iter().flatten());
    let current = conditions.find(|condition| condition.type_ == CONDITION);
    let Some(status) = status else { return current.map(|_| json!({"type": CONDITION, "$patch": "delete"})) };
    let (holds, reason, message) = match &status.fault {
        Some((reason, message)) => ("False", *reason, message.as_str()),
        None => ("True", "TunnelReady", "the WireGuard tunnel to other clusters is set up"),
    };
    let current = current.filter(|current| current.status == holds);
    if current.is_some_and(|current| current.message.as_deref() == Some(message)) {
        return None;
    }
    let since = current.and_then(|current| current.last_transition_time.clone()).unwrap_or_else(clock::time);
    Some(json!({
        "type": CONDITION, "status": holds, "reason": reason, "message": message,
        "lastTransitionTime": since, "lastHeartbeatTime": clock::time(),
    }))
}
