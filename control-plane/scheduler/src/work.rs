//! What the scheduler knows and what waits: takes changes of the API in, and hands decisions out.

mod devices;
mod follow;
mod gangs;
mod place;

use std::collections::HashMap;

use api::{Reason, Status};
use client::{
    Client, Context, Informer, Informers, ObjectKey,
    events::EventType,
    informer::{Changes, Selection},
};
use k8s_openapi::api::core::v1::Pod as KubePod;
use tokio::time::Instant;
use tracing::warn;

use self::{gangs::Attempt, place::Consulting};
use crate::{
    Options,
    bind::Placed,
    caches::Caches,
    claims::Claims,
    cluster::Cluster,
    cycle::Scheduler,
    evict::{Evicted, Eviction},
    extender::Consultation,
    gang::{Gangs, PodGroup},
    metrics::{Metrics, Outcome},
    pod::Pod,
    profile::Profile,
    queue::Queue,
    report::Reporter,
};

/// The state of the loop.
pub(crate) struct Work {
    pub(crate) options: Options,
    pub(crate) caches: Caches,
    pub(crate) queue: Queue,
    pub(crate) pod_groups: Option<Informer<PodGroup>>,
    /// Whole pods that have no node, while a plugin reads objects.
    pub(crate) pending_pods: Option<Informer<KubePod>>,
    informers: Informers,
    cluster: Cluster,
    /// By the name of their profile.
    schedulers: HashMap<String, Scheduler>,
    gangs: Gangs,
    attempt: Option<Attempt>,
    consulting: Consulting,
    /// Pods by UID, as last read; those that wait for a node.
    waiting: HashMap<String, Pod>,
    /// UID of each known pod by key, since a deletion delivers only the key.
    uids: HashMap<ObjectKey, String>,
    reporter: Reporter,
    metrics: Metrics,
    client: Client,
    /// Pods whose claims are being bound.
    claiming: usize,
    /// Pods that wait for PreBind plugins, or for their claims after those.
    pre_binding: usize,
    /// Pods for which others are being evicted.
    evicting: usize,
}

/// What some cycles decided.
#[derive(Default)]
pub(crate) struct Round {
    /// Pods to bind.
    pub(crate) placed: Vec<Placed>,
    /// Pods whose claims or PreBind plugins come first.
    pub(crate) claiming: Vec<Placed>,
    /// Pods to delete.
    pub(crate) evictions: Vec<Eviction>,
    /// ResourceClaims that pods give up.
    pub(crate) releases: Vec<(Pod, ObjectKey)>,
    /// What extenders are asked before any further pod is placed.
    pub(crate) consultation: Option<Consultation>,
}

impl Work {
    pub(crate) fn new(options: Options, context: &Context) -> Self {
        let caches = Caches::new(&context.informers);
        let scheduler =
            |one: &Profile| (one.name.clone(), Scheduler::with_plugins(one.clone(), &options.registry));
        let schedulers: HashMap<String, Scheduler> = options.profiles.iter().map(scheduler).collect();
        let reads_objects = schedulers.values().any(Scheduler::reads_objects);
        Self {
            pending_pods: reads_objects
                .then(|| context.informers.select(Selection::of_fields("spec.nodeName="))),
            reporter: Reporter::new(context, &options.profiles, caches.pods.clone()),
            client: context.client.clone(),
            metrics: Metrics::new(context),
            schedulers,
            queue: Queue::new(options.backoff),
            options,
            caches,
            pod_groups: None,
            informers: context.informers.clone(),
            cluster: Cluster::default(),
            gangs: Gangs::default(),
            attempt: None,
            consulting: Consulting::No,
            waiting: HashMap::new(),
            uids: HashMap::new(),
            claiming: 0,
            pre_binding: 0,
            evicting: 0,
        }
    }

    /// Starts the informers that plugins ask for, and answers their changes.
    pub(crate) fn watch_for_plugins(&mut self) -> Vec<Changes> {
        let mut all = Vec::new();
        for start in self.options.registry.plugins().iter().flat_map(|plugin| plugin.watches().informers) {
            let (informer, changes) = start(&self.informers);
            self.cluster.informers.push(informer);
            all.push(changes);
        }
        all
    }

    /// What is needed to bind claims.
    pub(crate) fn claims(&self) -> Claims {
        Claims {
            client: self.client.clone(),
            pods: self.caches.pods.clone(),
            claims: self.caches.claims.clone(),
            device_claims: self.caches.device_claims.clone(),
            volumes: self.caches.volumes.clone(),
            nodes: self.caches.nodes.clone(),
            timeout: self.options.claims_timeout,
        }
    }

    /// Pods were evicted, or could not be.
    pub(crate) fn evicted(&mut self, evicted: Evicted) {
        self.evicting -= 1;
        let Evicted { preemptor, node, victims } = evicted;
        for (victim, outcome) in victims {
            match outcome {
                Ok(()) => {
                    self.metrics.victims.inc();
                    let message = format!("Preempted by pod {} on node {node}", preemptor.uid);
                    self.reporter.event(
                        &preemptor.scheduler,
                        &victim,
                        EventType::Normal,
                        "Preempted",
                        message,
                    );
                }
                Err(error) => {
                    let error = client::error::chain(&error);
                    warn!(pod = %victim.key(), preemptor = %preemptor.key(), error, "a pod could not be preempted");
                    self.cluster.spare(&victim.uid);
                    self.queue.help_some(Instant::now(), |uid| uid == preemptor.uid);
                }
            }
        }
    }

    /// PreBind plugins and claims are done, and the pod may be bound; or they failed, and it must be scheduled anew.
    pub(crate) fn claimed(&mut self, placed: Placed, outcome: Result<(), String>) -> Option<Placed> {
        self.claiming -= usize::from(placed.has_claims());
        self.pre_binding -= usize::from(!placed.reserved.is_empty());
        // What was decided is forgotten, so what came of it must be known before.
        if !placed.claims.is_empty() {
            self.claims_changed(&placed.claims.iter().map(|(key, _)| key.clone()).collect());
            self.volumes_changed(&self.volumes_of(&placed));
            self.cluster.storage.settle(&placed.claims);
        }
        // A claim that was just created must be known before its devices cease to be assumed.
        let created = placed.devices.iter().filter(|one| one.extended.is_some()).map(|one| one.key.clone());
        self.device_claims_changed(&created.collect());
        if self.cluster.devices.settle(&placed.devices) {
            self.devices_changed();
        }
        let Err(why) = outcome else { return Some(placed) };
        self.metrics.attempted(Outcome::Error, placed.begun.elapsed());
        let pod = &placed.pod;
        warn!(pod = %pod.key(), node = placed.node, why, "a pod could not be prepared for its binding");
        if !self.is_confirmed(pod) {
            self.release(&pod.uid);
        }
        if self.waiting.contains_key(&pod.uid) {
            self.queue.retry(&pod.uid, Instant::now());
            self.reporter.unscheduled(pod, "SchedulerError", &why, "");
        }
        None
    }

    /// The API answered to bindings.
    pub(crate) fn bound(&mut self, outcomes: Vec<(Placed, Result<(), Status>)>) {
        if outcomes.iter().any(|(_, outcome)| outcome.is_ok()) {
            // Who wants to be near others may have waited for one of these.
            self.help_those_who_count_others();
        }
        for (placed, outcome) in outcomes {
            let Placed { pod, node, reserved, begun, first_tried, .. } = placed;
            let result = if outcome.is_ok() { Outcome::Scheduled } else { Outcome::Error };
            self.metrics.attempted(result, begun.elapsed());
            match outcome {
                Ok(()) => {
                    reserved.post_bind();
                    self.metrics.pod.observe(first_tried.elapsed().as_secs_f64());
                    self.waiting.remove(&pod.uid);
                    self.queue.remove(&pod.uid);
                    let message = format!("Successfully assigned {} to {node}", pod.key());
                    self.reporter.event(&pod.scheduler, &pod, EventType::Normal, "Scheduled", message);
                }
                Err(why) => {
                    // Unless the API meanwhile told us that the pod is bound, the assumption was wrong.
                    if !self.is_confirmed(&pod) {
                        self.release(&pod.uid);
                        self.queue.retry(&pod.uid, Instant::now());
                    }
                    if !why.is(Reason::NotFound) && !why.is(Reason::Conflict) {
                        warn!(pod = %pod.key(), %node, %why, "binding was refused");
                        let message = format!("Binding rejected: {}", why.message);
                        // After a timeout or an error of the server the pod may be bound all the same.
                        if matches!(why.code, 400 | 403 | 422) {
                            self.reporter.unscheduled(&pod, "SchedulerError", &message, "");
                        } else {
                            let (kind, reason) = (EventType::Warning, "FailedScheduling");
                            self.reporter.event(&pod.scheduler, &pod, kind, reason, message);
                        }
                    }
                }
            }
        }
    }

    /// Whether the API has told us that the pod has a node.
    fn is_confirmed(&self, pod: &Pod) -> bool {
        self.caches
            .pods
            .find(&pod.namespace, &pod.name)
            .is_some_and(|known| known.pod.uid == pod.uid && !known.pod.node.is_empty())
    }

    /// Something happened that may help those of the waiting pods.
    fn help(&mut self, is_helped: impl Fn(&Pod) -> bool) {
        let waiting = &self.waiting;
        self.queue.help_some(Instant::now(), |uid| waiting.get(uid).is_some_and(&is_helped));
    }

    /// The pods on some node have changed, which may help those that are judged by the pods of other nodes.
    fn help_those_who_count_others(&mut self) {
        let profiles = &self.options.profiles;
        let must_spread = |pod: &Pod| {
            profiles.iter().any(|one| one.default_spread.can_refuse() && one.name == pod.scheduler)
        };
        let is_helped =
            |pod: &Pod| pod.requirements.looks_at_other_nodes() || pod.object.is_some() || must_spread(pod);
        self.queue.help_some(Instant::now(), |uid| self.waiting.get(uid).is_some_and(is_helped));
    }

    /// A pod holds nothing any more.
    fn release(&mut self, uid: &str) {
        let preemptors = self.cluster.waiting_only_for(uid);
        if self.cluster.displace(uid) {
            self.queue.help(Instant::now());
        }
        // Their room is free now, and would stay empty for the length of a back-off.
        preemptors.iter().for_each(|uid| self.queue.end_wait(uid));
    }
}
