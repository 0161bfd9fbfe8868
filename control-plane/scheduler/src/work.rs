//! The scheduler's state machine, which consumes API changes and produces decisions.

mod devices;
mod event_handlers;
mod gangs;
mod schedule;

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
};

use api::Status;
use client::{
    Client, Context, Informer, Informers, ObjectKey,
    events::EventType,
    informer::{Changes, Selection},
    isolation::isolated,
};
use k8s_openapi::api::core::v1::Pod as KubePod;
use tokio::{sync::Semaphore, time::Instant};
use tokio_util::sync::CancellationToken;
use tracing::warn;

use self::{gangs::Attempt, schedule::ExtenderState};
use crate::{
    Options,
    bind::{AssumedPod, rejection},
    caches::Caches,
    claims::{Claims, PREEMPTED},
    cluster::{Cluster, Slot},
    cycle::Scheduler,
    devices::allocation,
    evict::{Evicted, Eviction},
    extender::ExtenderCall,
    gang::{Gangs, PodGroup},
    metrics::{Metrics, Outcome},
    pod::Pod,
    profile::Profile,
    queue::Queue,
    report::Reporter,
};

/// The state of the scheduling loop.
pub(crate) struct Work {
    pub(crate) options: Options,
    pub(crate) caches: Caches,
    pub(crate) queue: Queue,
    pub(crate) pod_groups: Option<Informer<PodGroup>>,
    /// An informer of full unscheduled Pod objects. Only runs if a plugin reads objects.
    pub(crate) pending_pods: Option<Informer<KubePod>>,
    informers: Informers,
    cluster: Cluster,
    /// One scheduler per profile, by profile name.
    schedulers: HashMap<String, Scheduler>,
    gangs: Gangs,
    attempt: Option<Attempt>,
    extender_state: ExtenderState,
    /// The UIDs of the pods that extenders rejected in their last cycle. An extender may depend on anything,
    /// so every change requeues these pods.
    rejected_by_extenders: HashSet<String>,
    /// The rejection reasons of each pod that only node-local filters rejected in its last cycle, by UID.
    /// Only a change to a node or its pods can help such a pod, and only on that node.
    rejected_locally: HashMap<String, Vec<String>>,
    /// The latest state of each pending pod, by UID.
    waiting: HashMap<String, Pod>,
    /// Maps pod keys to UIDs, because a deletion event carries only the key.
    uids: HashMap<ObjectKey, String>,
    reporter: Reporter,
    metrics: Metrics,
    client: Client,
    /// Enforces [`Options::claiming_max`].
    claim_writes: Arc<Semaphore>,
    /// The [`Claims::canceled`] token of each pod in PreBind, by UID.
    pre_binds: HashMap<String, CancellationToken>,
    /// Number of preemptions in progress.
    evicting: usize,
}

/// The decisions from a batch of scheduling cycles.
#[derive(Default)]
pub(crate) struct Round {
    /// Pods to bind.
    pub(crate) placed: Vec<AssumedPod>,
    /// Pods that need claim binding or PreBind plugins before they are bound.
    pub(crate) claiming: Vec<(Claims, AssumedPod)>,
    /// Pods to delete.
    pub(crate) evictions: Vec<Eviction>,
    /// ResourceClaims to release.
    pub(crate) releases: Vec<(Pod, ObjectKey)>,
    /// An extender call that must complete before the next pod is scheduled.
    pub(crate) extender_call: Option<ExtenderCall>,
}

impl Work {
    pub(crate) fn new(options: Options, context: &Context) -> Self {
        let caches = Caches::new(&context.informers);
        let scheduler =
            |one: &Profile| (one.name.clone(), Scheduler::with_plugins(one.clone(), &options.registry));
        let schedulers: HashMap<String, Scheduler> = options.profiles.iter().map(scheduler).collect();
        let reads_objects = schedulers.values().any(Scheduler::reads_objects);
        let mut cluster = Cluster::default();
        cluster.devices.binding_timeout = Some(options.claims_timeout);
        Self {
            pending_pods: reads_objects
                .then(|| context.informers.select(Selection::of_fields("spec.nodeName="))),
            reporter: Reporter::new(context, &options.profiles, caches.pods.clone()),
            client: context.client.clone(),
            metrics: Metrics::new(context),
            schedulers,
            queue: Queue::new(options.backoff),
            claim_writes: Arc::new(Semaphore::new(options.claiming_max.clamp(1, Semaphore::MAX_PERMITS))),
            options,
            caches,
            pod_groups: None,
            informers: context.informers.clone(),
            cluster,
            gangs: Gangs::default(),
            attempt: None,
            extender_state: ExtenderState::No,
            rejected_by_extenders: HashSet::new(),
            rejected_locally: HashMap::new(),
            waiting: HashMap::new(),
            uids: HashMap::new(),
            pre_binds: HashMap::new(),
            evicting: 0,
        }
    }

    /// Starts the informers that plugins watch and subscribes to their changes.
    pub(crate) fn watch_for_plugins(&mut self) -> Vec<Changes> {
        let mut all = Vec::new();
        for start in self.options.registry.plugins().iter().flat_map(|plugin| plugin.watches().informers) {
            let (informer, changes) = start(&self.informers);
            self.cluster.informers.push(informer);
            all.push(changes);
        }
        all
    }

    /// Returns a handle for binding claims.
    pub(crate) fn claims(&self) -> Claims {
        Claims {
            client: self.client.clone(),
            pods: self.caches.pods.clone(),
            claims: self.caches.claims.clone(),
            device_claims: self.caches.device_claims.clone(),
            volumes: self.caches.volumes.clone(),
            nodes: self.caches.nodes.clone(),
            writes: Arc::clone(&self.claim_writes),
            timeout: self.options.claims_timeout,
            canceled: CancellationToken::new(),
        }
    }

    /// Queues a placed pod for PreBind or for binding.
    fn dispatch(&mut self, placed: AssumedPod, round: &mut Round) {
        let mut devices = placed.devices.iter().flat_map(|one| allocation::results(&one.allocation));
        if devices.any(|device| device.binding_conditions.as_ref().is_some_and(|all| !all.is_empty())) {
            let message = format!("waiting for binding conditions for device on node {}", placed.node);
            self.reporter.event(
                &placed.pod,
                EventType::Normal,
                "BindingConditionsPending",
                "Scheduling",
                message,
            );
        }
        if placed.has_claims() || !placed.reserved.is_empty() {
            let claims = self.claims();
            self.pre_binds.insert(placed.pod.uid.clone(), claims.canceled.clone());
            round.claiming.push((claims, placed));
        } else {
            round.placed.push(placed);
        }
    }

    fn report_preempted(&self, victim: &Pod, preemptor: &Pod, node: &str) {
        self.metrics.victims.inc();
        self.reporter.preempted(victim, preemptor, node);
    }

    /// Handles the results of deleting preemption victims.
    pub(crate) fn on_evicted(&mut self, evicted: Evicted) {
        self.evicting -= 1;
        let Evicted { preemptor, node, victims, spared } = evicted;
        spared.iter().for_each(|victim| self.cluster.unmark_victim(&victim.uid));
        for (victim, outcome) in victims {
            match outcome {
                Ok(()) => self.report_preempted(&victim, &preemptor, &node),
                Err(error) => {
                    let error = client::error::chain(&error);
                    warn!(pod = %victim.key(), preemptor = %preemptor.key(), error, "a pod could not be preempted");
                    self.cluster.unmark_victim(&victim.uid);
                    self.queue.requeue_matching(Instant::now(), |uid| uid == preemptor.uid);
                }
            }
        }
    }

    /// Handles the result of PreBind and claim binding. Returns the pod if it can be bound, and otherwise
    /// requeues it.
    pub(crate) fn on_claims_bound(
        &mut self,
        placed: AssumedPod,
        outcome: Result<(), String>,
    ) -> Option<AssumedPod> {
        // Refresh the cached PVCs and volumes before forgetting the bindings that the scheduler chose for
        // them.
        if !placed.claims.is_empty() {
            self.claims_changed(&placed.claims.iter().map(|(key, _)| key.clone()).collect());
            self.volumes_changed(&self.volumes_of(&placed));
            self.cluster.storage.settle(&placed.claims);
        }
        // Cache a newly created claim before dropping its assumed allocation.
        let created = placed.devices.iter().filter(|one| one.extended.is_some()).map(|one| one.key.clone());
        self.device_claims_changed(&created.collect());
        if self.cluster.devices.settle(&placed.devices) {
            self.devices_changed();
        }
        // The pod may have been preempted after its last check.
        let is_preempted = self.pre_binds.remove(&placed.pod.uid).is_some_and(|token| token.is_cancelled());
        let outcome = if is_preempted { Err(PREEMPTED.to_owned()) } else { outcome };
        let Err(why) = outcome else { return Some(placed) };
        self.on_failure(&placed, &why);
        None
    }

    /// Handles the results of a batch of bindings. Returns the rejected pods that hold ResourceClaims. They must
    /// release them, and are then passed to [`Self::on_claims_bound`].
    pub(crate) fn bound(
        &mut self,
        outcomes: Vec<(AssumedPod, Result<(), Status>)>,
    ) -> Vec<(AssumedPod, Status)> {
        let mut rejected = Vec::new();
        if outcomes.iter().any(|(_, outcome)| outcome.is_ok()) {
            // Pending pods with pod affinity may have been waiting for one of the newly bound pods.
            self.requeue_dependent_pods();
        }
        for (mut placed, outcome) in outcomes {
            match outcome {
                Ok(()) => {
                    let AssumedPod { pod, node, reserved, begun, first_tried, .. } = placed;
                    self.metrics.record_attempt(Outcome::Scheduled, begun.elapsed());
                    reserved.post_bind();
                    self.metrics.pod.observe(first_tried.elapsed().as_secs_f64());
                    self.waiting.remove(&pod.uid);
                    self.queue.remove(&pod.uid);
                    let message = format!("Successfully assigned {} to {node}", pod.key());
                    self.reporter.event(&pod, EventType::Normal, "Scheduled", "Binding", message);
                }
                Err(why) if placed.devices.is_empty() => self.on_failure(&placed, &rejection(&why)),
                Err(why) => {
                    // The volumes are bound, whereas the ResourceClaims are being written again.
                    placed.claims.clear();
                    self.cluster.devices.assume(&placed.devices);
                    rejected.push((placed, why));
                }
            }
        }
        rejected
    }

    /// Forgets an assumed pod and retries it, unless the informer already shows it as bound.
    fn on_failure(&mut self, placed: &AssumedPod, why: &str) {
        self.metrics.record_attempt(Outcome::Error, placed.begun.elapsed());
        let pod = &placed.pod;
        if self.is_confirmed(pod) {
            return;
        }
        self.release(&pod.uid);
        if self.waiting.contains_key(&pod.uid) {
            warn!(pod = %pod.key(), node = placed.node, why, "failed to bind pod");
            self.queue.retry(&pod.uid, Instant::now());
            self.reporter.unscheduled(pod, "SchedulerError", why, "");
        }
    }

    /// Whether the informer shows the pod as bound.
    fn is_confirmed(&self, pod: &Pod) -> bool {
        self.caches
            .pods
            .find(&pod.namespace, &pod.name)
            .is_some_and(|known| known.pod.uid == pod.uid && !known.pod.node.is_empty())
    }

    /// Requeues the unschedulable pods that match the predicate.
    fn requeue(&mut self, should_requeue: impl Fn(&Pod) -> bool) {
        self.requeue_rejected_by_extenders();
        let waiting = &self.waiting;
        self.queue.requeue_matching(Instant::now(), |uid| waiting.get(uid).is_some_and(&should_requeue));
    }

    fn requeue_rejected_by_extenders(&mut self) {
        if !self.rejected_by_extenders.is_empty() {
            self.queue.requeue_matching(Instant::now(), |uid| self.rejected_by_extenders.contains(uid));
        }
    }

    /// Requeues the unschedulable pods whose placement depends on other pods.
    fn requeue_dependent_pods(&mut self) {
        self.requeue_rejected_by_extenders();
        let profiles = &self.options.profiles;
        let must_spread = |pod: &Pod| {
            profiles.iter().any(|one| one.default_spread.can_refuse() && one.name == pod.scheduler)
        };
        let should_requeue =
            |pod: &Pod| pod.requirements.depends_on_other_nodes() || pod.object.is_some() || must_spread(pod);
        self.queue.requeue_matching(Instant::now(), |uid| {
            self.waiting.get(uid).is_some_and(should_requeue) && !self.rejected_locally.contains_key(uid)
        });
    }

    /// Requeues the unschedulable pods after a node changed or gained capacity. Skips those that the node still
    /// rejects for a known reason that preemption cannot resolve.
    fn requeue_for(&mut self, slot: Slot) {
        let node = &self.cluster.nodes[slot];
        // The pods of a workload share their requirements.
        let mut results = HashMap::new();
        self.queue.requeue_matching(Instant::now(), |uid| {
            let Some(known) = self.rejected_locally.get(uid) else { return true };
            let Some(pod) = self.waiting.get(uid).filter(|_| node.known) else { return false };
            let filter = || self.schedulers[&pod.scheduler].local_refusals(&pod.requirements, node);
            let reasons = results
                .entry((Arc::as_ptr(&pod.requirements), &pod.scheduler))
                .or_insert_with(|| isolated("running a Filter plugin", filter).unwrap_or_default());
            reasons.iter().all(|reason| reason.is_resolvable)
                || reasons.iter().any(|reason| known.iter().all(|text| *text != reason.text))
        });
    }

    /// Sets or clears a pending pod's nominated node, and requeues the pods that a previous nomination may
    /// have kept off its node.
    fn set_nomination(&mut self, pod: &Pod, slot: Option<Slot>) {
        let before = self.cluster.nomination(&pod.uid);
        self.cluster.withdraw(&pod.uid);
        if let Some(slot) = slot {
            self.cluster.nominate(pod, slot);
        }
        if before.is_some() && before != slot {
            self.requeue(|other| other.priority <= pod.priority && other.uid != pod.uid);
        }
    }

    /// Releases a pod's resources on its node.
    fn release(&mut self, uid: &str) {
        let preemptors = self.cluster.waiting_only_for(uid);
        if let Some(slot) = self.cluster.slot_of_pod(uid) {
            self.cluster.displace(uid);
            self.requeue_for(slot);
        }
        // The last victim is gone, so let the preemptors skip their backoff.
        preemptors.iter().for_each(|uid| self.queue.end_wait(uid));
    }
}
