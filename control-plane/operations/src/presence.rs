//! Tracks live API servers. Each server renews a Lease and publishes the live servers in the endpoints of the
//! `default/kubernetes` Service and in `cluster-info`, so that pods, nodes and joining machines reach a
//! working one.
//!
//! A server is live while it renews its Lease and accepts connections. Connections are probed more often, so
//! a killed server is removed within two seconds. A server that is frozen or partitioned from the store still
//! accepts connections, and is removed once its Lease has not changed for ten seconds (invariant C7). Only
//! time during which this server could read the store counts, on its own clock.
//!
//! A server whose clock is wrong is removed too, and hands over the store's leadership, and with it the
//! virtual IP.

use std::{collections::BTreeMap, io, net::SocketAddr, sync::Arc, time::Duration};

use api::{
    GroupVersionResource, Reason, Status,
    identity::{CERTIFIED_ADDRESSES, SERVER_LEASE},
    objects::{Scope, Target},
    protected::{Protected, SERVERS},
};
use client::{clock, timers};
use futures::future::{BoxFuture, OptionFuture, join_all};
use jiff::Timestamp;
use registry::{Caller, ListOptions, PatchBody, Registry, WriteOptions};
use serde_json::{Value, json};
use tokio::{sync::watch, time::Instant};
use tokio_util::sync::CancellationToken;
use tracing::warn;

use crate::{ServerOptions, certificates, clocks::Clocks, identity_lease, join::cluster_info::Settings};

/// Namespace of the server Leases.
const NAMESPACE: &str = "kube-system";
/// Lease duration in seconds, after which a server is no longer published.
const LIFETIME_S: u64 = timers::SERVER_LEASE.as_secs();
/// Lease duration in seconds while there is no other server to observe the Lease.
const LONE_LIFETIME_S: u64 = 50;
/// Interval for restoring deleted system objects and renewing the identity Lease, as upstream.
const UPKEEP: Duration = Duration::from_secs(10);

/// The annotation on the Raft leader's Lease that holds the other members' replication [`lags`] as JSON. Only
/// the leader can measure them.
const LAGS: &str = "kontiki.io/lags";

/// Opens a connection.
pub type Connect = fn(SocketAddr) -> BoxFuture<'static, io::Result<Box<dyn apiserver::Transport>>>;

/// Renews one server's Lease and publishes the live servers.
pub struct Presence {
    registry: Registry,
    name: String,
    address: SocketAddr,
    annotations: Value,
    settings: Settings,
    rotating_ca: watch::Receiver<String>,
    member: Option<store::Handle>,
    connect: Connect,
    renewed: Option<Instant>,
    /// The time of the last [`Self::maintain`].
    maintained: Option<Instant>,
    identity: identity_lease::Holder,
    identity_renewed: Option<Instant>,
    /// The revision of our Lease after the last renewal; 0 if it is unknown.
    revision: u64,
    renewals: Renewals,
    clocks: Clocks,
    /// Whether this server's clock disagreed with the majority in the last round.
    has_wrong_clock: bool,
    /// Whether the server list in `settings` matches the last published one.
    is_published: bool,
}

impl Presence {
    /// Creates the publisher for the server reachable at `address`. It republishes the cluster CA when it is
    /// rotated, and publishes the replication lag of the other members while `member` is the leader.
    pub fn new(
        registry: Registry,
        options: &ServerOptions,
        rotating_ca: watch::Receiver<String>,
        member: Option<store::Handle>,
        address: SocketAddr,
        connect: Connect,
    ) -> Self {
        let certified: Vec<String> =
            certificates::api_addresses(options).iter().map(ToString::to_string).collect();
        let settings = Settings::new(options, &rotating_ca.borrow(), address);
        Self {
            registry,
            name: options.name.clone(),
            address,
            annotations: json!({"kontiki.io/address": address.to_string(), CERTIFIED_ADDRESSES: certified.join(",")}),
            settings,
            connect,
            rotating_ca,
            member,
            renewed: None,
            maintained: None,
            identity: identity_lease::Holder::new(&options.name, address),
            identity_renewed: None,
            revision: 0,
            renewals: Renewals::default(),
            clocks: Clocks::default(),
            has_wrong_clock: false,
            is_published: false,
        }
    }

    /// Keeps our Lease and the published addresses up to date until shutdown.
    pub async fn run(mut self, shutdown: CancellationToken) {
        let mut has_failed = false;
        while let Some(done) = shutdown.run_until_cancelled(Box::pin(self.round())).await {
            if let (Err(why), false) = (&done, has_failed) {
                warn!(%why, "cannot publish the addresses of the API servers");
            }
            has_failed = done.is_err();
            // During a failure, other servers may have published a server list that omits this server.
            self.is_published &= !has_failed;
            if !has_failed && self.maintained.is_none_or(|at| at.elapsed() >= UPKEEP) {
                if let Some(Err(why)) = shutdown.run_until_cancelled(Box::pin(self.maintain())).await {
                    tracing::debug!(%why, "cannot maintain the system objects");
                }
                self.maintained = Some(Instant::now());
            }
            let pause = clock::until_tick(Timestamp::now(), timers::SERVER_PROBE);
            shutdown.run_until_cancelled(tokio::time::sleep(pause)).await;
        }
    }

    /// Restores deleted system objects.
    async fn maintain(&mut self) -> Result<(), Status> {
        limited(async {
            let servers = registry::bootstrap::restore_servers(&self.registry, &self.settings.servers).await;
            servers.and(registry::bootstrap::restore(&self.registry).await)
        })
        .await
    }

    /// Renews the server's Lease and its identity Lease if they are due. Concurrent renewals share a commit.
    async fn renew(&mut self) -> Result<(), Status> {
        let (is_alone, now) = (self.renewals.servers.len() <= 1, Timestamp::now());
        let lifetime_s = if is_alone { LONE_LIFETIME_S } else { LIFETIME_S };
        let period = Duration::from_secs(lifetime_s) / timers::RENEWALS_PER_LEASE;
        if !is_due(self.renewed.map(|at| at.elapsed()), period, now) {
            return Ok(());
        }
        let name = lease_name(&self.name);
        let skips = may_skip_renewal(&self.registry, self.member.as_ref(), &name, self.revision);
        let own = (!skips).then(|| self.lease(lifetime_s)).map(|own| upsert(&self.registry, leases(), own));
        let identity = is_due(self.identity_renewed.map(|at| at.elapsed()), UPKEEP, now)
            .then(|| limited(self.identity.renew(&self.registry, is_alone)));
        let (own, identity) = tokio::join!(OptionFuture::from(own), OptionFuture::from(identity));
        if let Some(outcome) = identity {
            outcome.unwrap_or_else(|why| tracing::debug!(%why, "cannot renew the identity Lease"));
            self.identity_renewed = Some(Instant::now());
        }
        self.revision = own.transpose()?.unwrap_or(self.revision);
        self.renewed = Some(Instant::now());
        Ok(())
    }

    async fn round(&mut self) -> Result<(), Status> {
        self.renew().await?;
        let live = self.live().await?;
        if self.rotating_ca.has_changed().unwrap_or(false) {
            self.settings.ca.clone_from(&self.rotating_ca.borrow_and_update());
            self.is_published = false;
        }
        if !self.is_published || live != self.settings.servers {
            match registry::bootstrap::publish_servers(&self.registry, &live).await {
                // A loopback address is not a valid Service endpoint, so do not retry.
                Err(why) if why.is(Reason::Invalid) && self.address.ip().is_loopback() => {}
                published => published?,
            }
            self.settings.servers = live;
            let config_maps = GroupVersionResource::new("", "v1", "configmaps");
            upsert(&self.registry, config_maps, self.settings.config_map()).await?;
            if let Some(binding) = self.settings.node_binding() {
                let bindings = GroupVersionResource::new("rbac.authorization.k8s.io", "v1", "rolebindings");
                upsert(&self.registry, bindings, binding).await?;
            }
            self.is_published = true;
        }
        Ok(())
    }

    fn lease(&self, lifetime_s: u64) -> Value {
        let name = lease_name(&self.name);
        let mut lease = json!({
            "apiVersion": "coordination.k8s.io/v1", "kind": "Lease",
            "metadata": {"name": name, "namespace": NAMESPACE, "labels": {SERVER_LEASE: "true"}, "annotations": self.annotations},
            "spec": {
                "holderIdentity": name,
                "leaseDurationSeconds": lifetime_s,
                "renewTime": Timestamp::now().strftime("%Y-%m-%dT%H:%M:%S.%6fZ").to_string(),
            },
        });
        let lags = self.member.as_ref().and_then(|member| lags(&member.raft().status()));
        lease["metadata"]["annotations"][LAGS] =
            lags.map(|lags| json!(lags).to_string()).unwrap_or_default().into();
        lease
    }

    async fn live(&mut self) -> Result<Vec<SocketAddr>, Status> {
        let scope = Scope { resource: leases(), namespace: NAMESPACE.to_owned() };
        let options =
            ListOptions { label_selector: format!("{SERVER_LEASE}=true"), ..ListOptions::default() };
        let leases = self.registry.list(&scope, &options).await?.items;
        let leases: Vec<Protected<Value>> = leases
            .iter()
            .filter_map(|lease| {
                SERVERS.accept(Arc::new(api::json::trusted::from_slice(&lease.json.bytes()).ok()?))
            })
            .collect();
        let misdated = self.check_clocks(&leases).await;
        let renewing = self.renewals.observe(&leases, Instant::now()).into_iter();
        let others: Vec<SocketAddr> = renewing.filter(|address| *address != self.address).collect();
        let if_listening = |address| if_listening(self.connect, address);
        let mut addresses: Vec<SocketAddr> =
            join_all(others.into_iter().map(if_listening)).await.into_iter().flatten().collect();
        addresses.push(self.address);
        // A server with a wrong clock is better than none, if this server cannot connect to the others.
        if addresses.iter().any(|address| !misdated.contains(address)) {
            addresses.retain(|address| !misdated.contains(address));
        }
        addresses.sort();
        addresses.dedup();
        Ok(addresses)
    }

    /// Returns the addresses of the servers with a wrong clock. If this server is one of them and leads the
    /// store, it hands over to a server with the right time.
    async fn check_clocks(&mut self, leases: &[Protected<Value>]) -> Vec<SocketAddr> {
        let renewals = leases.iter().filter_map(|lease| {
            Some((api::meta::name(lease).to_owned(), lease["spec"]["renewTime"].as_str()?.parse().ok()?))
        });
        let verdict = self.clocks.observe(renewals, Instant::now());
        let is_wrong = verdict.wrong.contains(&lease_name(&self.name));
        if !std::mem::replace(&mut self.has_wrong_clock, is_wrong) && is_wrong {
            warn!(
                "this server's clock disagrees with the other servers; they take over until it is corrected"
            );
        }
        if let Some(raft) = self.member.as_ref().filter(|_| is_wrong).map(store::Handle::raft) {
            let status = raft.status();
            let successor = status.members.iter().find(|(id, (member, is_voter))| {
                *is_voter
                    && status.responsive.contains(*id)
                    && verdict.right.contains(&lease_name(&member.name))
            });
            if let Some((id, _)) = successor.filter(|_| status.leader == Some(status.id))
                && let Err(why) = raft.transfer_leadership(*id).await
            {
                warn!(%why, "cannot hand over the store's leadership");
            }
        }
        let wrong =
            leases.iter().filter(|lease| verdict.wrong.iter().any(|name| name == api::meta::name(lease)));
        wrong.filter_map(address).collect()
    }
}

/// Limits the time of work that a stuck webhook can block, so that it does not delay the renewal of the server's
/// own Lease for too long.
async fn limited(work: impl Future<Output = Result<(), Status>>) -> Result<(), Status> {
    let outcome = tokio::time::timeout(Duration::from_secs(LIFETIME_S / 2), work).await;
    outcome.unwrap_or_else(|_| Err(Status::timeout("the requests did not complete")))
}

/// Whether a renewal is due in the round that starts at `now`, given the time `since` the last one. It is due at
/// the wall-clock multiples of `period`, where it shares a commit with the other renewals of the cluster, and
/// after `period` whatever the clock shows.
fn is_due(since: Option<Duration>, period: Duration, now: Timestamp) -> bool {
    let nearest_s = (now.as_duration().unsigned_abs() + timers::SERVER_PROBE / 2).as_secs();
    let is_tick = nearest_s.is_multiple_of(period.as_secs());
    since.is_none_or(|since| since >= period || is_tick && since >= timers::SERVER_PROBE / 2)
}

/// Returns whether a server may [skip the renewal](Registry::may_skip_renewal) of one of its Leases. Skipping
/// requires that `member`, its embedded store member, is the store's only member.
pub fn may_skip_renewal(
    registry: &Registry,
    member: Option<&store::Handle>,
    lease: &str,
    revision: u64,
) -> bool {
    member.is_some_and(|member| member.raft().is_whole_group()) && registry.may_skip_renewal(lease, revision)
}

/// Returns the lag of each responsive member in log entries, or `None` if this member is not the leader.
pub fn lags(status: &raft::Status) -> Option<BTreeMap<String, u64>> {
    let responsive =
        status.members.iter().filter(|(id, _)| **id == status.id || status.responsive.contains(*id));
    let lags = responsive.map(|(id, (member, _))| {
        let held = status.matched.get(id).filter(|_| *id != status.id).unwrap_or(&status.committed);
        (member.name.clone(), status.committed.0.saturating_sub(held.0))
    });
    (status.leader == Some(status.id)).then(|| lags.collect())
}

/// The [`lags`] that the leader wrote when it last renewed its Lease.
pub fn published_lags(registry: &Registry, leader: &str) -> Option<BTreeMap<String, u64>> {
    let lease = registry.cached(&leases())?.get(NAMESPACE, &lease_name(leader))?.tree().ok()?;
    api::json::from_str(api::meta::annotation(&lease, LAGS)?).ok()
}

/// Deletes the Leases of a server that is leaving the cluster.
pub(crate) async fn forget(registry: &Registry, name: &str) -> Result<(), Status> {
    identity_lease::delete(registry, name).await?;
    delete_object(registry, Target::new(leases(), NAMESPACE, &lease_name(name))).await
}

/// Deletes an object if it exists.
pub(crate) async fn delete_object(registry: &Registry, target: Target) -> Result<(), Status> {
    match registry.delete(&server_identity(), &target, Value::Null, &write_options()).await {
        Err(status) if !status.is(Reason::NotFound) => Err(status),
        Ok(_) | Err(_) => Ok(()),
    }
}

/// Deletes the Leases of all servers. Running servers recreate theirs.
#[cfg(feature = "backups")]
pub(crate) async fn forget_all(registry: &Registry) -> Result<(), Status> {
    let scope = Scope { resource: leases(), namespace: NAMESPACE.to_owned() };
    let options = ListOptions { label_selector: format!("{SERVER_LEASE}=true"), ..ListOptions::default() };
    registry
        .delete_collection(&server_identity(), &scope, &options, Value::Null, &write_options())
        .await
        .map(drop)
}

async fn if_listening(connect: Connect, address: SocketAddr) -> Option<SocketAddr> {
    tokio::time::timeout(timers::SERVER_PROBE, connect(address)).await.ok()?.ok().map(|_| address)
}

pub(crate) fn leases() -> GroupVersionResource {
    GroupVersionResource::new("coordination.k8s.io", "v1", "leases")
}

fn address(lease: &Protected<Value>) -> Option<SocketAddr> {
    api::meta::annotation(lease, "kontiki.io/address")?.parse().ok()
}

fn lease_name(server: &str) -> String {
    format!("kontiki-{server}")
}

/// Returns the identity for the server's own writes, which bypass authorization.
pub fn server_identity() -> Caller {
    Caller::server()
}

pub(crate) fn write_options() -> WriteOptions {
    WriteOptions { field_manager: "kontiki".to_owned(), ..WriteOptions::default() }
}

/// Merges `object` into the stored object, or creates it. Returns the revision of the write, or 0.
pub(crate) async fn upsert(
    registry: &Registry,
    resource: GroupVersionResource,
    object: Value,
) -> Result<u64, Status> {
    let revision = |written: registry::Written| {
        let stored: Value = api::json::from_slice(&written.json).unwrap_or_default();
        api::meta::resource_version(&stored).parse::<u64>().unwrap_or(0)
    };
    let target = Target::new(resource, api::meta::namespace(&object), api::meta::name(&object));
    match registry
        .patch(&server_identity(), &target, PatchBody::Merge(object.clone()), &write_options())
        .await
    {
        Err(status) if status.is(Reason::NotFound) => {
            match registry.create(&server_identity(), &target, object, &write_options()).await {
                // Another server created the same object first.
                Err(status) if status.is(Reason::AlreadyExists) => Ok(0),
                created => created.map(revision),
            }
        }
        patched => patched.map(revision),
    }
}

const _: () = assert!(timers::SERVER_PROBE.as_millis() == 1000, "`is_due` needs one round per second");

/// Tracks for how long the servers' Leases have not changed.
#[derive(Default)]
struct Renewals {
    /// Each server's last renewal time, and for how long it has been observed.
    servers: BTreeMap<String, (Value, Duration)>,
    observed: Option<Instant>,
}

impl Renewals {
    /// Records one round of Leases, and returns the addresses of the servers that are still renewing theirs.
    fn observe(&mut self, leases: &[Protected<Value>], now: Instant) -> Vec<SocketAddr> {
        // A longer gap between rounds means that this server or the store has stalled.
        let passed =
            self.observed.replace(now).map_or(Duration::ZERO, |at| (now - at).min(timers::SERVER_PROBE));
        let before = std::mem::take(&mut self.servers);
        let address_if_live = |lease: &Protected<Value>| {
            let (name, renewed) = (api::meta::name(lease), &lease["spec"]["renewTime"]);
            let unchanged = before.get(name).filter(|(last, _)| last == renewed);
            let silence = unchanged.map_or(Duration::ZERO, |(_, silence)| *silence + passed);
            self.servers.insert(name.to_owned(), (renewed.clone(), silence));
            let address = address(lease)?;
            let lifetime_s = lease["spec"]["leaseDurationSeconds"].as_u64()?.min(LONE_LIFETIME_S);
            // Round to the nearest round, because some are slightly shorter than a second.
            (silence + timers::SERVER_PROBE / 2 < Duration::from_secs(lifetime_s)).then_some(address)
        };
        leases.iter().filter_map(address_if_live).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lease(spec: &Value) -> Protected<Value> {
        let annotations = json!({"kontiki.io/address": "127.0.0.1:6443"});
        let metadata = json!({"namespace": NAMESPACE, "name": lease_name("a"), "labels": {SERVER_LEASE: "true"}, "annotations": annotations});
        SERVERS.accept(Arc::new(json!({"kind": "Lease", "metadata": metadata, "spec": spec}))).unwrap()
    }

    #[test]
    fn a_lease_cannot_extend_its_own_lifetime() {
        let leases = [lease(&json!({"leaseDurationSeconds": 999_999}))];
        let mut renewals = Renewals::default();
        let begin = Instant::now();
        let mut times = (0..=LONE_LIFETIME_S).map(|seconds| begin + Duration::from_secs(seconds));
        assert!(times.any(|now| renewals.observe(&leases, now).is_empty()));
    }

    #[test]
    fn a_renewal_is_due_on_the_shared_tick_or_after_its_period() {
        for (since_ms, now_ms, expected) in [
            (None, 11_000, true),
            (Some(950), 11_001, false),
            (Some(1_950), 12_001, true),
            (Some(950), 11_999, true),
            (Some(400), 12_400, false),
            (Some(2_000), 11_000, true),
        ] {
            let (since, now) =
                (since_ms.map(Duration::from_millis), Timestamp::from_millisecond(now_ms).unwrap());
            assert_eq!(is_due(since, Duration::from_secs(2), now), expected, "{since:?} {now}");
        }
    }

    #[test]
    fn a_server_is_live_while_its_lease_changes_despite_clock_skew() {
        let mut renewals = Renewals::default();
        let mut now = Instant::now();
        let mut is_live = |renewed: &str| {
            now += Duration::from_secs(60);
            let spec = json!({"renewTime": renewed, "leaseDurationSeconds": LIFETIME_S});
            let damaged = json!({"kind": "Lease", "metadata": {"namespace": NAMESPACE, "labels": {SERVER_LEASE: "true"}}});
            !renewals.observe(&[lease(&spec), SERVERS.accept(Arc::new(damaged)).unwrap()], now).is_empty()
        };
        assert!((0..LIFETIME_S).all(|_| is_live("2999-01-01T00:00:00.000000Z")));
        assert!(!is_live("2999-01-01T00:00:00.000000Z"));
        assert!(is_live("1999-01-01T00:00:00.000000Z"));
    }
}
