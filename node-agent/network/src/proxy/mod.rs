//! The service proxy: Services as nftables maps.
//!
//! ```text
//!   informers (Service, EndpointSlice) --> plan (pure) --> Desired maps --> diff --> one `nft -f -` transaction
//!
//!   packet to 10.96.0.5:80 --vmap services--> chain pick-3 --> dnat to endpoints[10.96.0.5 . tcp . 80 . random 0..2]
//! ```
//!
//! Services and endpoints are elements of flat maps, so a change updates a few elements in one transaction
//! instead of rewriting the table. There is one chain per *number* of endpoints, not per Service. Only
//! Services with session affinity have their own chains and sets (see [`affinity`]), which other traffic
//! never traverses.
//!
//! | map | key | value |
//! |---|---|---|
//! | `services` | address . protocol . port | goto `pick-<n>` or, with session affinity, `affinity-<key>` |
//! | `endpoints` | address . protocol . port . index | pod address . pod port |
//! | `node-ports` | protocol . port | goto `node-pick-<n>` or `node-affinity-<key>` |
//! | `node-endpoints` | protocol . port . index | pod address . pod port |
//! | `hairpin` (set) | pod address . pod address | a pod that reaches itself through its service is masqueraded |
//! | `local-services`, `local-node-ports` | as above | the same for external clients with `externalTrafficPolicy: Local`; drop without local endpoints |
//! | `keep-source` (set) | protocol . port | `local-node-ports` also applies to pods that may be on other nodes |
//! | `guarded` (set) | address . protocol . port | allows only clients in `sources` (`loadBalancerSourceRanges`) |
//! | `pool-addresses`, `pool-ports` (sets) | address; address . protocol . port | the only open ports on a pool address |
//! | `dead-services`, `dead-node-ports` (sets) | address . protocol . port; protocol . port | no endpoints, so clients are refused |
//!
//! Cluster IPs without endpoints are rejected by one rule per ServiceCIDR: a forwarded packet that still has
//! such a destination was not translated.
//!
//! Invariants: the kernel holds either the state of the last successful transaction or none of our rules.
//! After a failed transaction or an external change, the whole table is rewritten. Only one transaction runs
//! at a time, and changes in the meantime are coalesced. A change to a Service or its endpoints replans only
//! that Service.
//!
//! Each address and port belongs to one Service, and each Service and namespace may use only a limited number
//! of nftables map elements. If nft still rejects a Service's rules, only that Service is skipped. Each
//! affected Service gets an event.
//!
//! A proxy serves one IP family, so a dual-stack node runs two. After a transaction, UDP conntrack entries
//! for removed endpoints are deleted (see [`flows`]). Unanswered connection attempts follow within a second.
//!
//! [`Health`] reports whether the rules are up to date. [`crate::load_balancer`] serves health check node
//! ports.

use std::{
    collections::BTreeSet,
    sync::{Arc, Once},
    time::Duration,
};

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

/// Service proxy options.
#[derive(Clone, Debug)]
pub struct Options {
    /// Name of the nftables table; one proxy per table, family and network namespace.
    pub table: String,
    /// This node's name, used to determine which endpoints are local.
    pub node_name: String,
    /// The primary Service CIDR. Additional ranges come from ServiceCIDR objects.
    pub service_cidr: IpNet,
    /// The cluster's pod CIDR in the same IP family. Service traffic from other sources is masqueraded.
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
    /// Applies an nft script as one atomic transaction.
    async fn load(&self, transaction: String) -> Result<(), nft::Error>;

    /// Returns nft's listing of the proxy's table without elements, or `None` if the table is missing or
    /// unreadable.
    async fn list(&self, options: &Options) -> Option<String>;

    /// Waits until another process changes the table. Cancel-safe.
    async fn tampered(&self) {
        std::future::pending().await
    }
    /// Allows or forbids routing packets from `localhost` to pods. Allowing it also exposes loopback listeners
    /// to the network, unless the table's `martian` chain is loaded.
    fn route_localhost(&self, _: &Options, _is_allowed: bool) {}
}

/// Backoff after a failed transaction.
const RETRY: retry::Policy = retry::REQUEST.up_to(Duration::from_secs(30));

/// The service proxy for one node.
pub struct Proxy {
    options: Options,
    loader: Arc<dyn Loader>,
    health: Health,
    recorder: Option<Recorder>,
    reachability: watch::Receiver<Reachability>,
}

impl Proxy {
    /// Creates a proxy that loads rules with the `nft` binary.
    pub fn new(options: Options) -> Self {
        let table = Table::new(Some(options.family()), &options.table);
        Self::with_loader(options, Arc::new(table))
    }

    /// Creates a proxy with a custom loader, for tests.
    pub fn with_loader(options: Options, loader: Arc<dyn Loader>) -> Self {
        let (_, reachability) = watch::channel(Reachability::default());
        Self { options, loader, health: Health::default(), recorder: None, reachability }
    }

    /// Reports the proxy's status to `health`.
    pub fn reporting_to(self, health: Health) -> Self {
        Self { health, ..self }
    }

    /// Records events for Services that the proxy cannot serve.
    pub fn with_recorder(self, recorder: Recorder) -> Self {
        Self { recorder: Some(recorder), ..self }
    }

    /// Sets the reachability updates used to avoid unreachable endpoints.
    pub fn with_reachability(self, reachability: watch::Receiver<Reachability>) -> Self {
        Self { reachability, ..self }
    }

    /// Syncs Services and endpoints until shutdown. The rules remain afterward, so that traffic flows during
    /// an agent restart; [`Proxy::remove`] deletes them.
    #[boxed]
    pub async fn run(self, informers: Informers, shutdown: CancellationToken) {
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
        info!(table = %self.options.table, family = self.options.family().name(), "service proxy is watching Services and endpoints");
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
        let (mut failures, mut reported) = (0_u32, plan::Faults::new());
        let mut rechecks = tokio::time::interval(limits::SERVICES_RECHECK);
        rechecks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        refresh_machine(&mut planner).await;
        let (mut reachability, mut avoided) = (self.reachability.clone(), Reachability::default());
        let (mut endpoints, mut sweep_at) = (BTreeSet::new(), None);
        let first_load = Once::new();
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
                first_load.call_once(|| {
                    conntrack::raise_limits();
                    self.loader.route_localhost(&self.options, true);
                });
                self.health.loaded(self.options.family());
                self.delete_stale_flows(&applied.desired, &mut cleaned).await;
                self.delete_unreachable_flows(&applied.desired, reachable, &mut avoided).await;
                endpoints.extend(backends(&applied.desired));
                sweep_at.get_or_insert(tokio::time::Instant::now() + limits::UNANSWERED_FLOWS_DELAY);
            }
            failures = if failed { failures.saturating_add(1) } else { 0 };
            let retry_at = tokio::time::Instant::now() + RETRY.delay(failures);
            let mut whole_at = failed.then_some(retry_at);
            let mut has_changed = false;
            while !has_changed {
                has_changed = true;
                let mut part = None;
                tokio::select! {
                    () = shutdown.cancelled() => return,
                    () = tokio::time::sleep_until(whole_at.unwrap_or(retry_at)), if whole_at.is_some() => {}
                    () = tokio::time::sleep_until(sweep_at.unwrap_or(retry_at)), if sweep_at.is_some() => {
                        self.delete_unanswered_flows(applied.as_ref(), &mut endpoints).await;
                        (sweep_at, has_changed) = (None, false);
                    }
                    () = self.loader.tampered() => {
                        self.health.lost(self.options.family());
                        (applied, cleaned) = (None, None);
                    }
                    _ = rechecks.tick() => has_changed = refresh_machine(&mut planner).await | self.retry_refused(&mut planner).await,
                    Ok(()) = reachability.changed() => {}
                    _ = node_changes.next_batch() => has_changed = planner.put_nodes(&nodes.list()),
                    _ = claim_changes.next_batch() => has_changed = planner.put_claims(table().as_ref()),
                    _ = cidr_changes.next_batch() => planner.put_service_cidrs(&cidrs.list()),
                    keys = service_changes.next_batch() => {
                        let changed = planner.put(&current(keys, &services), &[]);
                        part = (!refresh_machine(&mut planner).await).then_some(changed);
                    }
                    keys = slice_changes.next_batch() => {
                        self.health.endpoints_changed(self.options.family());
                        part = Some(planner.put(&[], &current(keys, &slices)));
                    }
                }
                endpoints.extend(part.iter().flat_map(|part| backends(&part.after.desired)));
                if let Some(part) = part
                    && let Some(whole) = self.apply_part(part, &mut applied).await
                {
                    self.report(&whole.faults, &mut reported, &services);
                    self.delete_stale_flows(&whole.desired, &mut cleaned).await;
                    whole_at.get_or_insert(tokio::time::Instant::now() + limits::WHOLE_PLAN_DELAY);
                    sweep_at.get_or_insert(tokio::time::Instant::now() + limits::UNANSWERED_FLOWS_DELAY);
                    has_changed = false;
                }
            }
        }
    }

    /// Applies an incremental update and returns the updated full plan, or `None` if a full resync is needed.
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
            warn!(table = %self.options.table, error = %why, "failed to load Service rules; rewriting the table");
            *applied = None;
            return None;
        }
        self.health.loaded(self.options.family());
        applied.as_ref()
    }

    /// Records an event for each new reason why a Service is not fully served.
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
                warn!(table = %self.options.table, error = %why, "failed to load Service rules; rewriting the table");
                *applied = None;
                false
            }
        }
    }

    /// Rewrites the whole table. Preserves session affinity, so that an agent restart does not reassign
    /// clients.
    async fn load_whole(&self, desired: &Desired) -> Result<(), nft::Error> {
        if !desired.affinity.is_empty()
            && let Some(listing) = self.loader.list(&self.options).await
        {
            match self.loader.load(nft::whole_keeping_clients(&self.options, desired, &listing)).await {
                Ok(()) => return Ok(()),
                Err(why) => {
                    warn!(error = %why, "failed to preserve session affinity; clients will be reassigned")
                }
            }
        }
        self.loader.load(nft::whole(&self.options, desired)).await
    }

    /// Deletes stale UDP flows. `cleaned` is the state at the last successful cleanup, so a failure is
    /// retried on the next change.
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

    /// Deletes unanswered connection attempts to removed endpoints. The kernel keeps them for two minutes,
    /// and would send retransmissions and new connections from the same source port to the dead endpoint.
    /// `known` has the endpoints used since the last successful cleanup.
    async fn delete_unanswered_flows(
        &self,
        applied: Option<&plan::Plan>,
        known: &mut BTreeSet<plan::Backend>,
    ) {
        let Some(plan::Plan { desired, .. }) = applied else { return };
        let used = backends(desired).collect();
        let removed: BTreeSet<_> = known.difference(&used).copied().collect();
        if !removed.is_empty()
            && let Err(why) = conntrack::delete_unanswered(self.options.family(), removed).await
        {
            return warn!(error = %why, "conntrack entries for removed endpoints could not be deleted");
        }
        *known = used;
    }

    /// Deletes the conntrack flows to unreachable endpoints. If such an endpoint is still used as a last
    /// resort, or is in this cluster, its flows are kept, because they may survive the outage. `avoided` is
    /// the reachability at the last cleanup.
    async fn delete_unreachable_flows(
        &self,
        applied: &Desired,
        mut now: Reachability,
        avoided: &mut Reachability,
    ) {
        now.clusters.retain(|cidr| !self.options.cluster_cidr.contains(cidr));
        if now.clusters != avoided.clusters || !avoided.responsive.is_subset(&now.responsive) {
            let (verdict, used) = (now.clone(), applied.hairpin.clone());
            let is_lost = move |endpoint| verdict.is_unreachable(endpoint) && !used.contains(&endpoint);
            if let Err(why) = conntrack::delete_translated(self.options.family(), is_lost).await {
                return warn!(error = %why, "conntrack entries for unreachable endpoints could not be deleted");
            }
        }
        *avoided = now;
    }

    /// Removes all Service rules.
    #[boxed]
    pub async fn remove(&self) -> Result<(), nft::Error> {
        // Without our rules, the sysctl belongs to another service proxy.
        if self.loader.list(&self.options).await.is_some_and(|listing| listing.contains("chain martian")) {
            self.loader.route_localhost(&self.options, false);
        }
        self.loader.load(nft::removal(&self.options)).await
    }
}

/// Refreshes the host's addresses and sockets. Returns whether the plan may have changed.
async fn refresh_machine(planner: &mut plan::Planner) -> bool {
    planner.needs_machine()
        && tokio::task::spawn_blocking(machine::Machine::read)
            .await
            .is_ok_and(|found| planner.put_machine(found))
}

fn backends(desired: &Desired) -> impl Iterator<Item = plan::Backend> {
    desired.endpoints.values().chain(desired.node_endpoints.values()).copied()
}

/// Looks up the current objects for these keys.
fn current<K: Cached>(keys: BTreeSet<ObjectKey>, informer: &Informer<K>) -> Vec<(ObjectKey, Option<Arc<K>>)> {
    keys.into_iter().map(|key| (key.clone(), informer.get(&key))).collect()
}

#[cfg(test)]
pub(crate) mod tests;
