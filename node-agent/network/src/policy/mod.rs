//! Network policies, enforced on the node of the pods that they select.
//!
//! ```text
//!   informers (NetworkPolicy, Namespace, pods) -> Cluster --> plan (pure) --> RuleSet --> difference --> one `nft -f -`
//!   node agent: a pod has its addresses --------^                                                          |
//!          ^-------------------------------- the pod's containers may start -------------------------------+
//!
//!   forwarded packet --egress map, by source--> chain of that pod --ingress map, by destination--> chain of that pod --> out
//! ```
//!
//! A pod that no policy selects is in neither map. Each `from` or `to` is a set of addresses, whatever its length, so a rule
//! is one look-up, and a pod that comes or goes is one element. Services were translated before, so policies see pods.
//!
//! | module | knows |
//! |---|---|
//! | [`cluster`], [`facts`] | what policies ask of pods and namespaces |
//! | [`spec`] | what one policy says |
//! | [`plan`] | what policies mean; pure |
//! | [`budget`] | what the policies of a namespace may cost |
//! | [`ranges`] | blocks of addresses with exceptions |
//! | [`rules`] | the values that a plan is made of |
//! | [`nft`] | how to write them |
//!
//! Invariants: the kernel holds what was planned at the last successful transaction, and goes on holding it while the agent
//! is away; what another program changes is written anew. N3: a pod's containers start only when its rules are loaded, and a pod
//! without loaded rules gets no traffic. Where there are no policies there are no rules, and nobody follows the pods of the cluster.
//! Until a server answers, static pods start only if the cluster is remembered to have had no policies.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::IpAddr,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use async_recursion::async_recursion as boxed;
use client::{
    Informers, ObjectKey,
    events::Recorder,
    informer::Selection,
    peers::{self, Peers},
    typed::resource_of,
};
use k8s_openapi::api::{
    core::v1::{Namespace, Pod},
    networking::v1::NetworkPolicy,
};
use tokio::{
    fs,
    sync::{mpsc, oneshot, watch},
    task::spawn_blocking,
    time::{sleep, timeout},
};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use self::{
    budget::Exceeded,
    cluster::Cluster,
    facts::Manifest,
    rules::{Protocol, RuleSet},
};
use crate::{
    Outages, limits,
    nftables::Table,
    proxy::{Loader, nft as program},
};

pub mod budget;
pub mod cluster;
pub mod facts;
pub mod nft;
pub mod plan;
pub mod ranges;
pub mod rules;
pub mod spec;

/// What health checks call the rules while they are not in force.
const OUTAGE: &str = "network policies";

/// How policies are enforced.
#[derive(Clone, Debug)]
pub struct Options {
    /// Name of the nftables table; one enforcer per table and network namespace.
    pub table: String,
    /// This node's name: its pods are judged here.
    pub node_name: String,
    /// That of the node's pods, see [`crate::pod::Options::interface_group`].
    pub interface_group: u32,
    /// Where the node answers as cluster DNS.
    pub dns_address: IpAddr,
    /// The user of the ingress proxy, whose connections to the pods of its own node are judged like those from other nodes.
    pub proxy_user: u32,
}

/// Enforces policies on one node.
pub struct Enforcer {
    options: Options,
    loader: Arc<dyn Loader>,
    arrivals: mpsc::Receiver<Arrival>,
    handle: Handle,
    outages: Outages,
    recorder: Option<Recorder>,
    /// See [`Enforcer::remembering_in`].
    marker: Option<PathBuf>,
}

/// Tells the enforcer of new pods. Cheap to clone.
#[derive(Clone)]
pub struct Handle {
    arrivals: mpsc::Sender<Arrival>,
    proxy_ports: watch::Sender<BTreeSet<(Protocol, u16)>>,
    /// No server has listed the policies yet, and an earlier agent last saw none.
    presumes_no_policies: Arc<AtomicBool>,
}

struct Arrival {
    key: ObjectKey,
    pod: facts::Pod,
    isolated: oneshot::Sender<()>,
}

impl Handle {
    /// Says where the ingress proxy listens. It passes connections on, so a pod reaches it only as its egress rules allow.
    pub fn set_proxy_ports(&self, tcp: &[u16], udp: &[u16]) {
        let tcp = tcp.iter().map(|port| (Protocol::Tcp, *port));
        self.proxy_ports.send_replace(tcp.chain(udp.iter().map(|port| (Protocol::Udp, *port))).collect());
    }

    /// Waits until policies hold for a pod that has these addresses, for `limits::ISOLATION_TIMEOUT` at most. Whether
    /// they do.
    #[boxed]
    pub async fn isolate(&self, pod: &Pod, addresses: &[String]) -> bool {
        // Only static pods have no resource version. Others came from a server, which will list the policies too.
        if pod.metadata.resource_version.is_none() && self.presumes_no_policies.load(Ordering::SeqCst) {
            return true;
        }
        let manifest = serde_json::to_value(pod).and_then(serde_json::from_value::<Manifest>);
        let Ok(manifest) = manifest else { return false };
        let Some(mut known) = facts::Pod::read(&manifest) else { return true };
        known.addresses = addresses.iter().filter_map(|address| address.parse().ok()).collect();
        let (isolated, told) = oneshot::channel();
        let arrival = Arrival { key: ObjectKey::of(&pod.metadata), pod: known, isolated };
        let wait = async { self.arrivals.send(arrival).await.is_ok() && told.await.is_ok() };
        timeout(limits::ISOLATION_TIMEOUT, wait).await.unwrap_or(false)
    }
}

/// What was loaded, and when to try again.
struct Loaded {
    rules: Option<RuleSet>,
    retry: Duration,
}

impl Enforcer {
    /// An enforcer that writes through the `nft` binary.
    pub fn new(options: Options) -> Self {
        let table = Table::new(None, &options.table);
        Self::with_loader(options, Arc::new(table))
    }

    /// An enforcer that writes elsewhere, for tests.
    pub fn with_loader(options: Options, loader: Arc<dyn Loader>) -> Self {
        let (sender, arrivals) = mpsc::channel(limits::ARRIVALS_MAX);
        Self {
            options,
            loader,
            arrivals,
            handle: Handle {
                arrivals: sender,
                proxy_ports: watch::Sender::default(),
                presumes_no_policies: Arc::default(),
            },
            outages: Outages::default(),
            recorder: None,
            marker: None,
        }
    }

    /// The same, telling there when rules are not in force, and which policies are left out.
    pub fn reporting_to(self, outages: Outages, recorder: Recorder) -> Self {
        Self { outages, recorder: Some(recorder), ..self }
    }

    /// The same, keeping an empty file at `marker` while the cluster has no policies. If it is there already, static pods start
    /// before a server answers. The file stands for "none" so that a new node and a full disk fail closed.
    pub fn remembering_in(self, marker: PathBuf) -> Self {
        self.handle.presumes_no_policies.store(marker.exists(), Ordering::SeqCst);
        Self { marker: Some(marker), ..self }
    }

    /// To tell it of new pods.
    pub fn handle(&self) -> Handle {
        self.handle.clone()
    }

    /// Follows policies until shutdown. The rules stay, so that pods are not open while the agent is restarted;
    /// [`Enforcer::remove`] takes them away.
    #[boxed]
    pub async fn run(mut self, informers: Informers, shutdown: CancellationToken) {
        shutdown.run_until_cancelled(self.enforce(&informers)).await;
    }

    async fn enforce(&mut self, informers: &Informers) {
        let mut loaded = Loaded { rules: None, retry: limits::LOAD_RETRY_MIN };
        let policies = informers.get::<NetworkPolicy>();
        let mut policy_changes = policies.changes();
        policies.wait_synced().await;
        self.handle.presumes_no_policies.store(false, Ordering::SeqCst);
        if let Some(marker) = &self.marker
            && policies.is_empty()
            && let Err(why) = fs::write(marker, b"").await
        {
            warn!(path = %marker.display(), error = %why, "cannot record that there are no network policies");
        }
        while policies.is_empty() {
            // What an earlier agent left would go on.
            let failed = !self.load(RuleSet::default(), &mut loaded).await;
            tokio::select! {
                () = sleep(loaded.retry), if failed => {}
                () = self.loader.tampered() => loaded.rules = None,
                _ = policy_changes.next_batch() => {}
                Some(arrival) = self.arrivals.recv() => {
                    // Without policies there is nothing to wait for. If one has come meanwhile, the pod asks again.
                    if policies.is_empty() {
                        let _ = arrival.isolated.send(());
                    }
                }
            }
        }
        if let Some(marker) = &self.marker
            && let Err(why) = remove_durably(marker).await
            && why.kind() != io::ErrorKind::NotFound
        {
            warn!(path = %marker.display(), error = %why, "cannot record that there are network policies");
        }
        let moves = Selection { labels: peers::ADDRESSES_ONLY.into(), ..Selection::default() };
        let pods = informers.custom::<Manifest>(&facts::resource(), moves);
        let namespaces = informers.partial(&resource_of::<Namespace>());
        let (mut pod_changes, mut namespace_changes) = (pods.changes(), namespaces.changes());
        pods.wait_synced().await;
        // A server that does not have the resource counts as synced, but that must not mean that there are no pods.
        while pods.revision() == 0 {
            sleep(limits::LOAD_RETRY_MIN).await;
        }
        namespaces.wait_synced().await;
        let nodes = Peers::follow(informers);
        let (mut node_changes, mut proxy_ports) = (nodes.changes(), self.handle.proxy_ports.subscribe());
        nodes.wait_synced().await;
        info!(table = %self.options.table, "network policies are enforced");
        let mut cluster = Cluster::default();
        cluster.put_dns(self.options.dns_address);
        cluster.put_nodes(nodes.list().iter().map(Arc::as_ref));
        cluster.put_proxy_ports(proxy_ports.borrow_and_update().clone());
        let labels = |key: &ObjectKey| Some(namespaces.get(key)?.metadata.labels.clone().unwrap_or_default());
        for policy in policies.list() {
            cluster.put_policy(&ObjectKey::of(&policy.metadata), Some(&policy));
        }
        for namespace in namespaces.list() {
            let key = ObjectKey::of(&namespace.metadata);
            cluster.put_namespace(&key.name, labels(&key));
        }
        for pod in pods.list() {
            cluster.put_pod(&ObjectKey::of(client::informer::Cached::meta(&*pod)), Some(&pod));
        }
        let mut waiting: Vec<oneshot::Sender<()>> = Vec::new();
        let (mut changed, mut failed) = (true, false);
        let mut left_out = BTreeMap::new();
        loop {
            // One transaction serves all pods that wait.
            for _ in 0..self.arrivals.len() {
                let Ok(arrival) = self.arrivals.try_recv() else { break };
                changed |= self.admit(arrival, &mut cluster, &mut waiting, loaded.rules.is_some());
            }
            if changed || failed {
                let node = self.options.node_name.clone();
                let planned = spawn_blocking(move || (plan::plan(&cluster, &node), cluster)).await;
                // The runtime is shutting down, or the agent must end for a bug.
                let Ok((rules, unchanged)) = planned else { return };
                cluster = unchanged;
                for ((namespace, name), why) in
                    rules.left_out.iter().filter(|(key, _)| !left_out.contains_key(*key))
                {
                    self.report_left_out(policies.find(namespace, name).as_deref(), *why);
                }
                left_out.clone_from(&rules.left_out);
                failed = !self.load(rules, &mut loaded).await;
            }
            if !failed {
                for isolated in waiting.drain(..) {
                    // Who does not wait any longer needs no answer.
                    let _ = isolated.send(());
                }
            }
            changed = tokio::select! {
                () = sleep(loaded.retry), if failed => true,
                () = self.loader.tampered() => {
                    self.outages.begin(OUTAGE);
                    loaded.rules = None;
                    true
                }
                keys = policy_changes.next_batch() => {
                    any(&keys, |key| cluster.put_policy(key, policies.get(key).as_deref()))
                }
                keys = namespace_changes.next_batch() => {
                    any(&keys, |key| cluster.put_namespace(&key.name, labels(key)))
                }
                _ = node_changes.next_batch() => cluster.put_nodes(nodes.list().iter().map(Arc::as_ref)),
                _ = proxy_ports.changed() => cluster.put_proxy_ports(proxy_ports.borrow_and_update().clone()),
                keys = pod_changes.next_batch() => any(&keys, |key| cluster.put_pod(key, pods.get(key).as_deref())),
                Some(arrival) = self.arrivals.recv() => {
                    self.admit(arrival, &mut cluster, &mut waiting, loaded.rules.is_some())
                }
            };
        }
    }

    /// Takes a new pod in; whether that changes anything. `is_loaded` says that the kernel holds the last plan.
    fn admit(
        &self,
        arrival: Arrival,
        cluster: &mut Cluster,
        waiting: &mut Vec<oneshot::Sender<()>>,
        is_loaded: bool,
    ) -> bool {
        let Arrival { key, pod, isolated } = arrival;
        // A pod that waits no longer may have ended, and its addresses be another's.
        if isolated.is_closed() {
            return false;
        }
        // Pods of the node's own manifests do not name it.
        let is_new = cluster.pod_arrived(&key, facts::Pod { node: self.options.node_name.clone(), ..pod });
        if is_loaded && !is_new && waiting.is_empty() {
            // The last plan had this pod. If it waited for the next, it would never start while transactions are slow and
            // policies keep changing.
            let _ = isolated.send(());
        } else {
            waiting.retain(|isolated| !isolated.is_closed());
            waiting.push(isolated);
        }
        is_new
    }

    fn report_left_out(&self, policy: Option<&NetworkPolicy>, why: Exceeded) {
        let Some(policy) = policy else { return };
        let ObjectKey { namespace, name } = ObjectKey::of(&policy.metadata);
        warn!(namespace, name, %why, "a network policy is too large, and allows nothing");
        if let Some(recorder) = &self.recorder {
            let node = &self.options.node_name;
            let message = format!(
                "On node {node} this policy isolates its pods and allows nothing: the policies of the namespace need {why}"
            );
            recorder.warning(policy, "TooLarge", message);
        }
    }

    /// Whether the kernel holds the rules.
    async fn load(&self, rules: RuleSet, loaded: &mut Loaded) -> bool {
        let transaction = nft::transaction(&self.options, loaded.rules.as_ref(), &rules);
        let outcome = match transaction.as_str() {
            "" => Ok(()),
            _ => self.loader.load(transaction).await,
        };
        match outcome {
            Ok(()) => {
                self.outages.end(OUTAGE);
                *loaded = Loaded { rules: Some(rules), retry: limits::LOAD_RETRY_MIN };
            }
            Err(why) => {
                self.outages.begin(OUTAGE);
                warn!(table = %self.options.table, error = %why, "rules of network policies were not loaded, writing them anew");
                *loaded = Loaded { rules: None, retry: (loaded.retry * 2).min(limits::LOAD_RETRY_MAX) };
            }
        }
        loaded.rules.is_some()
    }

    /// Takes the rules away.
    #[boxed]
    pub async fn remove(&self) -> Result<(), program::Error> {
        self.loader.load(nft::removal(&self.options.table)).await
    }
}

/// Removes a file so that a power failure does not bring it back.
async fn remove_durably(path: &Path) -> io::Result<()> {
    fs::remove_file(path).await?;
    fs::File::open(path.parent().unwrap_or(path)).await?.sync_all().await
}

/// Takes all keys over; whether one of them mattered.
fn any<'a>(keys: impl IntoIterator<Item = &'a ObjectKey>, mut put: impl FnMut(&ObjectKey) -> bool) -> bool {
    keys.into_iter().filter(|key| put(key)).count() > 0
}

#[cfg(test)]
mod tests;
