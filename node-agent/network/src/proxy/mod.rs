//! The service proxy: Services as nftables maps.
//!
//! ```text
//!   informers (Service, EndpointSlice) --> plan (pure) --> Desired maps --> diff --> one `nft -f -` transaction
//!
//!   packet to 10.96.0.5:80 --vmap services--> chain pick-3 --> dnat to endpoints[10.96.0.5 . tcp . 80 . random 0..2]
//! ```
//!
//! The shape is what makes it fast: a service is one element of a flat map and an endpoint is another, so a change is a
//! few elements in one transaction, never a rewrite. A chain exists per *number* of endpoints, not per service. Only
//! services with session affinity have chains and sets of their own (see [`affinity`]); others never pass them.
//!
//! | map | key | value |
//! |---|---|---|
//! | `services` | address . protocol . port | goto `pick-<n>` or, with session affinity, `affinity-<key>` |
//! | `endpoints` | address . protocol . port . index | pod address . pod port |
//! | `node-ports` | protocol . port | goto `node-pick-<n>` or `node-affinity-<key>` |
//! | `node-endpoints` | protocol . port . index | pod address . pod port |
//! | `hairpin` (set) | pod address . pod address | a pod that reaches itself through its service is masqueraded |
//! | `keep-source` (set) | protocol . port | node ports of services that preserve the client IP (`externalTrafficPolicy: Local`) |
//! | `keep-source-of` (set) | address . protocol . port | the same for external addresses and those of load balancers |
//! | `guarded` (set) | address . protocol . port | only clients in the ranges of `sources` come in (`loadBalancerSourceRanges`) |
//! | `pool-addresses`, `pool-ports` (sets) | address; address . protocol . port | at an address of a pool, only these ports answer |
//! | `dead-node-ports` (set) | protocol . port | refused: a service without endpoints |
//!
//! Cluster addresses without endpoints are refused too, by a rule for each ServiceCIDR: what still carries such
//! an address when it is forwarded was translated by nobody.
//!
//! Invariants: the kernel holds what was desired at the last successful transaction, or nothing of ours; after a
//! failed transaction, or one of another program, the whole table is written anew. Bounds: one transaction at a time, changes in between are
//! merged. A change of a Service or of its endpoints plans only that Service.
//!
//! An address and port has one owner, each Service and namespace has a budget of elements, and a Service whose rules nft
//! refuses all the same is left out alone. Each such Service gets an event.
//!
//! A proxy serves one address family; a node with both runs two. After a transaction, UDP flows that lead to an endpoint
//! that is gone are deleted from connection tracking (see [`flows`]).
//!
//! [`Health`] tells whether the rules keep up. Health check node ports are answered by [`crate::load_balancer`].

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use api::protected::TRAFFIC_CLAIMS;
use async_recursion::async_recursion as boxed;
use async_trait::async_trait;
use client::{
    Informer, Informers, ObjectKey,
    events::Recorder,
    informer::{Cached, Selection},
    peers::Peers,
    remote_nodes::Reachability,
};
use ipnet::IpNet;
use k8s_openapi::api::{
    core::v1::{ConfigMap, Service},
    discovery::v1::EndpointSlice,
    networking::v1::ServiceCIDR,
};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tracing::{debug, info, warn};

pub mod affinity;
pub mod flows;
mod health;
mod isolation;
pub mod machine;
mod metrics;
pub mod nft;
pub mod plan;

pub use health::Health;
pub use plan::Desired;

use crate::{Family, conntrack, limits, nftables::Table};

/// How the proxy behaves.
#[derive(Clone, Debug)]
pub struct Options {
    /// Name of the nftables table; one proxy per table, family and network namespace.
    pub table: String,
    /// This node's name: decides which endpoints are local.
    pub node_name: String,
    /// The first range of the cluster addresses. Further ones are learned from ServiceCIDRs.
    pub service_cidr: IpNet,
    /// Range of all pods, in the same family; other sources are masqueraded when they reach a pod through a service.
    pub cluster_cidr: IpNet,
    /// Whether ports 80 and 443 of the nodes are reserved for the built-in ingress proxy.
    pub has_ingress: bool,
}

impl Options {
    fn family(&self) -> Family {
        Family::of(self.service_cidr.addr())
    }
}

/// Loads rule sets into the kernel.
#[async_trait]
pub trait Loader: Send + Sync + 'static {
    /// Runs one atomic transaction in nft's language.
    async fn load(&self, transaction: String) -> Result<(), nft::Error>;

    /// The proxy's table as nft lists it, without elements; `None` if it is not there or cannot be read.
    async fn list(&self, options: &Options) -> Option<String>;

    /// Waits until somebody else has changed the table. Cancel-safe.
    async fn tampered(&self) {
        std::future::pending().await
    }
}

/// Lets packets from `localhost` be led to pods. Our raw chain drops what would come in for 127.0.0.0/8 instead.
const ROUTE_LOCALNET: &str = "/proc/sys/net/ipv4/conf/all/route_localnet";

/// First wait after a transaction failed; doubles up to [`RETRY_MAX`].
const RETRY_MIN: Duration = Duration::from_millis(200);
/// Longest such wait.
const RETRY_MAX: Duration = Duration::from_secs(30);

/// The proxy of one node.
pub struct Proxy {
    options: Options,
    loader: Arc<dyn Loader>,
    health: Health,
    recorder: Option<Recorder>,
    reachability: watch::Receiver<Reachability>,
}

impl Proxy {
    /// A proxy that writes through the `nft` binary.
    pub fn new(options: Options) -> Self {
        let table = Table::new(Some(options.family()), &options.table);
        Self::with_loader(options, Arc::new(table))
    }

    /// A proxy that writes elsewhere, for tests.
    pub fn with_loader(options: Options, loader: Arc<dyn Loader>) -> Self {
        let (_, reachability) = watch::channel(Reachability::default());
        Self { options, loader, health: Health::default(), recorder: None, reachability }
    }

    /// The same, telling there how it is doing.
    pub fn reporting_to(self, health: Health) -> Self {
        Self { health, ..self }
    }

    /// The same, making events about Services that it does not serve.
    pub fn recording_to(self, recorder: Recorder) -> Self {
        Self { recorder: Some(recorder), ..self }
    }

    /// The same, avoiding the endpoints in other clusters that are unreachable.
    pub fn following(self, reachability: watch::Receiver<Reachability>) -> Self {
        Self { reachability, ..self }
    }

    /// Follows services and endpoints until shutdown. The rules stay, so that traffic flows while the agent is
    /// restarted; [`Proxy::remove`] takes them away.
    #[boxed]
    pub async fn run(self, informers: Informers, shutdown: CancellationToken) {
        if self.options.family() == Family::V4
            && let Err(why) = std::fs::write(ROUTE_LOCALNET, "1")
        {
            warn!(error = %why, "node ports will not answer on localhost");
        }
        let services = informers.get::<Service>();
        let slices = informers.get::<EndpointSlice>();
        let nodes = Peers::follow(&informers);
        let claims = informers.select::<ConfigMap>(Selection::of_row(&TRAFFIC_CLAIMS));
        let table = || claims.protected(&TRAFFIC_CLAIMS);
        let (mut service_changes, mut slice_changes) = (services.changes(), slices.changes());
        let cidrs = informers.get::<ServiceCIDR>();
        let (mut node_changes, mut cidr_changes, mut claim_changes) =
            (nodes.changes(), cidrs.changes(), claims.changes());
        let synced = async {
            tokio::join!(services.wait_synced(), slices.wait_synced(), nodes.wait_synced());
            _ = tokio::time::timeout(limits::CLAIMS_TIMEOUT, claims.wait_synced()).await;
        };
        if shutdown.run_until_cancelled(synced).await.is_none() {
            return;
        }
        info!(table = %self.options.table, family = self.options.family().name(), "service proxy follows services and endpoints");
        let mut planner = plan::Planner::new(self.options.clone());
        planner.put_nodes(&nodes.list());
        planner.put_claims(table().as_ref());
        planner.put_service_cidrs(&cidrs.list());
        for slice in slices.list() {
            planner.put_slice(&ObjectKey::of(&slice.metadata), Some(&slice));
        }
        for service in services.list() {
            planner.put_service(&ObjectKey::of(&service.metadata), Some(&service));
        }
        let mut applied: Option<plan::Plan> = None;
        let mut cleaned: Option<flows::Udp> = None;
        let (mut retry, mut reported) = (RETRY_MIN, plan::Faults::new());
        let mut rechecks = tokio::time::interval(limits::SERVICES_RECHECK);
        rechecks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        look_at_machine(&mut planner).await;
        let (mut reachability, mut avoided) = (self.reachability.clone(), Reachability::default());
        loop {
            self.health.loading(self.options.family());
            let reachable = reachability.borrow_and_update().clone();
            planner.put_reachability(reachable.clone());
            let whole = planner.whole();
            self.report(&whole.faults, &mut reported, &services);
            let failed = !self.apply(whole, &mut applied).await;
            if failed && self.leave_out_refused(&mut planner).await && !shutdown.is_cancelled() {
                continue;
            }
            if let Some(applied) = &applied {
                self.health.loaded(self.options.family());
                self.delete_stale_flows(&applied.desired, &mut cleaned).await;
                self.delete_unreachable_flows(&applied.desired, reachable, &mut avoided).await;
            }
            retry = if failed { (retry * 2).min(RETRY_MAX) } else { RETRY_MIN };
            let retry_at = tokio::time::Instant::now() + retry;
            let mut whole_at = failed.then_some(retry_at);
            let mut has_changed = false;
            while !has_changed {
                has_changed = true;
                let mut part = None;
                tokio::select! {
                    () = shutdown.cancelled() => return,
                    () = tokio::time::sleep_until(whole_at.unwrap_or(retry_at)), if whole_at.is_some() => {}
                    () = self.loader.tampered() => {
                        self.health.lost(self.options.family());
                        (applied, cleaned) = (None, None);
                    }
                    _ = rechecks.tick() => has_changed = look_at_machine(&mut planner).await | self.retry_refused(&mut planner).await,
                    Ok(()) = reachability.changed() => {}
                    _ = node_changes.next_batch() => has_changed = planner.put_nodes(&nodes.list()),
                    _ = claim_changes.next_batch() => has_changed = planner.put_claims(table().as_ref()),
                    _ = cidr_changes.next_batch() => planner.put_service_cidrs(&cidrs.list()),
                    keys = service_changes.next_batch() => {
                        let changed = planner.put(&current(keys, &services), &[]);
                        part = (!look_at_machine(&mut planner).await).then_some(changed);
                    }
                    keys = slice_changes.next_batch() => {
                        self.health.endpoints_changed(self.options.family());
                        part = Some(planner.put(&[], &current(keys, &slices)));
                    }
                }
                if let Some(part) = part
                    && let Some(whole) = self.apply_part(part, &mut applied).await
                {
                    self.report(&whole.faults, &mut reported, &services);
                    self.delete_stale_flows(&whole.desired, &mut cleaned).await;
                    whole_at.get_or_insert(tokio::time::Instant::now() + limits::WHOLE_PLAN_DELAY);
                    has_changed = false;
                }
            }
        }
    }

    /// Answers the whole plan with the part in it; `None` if all Services have to be planned.
    async fn apply_part<'a>(
        &self,
        mut part: plan::Part,
        applied: &'a mut Option<plan::Plan>,
    ) -> Option<&'a plan::Plan> {
        let whole = applied.as_mut()?;
        if nft::chains(&part.after.desired) > nft::chains(&whole.desired) || !whole.take(&mut part) {
            return None;
        }
        self.health.loading(self.options.family());
        let transaction = nft::elements(&self.options, &part.before.desired, &part.after.desired);
        if !transaction.is_empty()
            && let Err(why) = self.loader.load(transaction).await
        {
            warn!(table = %self.options.table, error = %why, "service rules were not loaded, writing them anew");
            *applied = None;
            return None;
        }
        self.health.loaded(self.options.family());
        applied.as_ref()
    }

    /// Makes an event of each fault that is new.
    fn report(&self, faults: &plan::Faults, reported: &mut plan::Faults, services: &Informer<Service>) {
        for (key, why) in faults.iter().filter(|(key, why)| reported.get(*key) != Some(*why)) {
            if let Some((recorder, service)) = self.recorder.as_ref().zip(services.get(key)) {
                recorder.warning(&*service, "ServiceNotServed", why.as_str());
            }
        }
        reported.clone_from(faults);
    }

    async fn apply(&self, whole: plan::Plan, applied: &mut Option<plan::Plan>) -> bool {
        let loaded = match applied
            .as_ref()
            .and_then(|before| nft::difference(&self.options, &before.desired, &whole.desired))
        {
            Some(transaction) if transaction.is_empty() => Ok(()),
            Some(transaction) => self.loader.load(transaction).await,
            None => self.load_whole(&whole.desired).await,
        };
        match loaded {
            Ok(()) => {
                *applied = Some(whole);
                true
            }
            Err(why) => {
                warn!(table = %self.options.table, error = %why, "service rules were not loaded, writing them anew");
                *applied = None;
                false
            }
        }
    }

    /// Writes the table anew. Clients keep their endpoints through that, so a restart of the agent moves nobody.
    async fn load_whole(&self, desired: &Desired) -> Result<(), nft::Error> {
        if !desired.affinity.is_empty()
            && let Some(listing) = self.loader.list(&self.options).await
        {
            match self.loader.load(nft::whole_keeping_clients(&self.options, desired, &listing)).await {
                Ok(()) => return Ok(()),
                Err(why) => {
                    warn!(error = %why, "clients with session affinity will choose their endpoints again")
                }
            }
        }
        self.loader.load(nft::whole(&self.options, desired)).await
    }

    /// `cleaned` is what the flows were last compared with. After a failure it stays, so the next change tries again.
    async fn delete_stale_flows(&self, applied: &Desired, cleaned: &mut Option<flows::Udp>) {
        let udp = &applied.udp;
        if cleaned.as_ref() == Some(udp) {
            return;
        }
        let (now, before) = (udp.clone(), cleaned.clone().unwrap_or_default());
        let ranges = [&[self.options.service_cidr], applied.added_cidrs.as_slice()].concat();
        match conntrack::delete_udp(self.options.family(), move |flow| now.is_stale(&before, &ranges, flow))
            .await
        {
            Ok(deleted) => {
                debug!(deleted, "stale UDP flows were deleted");
                *cleaned = Some(udp.clone());
            }
            Err(why) => {
                warn!(error = %why, "UDP conntrack entries for removed endpoints could not be deleted")
            }
        }
    }

    /// Deletes the flows to unreachable endpoints. Those to one that is used for want of another stay, and may survive the outage.
    /// `avoided` is the reachability for which this was last done.
    async fn delete_unreachable_flows(
        &self,
        applied: &Desired,
        now: Reachability,
        avoided: &mut Reachability,
    ) {
        if now.clusters != avoided.clusters || !avoided.answering.is_subset(&now.answering) {
            let (verdict, used) = (now.clone(), applied.hairpin.clone());
            let is_lost = move |endpoint| verdict.is_unreachable(endpoint) && !used.contains(&endpoint);
            if let Err(why) = conntrack::delete_translated(self.options.family(), is_lost).await {
                return warn!(error = %why, "conntrack entries for unreachable endpoints could not be deleted");
            }
        }
        *avoided = now;
    }

    /// Takes the rules away.
    #[boxed]
    pub async fn remove(&self) -> Result<(), nft::Error> {
        self.loader.load(nft::removal(&self.options)).await
    }
}

/// True if the plan may be another one now.
async fn look_at_machine(planner: &mut plan::Planner) -> bool {
    planner.needs_machine()
        && tokio::task::spawn_blocking(machine::Machine::read)
            .await
            .is_ok_and(|found| planner.put_machine(found))
}

/// The objects with these keys as they are now.
fn current<K: Cached>(keys: BTreeSet<ObjectKey>, informer: &Informer<K>) -> Vec<(ObjectKey, Option<Arc<K>>)> {
    keys.into_iter().map(|key| (key.clone(), informer.get(&key))).collect()
}

#[cfg(test)]
pub(crate) mod tests;
