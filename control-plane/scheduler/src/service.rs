//! The scheduler's main loop: processes watch events, runs scheduling cycles and writes the results.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use api::Status;
use async_trait::async_trait;
use client::{Context, Identity, ObjectKey, Permissions, Plugin, PluginError, informer::Changes};
use futures::{StreamExt, future::select_all, stream::FuturesUnordered};
use parking_lot::Mutex;
use tokio::time::Instant;
use tracing::info;

use crate::{
    bind::{self, AssumedPod},
    caches::Caches,
    claims::{Claims, PREEMPTED},
    evict,
    extender::{Extender, ExtenderCall},
    profile::Profile,
    registry::Registry,
    reserve::Allocation,
    work::Work,
};

/// The scheduler's configuration.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Options {
    /// The profiles that pods select with `spec.schedulerName`. Defaults to `default-scheduler` and
    /// `kontiki-bin-packing`.
    pub profiles: Vec<Profile>,
    /// The plugins that profiles choose from. By default the built-in ones.
    pub registry: Registry,
    /// The extenders, called in order for all profiles. A configuration file puts the ignorable ones last.
    pub extenders: Vec<Arc<Extender>>,
    /// The backoff between a pod's scheduling attempts. It must have no jitter, because the queue is pure.
    pub backoff: retry::Policy,
    /// Maximum number of bindings per batch.
    pub batch_pods_max: usize,
    /// Maximum binding batches in flight. Scheduling pauses at this limit.
    pub batches_max: usize,
    /// Maximum number of concurrent writes to claims and volumes. Further writes are queued. A pod that only
    /// waits for a provisioner or a device does not count.
    pub claiming_max: usize,
    /// Maximum concurrent preemptions. Scheduling pauses at this limit.
    pub evicting_max: usize,
    /// How long a pod may wait for its volumes, and again for its devices, before it is rescheduled. The
    /// default matches kube-scheduler's.
    pub claims_timeout: Duration,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            profiles: vec![Profile::default(), Profile::bin_packing()],
            registry: Registry::default(),
            extenders: Vec::new(),
            backoff: crate::queue::BACKOFF,
            batch_pods_max: 128,
            batches_max: 4,
            claiming_max: 512,
            evicting_max: 64,
            claims_timeout: Duration::from_secs(600),
        }
    }
}

/// The scheduler, packaged as a control plane plugin.
#[derive(Default)]
pub struct Scheduling {
    options: Options,
}

impl Scheduling {
    /// Creates the scheduler plugin.
    pub fn new(options: Options) -> Self {
        Self { options }
    }
}

#[async_trait]
impl Plugin for Scheduling {
    fn name(&self) -> &str {
        "kube-scheduler"
    }

    fn permissions(&self) -> Permissions {
        const CHANGE: &[&str] = &["update", "patch"];
        let devices = "resource.k8s.io";
        Caches::permissions()
            .allow(&["create"], "", &["pods/binding"])
            .allow(&["delete"], "", &["pods"])
            .allow(&["update"], "", &["pods/finalizers"])
            .allow(CHANGE, "", &["pods/status", "persistentvolumes", "persistentvolumeclaims"])
            .allow(CHANGE, devices, &["resourceclaims", "resourceclaims/status", "resourceclaims/binding"])
            .allow(&["create", "delete"], devices, &["resourceclaims"])
            .and(self.options.registry.permissions())
    }

    fn identity(&self) -> Identity {
        Identity::user("system:kube-scheduler")
    }

    fn warm_up(&self, context: &Context) {
        drop(Work::new(self.options.clone(), context).watch_for_plugins());
    }

    async fn run(&self, context: Context) -> Result<(), PluginError> {
        let mut work = Work::new(self.options.clone(), &context);
        let mut watched = work.watch_for_plugins();
        let taint_rules = Box::pin(work.caches.wait_for_taint_rules(context.client.clone()));
        tokio::select! {
            () = context.shutdown.cancelled() => return Ok(()),
            _ = futures::future::join(context.informers.wait_synced(), taint_rules) => {}
        }
        let (mut pods, mut nodes) = (work.caches.pods.later_changes(), work.caches.nodes.later_changes());
        let mut namespaces = work.caches.namespaces.later_changes();
        let (mut claims, mut volumes) =
            (work.caches.claims.later_changes(), work.caches.volumes.later_changes());
        let (mut classes, mut drivers) =
            (work.caches.classes.later_changes(), work.caches.drivers.later_changes());
        let mut provisioners = work.caches.provisioners.later_changes();
        let mut taint_rules = work.caches.taint_rules.later_changes();
        let mut attachments = work.caches.attachments.later_changes();
        let mut capacities = work.caches.capacities.later_changes();
        let (mut slices, mut device_classes) =
            (work.caches.slices.later_changes(), work.caches.device_classes.later_changes());
        let mut workloads = work.caches.workloads.each_ref().map(|(_, informer)| informer.later_changes());
        let (mut device_claims, mut pod_groups) = (work.caches.device_claims.later_changes(), None);
        let mut pending_pods = work.pending_pods.as_ref().map(client::Informer::later_changes);
        info!("scheduler is watching pods, nodes, volumes and devices");
        work.read_all();
        let client = context.client.clone();
        let mut bindings = FuturesUnordered::new();
        // One small future for each pod that waits for its claims. Each such pod holds a place on a node, so
        // the cluster's pod capacity bounds their number. A lower limit would let them block other pods.
        let mut claiming = FuturesUnordered::new();
        let mut unreserving = FuturesUnordered::new();
        let mut evictions = FuturesUnordered::new();
        let mut releases = FuturesUnordered::new();
        let mut extender_calls = FuturesUnordered::new();
        // Pods that are ready to bind but wait because too many binding batches are in flight: gang members,
        // and pods whose claims have become ready.
        let mut unbound: Vec<AssumedPod> = Vec::new();
        loop {
            work.queue.tick(Instant::now());
            while bindings.len() < work.options.batches_max {
                let round = work.schedule_batch(work.options.batch_pods_max.saturating_sub(unbound.len()));
                claiming.extend(round.claiming.into_iter().map(|(claims, placed)| prepare(claims, placed)));
                extender_calls.extend(round.extender_call.map(ExtenderCall::run));
                for (pod, key) in round.releases {
                    let writer = work.claims();
                    releases.push(async move { (writer.release(&pod, &key, Allocation::Free).await, key) });
                }
                evictions.extend(round.evictions.into_iter().map(|one| evict::evict(client.clone(), one)));
                unbound.extend(round.placed);
                if unbound.is_empty() {
                    break;
                }
                let batch = unbound.drain(..unbound.len().min(work.options.batch_pods_max)).collect();
                bindings.push(bind::bind(client.clone(), batch));
            }
            if pod_groups.is_none() {
                pod_groups = work.pod_groups.as_ref().map(client::Informer::changes);
            }
            // Recompute the wakeup time: scheduling may have started a backoff, and no other event may wake
            // the loop.
            let wake = work.queue.tick(Instant::now());
            let ready = work.is_ready() && bindings.len() < work.options.batches_max;
            tokio::select! {
                biased;
                () = context.shutdown.cancelled() => return Ok(()),
                Some(outcomes) = bindings.next() => {
                    let rejected = work.bound(outcomes).into_iter();
                    unreserving.extend(rejected.map(|(placed, why)| unreserve(work.claims(), placed, why)));
                }
                Some((placed, why)) = unreserving.next() => drop(work.on_claims_bound(placed, Err(why))),
                Some((placed, outcome)) = claiming.next() => unbound.extend(work.on_claims_bound(placed, outcome)),
                Some((latest, key)) = releases.next() => work.on_claim_released(&key, latest.as_ref()),
                Some(verdict) = extender_calls.next() => work.extenders_finished(verdict),
                Some(outcome) = evictions.next() => work.on_evicted(outcome),
                changed = nodes.next_batch() => changed.iter().for_each(|key| work.node_changed(key)),
                changed = claims.next_batch() => work.claims_changed(&changed),
                changed = volumes.next_batch() => work.volumes_changed(&changed),
                changed = classes.next_batch() => work.classes_changed(&changed),
                changed = drivers.next_batch() => work.drivers_changed(&changed),
                changed = provisioners.next_batch() => work.provisioners_changed(&changed),
                changed = capacities.next_batch() => work.capacities_changed(&changed),
                changed = attachments.next_batch() => work.attachments_changed(&changed),
                changed = device_classes.next_batch() => work.device_classes_changed(&changed),
                _ = taint_rules.next_batch() => work.taint_rules_changed(),
                changed = slices.next_batch() => work.slices_changed(&changed),
                changed = device_claims.next_batch() => work.device_claims_changed(&changed),
                changed = next_if_followed(&mut pod_groups) => work.pod_groups_changed(changed),
                // Handle workloads before pods, so that a new controller is known when its first pods are
                // scheduled.
                (which, changed) = next_of_any(&mut workloads) => work.workloads_changed(which, &changed),
                _ = next_of_any(&mut watched) => work.queue.requeue(Instant::now()),
                changed = next_if_followed(&mut pending_pods) => changed.iter().for_each(|key| work.pod_changed(key)),
                changed = pods.next_batch() => changed.iter().for_each(|key| work.pod_changed(key)),
                changed = namespaces.next_batch() => changed.iter().for_each(|key| work.namespace_changed(key)),
                () = until(wake) => {}
                () = std::future::ready(()), if ready => tokio::task::yield_now().await,
            }
        }
    }
}

/// Runs the PreBind plugins, then binds volumes and reserves devices. Plugins run first, so that nothing has
/// been written if one rejects the pod.
async fn prepare(claims: Claims, mut placed: AssumedPod) -> (AssumedPod, Result<(), String>) {
    if placed.pod.nominated != placed.node {
        claims.nominate(&placed.pod, Some(&placed.node)).await;
    }
    let mut outcome = tokio::select! {
        biased;
        () = claims.canceled.cancelled() => Err(PREEMPTED.to_owned()),
        outcome = placed.reserved.pre_bind(&claims.client) => outcome,
    };
    // A failure cancels only this child, so it is not mistaken for a preemption.
    let claims = Claims { canceled: claims.canceled.child_token(), ..claims };
    if outcome.is_ok() {
        outcome = bind_claims(&claims, &mut placed).await;
    }
    if outcome.is_err() {
        claims.nominate(&placed.pod, None).await;
    }
    (placed, outcome)
}

/// Waits for volumes and devices concurrently. The first failure ends both waits and releases the devices.
async fn bind_claims(claims: &Claims, placed: &mut AssumedPod) -> Result<(), String> {
    let (mut devices, first_error) = (std::mem::take(&mut placed.devices), Mutex::new(None));
    let finish = |outcome: Result<(), String>| {
        if let Err(why) = outcome {
            first_error.lock().get_or_insert(why);
            claims.canceled.cancel();
        }
    };
    let volumes = async {
        if !placed.claims.is_empty() {
            finish(claims.bind(placed).await);
        }
    };
    tokio::join!(volumes, async { finish(claims.reserve(&placed.pod, &mut devices).await) });
    placed.devices = devices;
    let Some(why) = first_error.into_inner() else { return Ok(()) };
    claims.unreserve(placed, Allocation::Free).await;
    Err(why)
}

/// Releases the ResourceClaims of a pod whose binding failed.
async fn unreserve(claims: Claims, mut placed: AssumedPod, why: Status) -> (AssumedPod, String) {
    let may_have_succeeded = why.code >= 500;
    claims.unreserve(&mut placed, if may_have_succeeded { Allocation::Keep } else { Allocation::Free }).await;
    (placed, bind::rejection(&why))
}

async fn next_if_followed(changes: &mut Option<Changes>) -> BTreeSet<ObjectKey> {
    match changes {
        Some(changes) => changes.next_batch().await,
        None => std::future::pending().await,
    }
}

/// Waits for any subscription to change, and returns its index and changed keys.
async fn next_of_any(all: &mut [Changes]) -> (usize, BTreeSet<ObjectKey>) {
    if all.is_empty() {
        return std::future::pending().await;
    }
    let (changed, which, _) = select_all(all.iter_mut().map(|one| Box::pin(one.next_batch()))).await;
    (which, changed)
}

async fn until(wake: Option<Instant>) {
    match wake {
        Some(at) => tokio::time::sleep_until(at).await,
        None => std::future::pending().await,
    }
}
