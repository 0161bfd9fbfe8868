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
//! A pod that no policy selects is in neither the ingress nor the egress nftables map. Each `from` or `to`
//! list becomes one address set, so a rule costs one lookup, and adding or removing a pod changes one set
//! element. Service DNAT happens earlier, so policies see pod addresses.
//!
//! | module | responsibility |
//! |---|---|
//! | [`cluster`], [`facts`] | the pod and namespace state that policies need |
//! | [`spec`] | parsing a policy |
//! | [`plan`] | policy semantics; pure |
//! | [`budget`] | per-namespace cost limits |
//! | [`ranges`] | IP blocks with exceptions |
//! | [`rules`] | the data types of a plan |
//! | [`nft`] | rendering a plan for nftables |
//!
//! Invariants: the kernel holds the rules of the last successful transaction, even while the agent is down,
//! and external changes are overwritten. A pod's containers start only after its rules are loaded, and a pod
//! without loaded rules gets no traffic (invariant N3).
//!
//! Without policies, there are no rules and no cluster-wide pod watch. Until an API server responds, static
//! pods start only if the cluster was last known to have no policies.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::IpAddr,
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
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

/// The name under which health checks report missing policy rules.
const OUTAGE: &str = "network policies";

/// Options for policy enforcement.
#[derive(Clone, Debug)]
pub struct Options {
    /// Name of the nftables table; one enforcer per table and network namespace.
    pub table: String,
    /// The name of this node. Policies are enforced for its pods.
    pub node_name: String,
    /// The interface group of local pods; see [`crate::pod::Options::interface_group`].
    pub interface_group: u32,
    /// The cluster DNS address that the node serves.
    pub dns_address: IpAddr,
    /// The ingress proxy's UID. Its connections to local pods are filtered like those from other nodes.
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
    /// See [`Enforcer::with_marker_file`].
    marker: Option<PathBuf>,
}

/// Notifies the enforcer of new pods. Cheap to clone.
#[derive(Clone)]
pub struct Handle {
    arrivals: mpsc::Sender<Arrival>,
    proxy_ports: watch::Sender<BTreeSet<(Protocol, u16)>>,
    /// Whether the cluster is assumed to have no policies because the previous agent last saw none. Cleared
    /// when policies are first listed.
    presumes_no_policies: Arc<AtomicBool>,
}

struct Arrival {
    key: ObjectKey,
    pod: facts::Pod,
    isolated: oneshot::Sender<()>,
}

impl Handle {
    /// Sets the ingress proxy's ports. The proxy forwards connections, so a pod's egress rules also apply to
    /// these ports.
    pub fn set_proxy_ports(&self, tcp: &[u16], udp: &[u16]) {
        let tcp = tcp.iter().map(|port| (Protocol::Tcp, *port));
        self.proxy_ports.send_replace(tcp.chain(udp.iter().map(|port| (Protocol::Udp, *port))).collect());
    }

    /// Waits up to `limits::ISOLATION_TIMEOUT` until policies are enforced for a pod with these addresses.
    /// Returns whether they are.
    #[boxed]
    pub async fn isolate(&self, pod: &Pod, addresses: &[String]) -> bool {
        // Skip the wait only for static pods, which are the only pods without a resource version. Any other
        // pod came from an API server, so the policies can be listed from that server too.
        if pod.metadata.resource_version.is_none() && self.presumes_no_policies.load(Ordering::SeqCst) {
            return true;
        }
        let manifest = serde_json::to_value(pod).and_then(api::json::from_value::<Manifest>);
        let Ok(manifest) = manifest else { return false };
        let Some(mut known) = facts::Pod::read(&manifest) else { return true };
        known.addresses = addresses.iter().filter_map(|address| address.parse().ok()).collect();
        let (isolated, confirmation) = oneshot::channel();
        let arrival = Arrival { key: ObjectKey::of(&pod.metadata), pod: known, isolated };
        let wait = async { self.arrivals.send(arrival).await.is_ok() && confirmation.await.is_ok() };
        timeout(limits::ISOLATION_TIMEOUT, wait).await.unwrap_or(false)
    }
}

/// The loaded rules and the number of consecutive failures to load them.
struct Loaded {
    rules: Option<RuleSet>,
    failures: u32,
}

impl Enforcer {
    /// Creates an enforcer that loads rules with the `nft` binary.
    pub fn new(options: Options) -> Self {
        let table = Table::new(None, &options.table);
        Self::with_loader(options, Arc::new(table))
    }

    /// Creates an enforcer with a custom loader, for tests.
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

    /// Reports missing rules to `outages`, and skipped policies to `recorder`.
    pub fn reporting_to(self, outages: Outages, recorder: Recorder) -> Self {
        Self { outages, recorder: Some(recorder), ..self }
    }

    /// Keeps an empty file at `marker` while the cluster has no policies. If the file exists at startup,
    /// static pods can start before an API server responds. The file records the absence of policies, not
    /// their presence, so that enforcement fails closed on a new node or a full disk.
    pub fn with_marker_file(self, marker: PathBuf) -> Self {
        self.handle.presumes_no_policies.store(marker.exists(), Ordering::SeqCst);
        Self { marker: Some(marker), ..self }
    }

    /// Returns a handle for reporting new pods.
    pub fn handle(&self) -> Handle {
        self.handle.clone()
    }

    /// Enforces policies until shutdown. The rules remain afterward, so that pods stay isolated during an
    /// agent restart; [`Enforcer::remove`] deletes them.
    #[boxed]
    pub async fn run(mut self, informers: Informers, shutdown: CancellationToken) {
        shutdown.run_until_cancelled(self.enforce(&informers)).await;
    }

    async fn enforce(&mut self, informers: &Informers) {
        let mut loaded = Loaded { rules: None, failures: 0 };
        let policies = informers.get::<NetworkPolicy>();
        let mut policy_changes = policies.changes();
        policies.wait_synced().await;
        self.handle.presumes_no_policies.store(false, Ordering::SeqCst);
        if let Some(marker) = &self.marker
            && policies.is_empty()
            && let Err(why) = fs::write(marker, b"").await
        {
            warn!(path = %marker.display(), error = %why, "cannot write the no-policies marker file");
        }
        while policies.is_empty() {
            // Clear any rules left by a previous agent.
            let failed = !self.load(RuleSet::default(), &mut loaded).await;
            tokio::select! {
                () = sleep(limits::LOAD_RETRY.delay(loaded.failures)), if failed => {}
                () = self.loader.tampered() => loaded.rules = None,
                _ = policy_changes.next_batch() => {}
                Some(arrival) = self.arrivals.recv() => {
                    // Without policies, the new pod can start at once. If a policy was just created, send no
                    // confirmation, so that the node agent asks again.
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
            warn!(path = %marker.display(), error = %why, "cannot remove the no-policies marker file");
        }
        let moves = Selection::default().labels(peers::ADDRESSES_ONLY);
        let pods = informers.custom::<Manifest>(&facts::resource(), moves);
        let namespaces = informers.partial(&resource_of::<Namespace>());
        let (mut pod_changes, mut namespace_changes) = (pods.changes(), namespaces.changes());
        pods.wait_synced().await;
        // The informer also reports that it has synced if the API server does not serve the resource. Wait
        // for a nonzero revision, so that this case is not mistaken for an empty pod list.
        while pods.revision() == 0 {
            sleep(limits::LOOP_PAUSE).await;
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
            // Batch all waiting pods into one transaction.
            for _ in 0..self.arrivals.len() {
                let Ok(arrival) = self.arrivals.try_recv() else { break };
                changed |= self.admit(arrival, &mut cluster, &mut waiting, loaded.rules.is_some());
            }
            if changed || failed {
                let node = self.options.node_name.clone();
                let planned = spawn_blocking(move || (plan::plan(&cluster, &node), cluster)).await;
                // The runtime is shutting down, or planning panicked and the agent must exit.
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
                    // Ignore a failed send, because the task that is starting the pod may have stopped
                    // waiting.
                    let _ = isolated.send(());
                }
            }
            changed = tokio::select! {
                () = sleep(limits::LOAD_RETRY.delay(loaded.failures)), if failed => true,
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

    /// Registers a new local pod and returns whether anything changed. `is_loaded` indicates that the kernel
    /// holds the most recently computed rules.
    fn admit(
        &self,
        arrival: Arrival,
        cluster: &mut Cluster,
        waiting: &mut Vec<oneshot::Sender<()>>,
        is_loaded: bool,
    ) -> bool {
        let Arrival { key, pod, isolated } = arrival;
        // If the task that is starting the pod has stopped waiting, the pod may have terminated and its
        // addresses may have been reused.
        if isolated.is_closed() {
            return false;
        }
        // Static pods do not specify a node name.
        let is_new = cluster.pod_arrived(&key, facts::Pod { node: self.options.node_name.clone(), ..pod });
        if is_loaded && !is_new && waiting.is_empty() {
            // The loaded rules already cover this pod. Waiting for the next update could delay the pod
            // indefinitely while nftables transactions are slow and policies keep changing.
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

    /// Loads the rules and returns whether that succeeded.
    async fn load(&self, rules: RuleSet, loaded: &mut Loaded) -> bool {
        let transaction = nft::transaction(&self.options, loaded.rules.as_ref(), &rules);
        let outcome = match transaction.as_str() {
            "" => Ok(()),
            _ => self.loader.load(transaction).await,
        };
        match outcome {
            Ok(()) => {
                self.outages.end(OUTAGE);
                *loaded = Loaded { rules: Some(rules), failures: 0 };
            }
            Err(why) => {
                self.outages.begin(OUTAGE);
                warn!(table = %self.options.table, error = %why, "failed to load network policy rules; rewriting the table");
                *loaded = Loaded { rules: None, failures: loaded.failures.saturating_add(1) };
            }
        }
        loaded.rules.is_some()
    }

    /// Removes all policy rules.
    #[boxed]
    pub async fn remove(&self) -> Result<(), program::Error> {
        self.loader.load(nft::removal(&self.options.table)).await
    }
}

/// Removes a file and fsyncs its directory, so that the removal survives a power failure.
async fn remove_durably(path: &Path) -> io::Result<()> {
    fs::remove_file(path).await?;
    fs::File::open(path.parent().unwrap_or(path)).await?.sync_all().await
}

/// Calls `put` for every key, without short-circuiting, and returns whether any call returned `true`.
fn any<'a>(keys: impl IntoIterator<Item = &'a ObjectKey>, mut put: impl FnMut(&ObjectKey) -> bool) -> bool {
    keys.into_iter().filter(|key| put(key)).count() > 0
}

#[cfg(test)]
mod tests;
