//! The state of one run: it starts each planned fault at its trigger, and records the timeline.

use std::{collections::BTreeMap, sync::Arc, time::Instant};

use api::meta;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use crate::{
    Call, Criteria, Disruption, Event, Failure, Injection, Profile, Summary, Target, Topic,
    faults::{Action, Trigger},
    limits::{EVENTS_MAX, LOOP_EXITS, POLLING_AFTER_MS, RESTART_MS},
    objects::{self, Change},
    summary,
    verdict::Activity,
};

/// A run that the driver and the proxies share.
pub type Shared = Arc<Mutex<Run>>;

/// One execution of a workload under a plan. Clients are identified by the index of a controller process, or
/// by `None` for the workload.
pub struct Run {
    /// Process faults that the driver must inject.
    pub scheduled: Vec<Scheduled>,
    pub(crate) outcome: Outcome,
    pub(crate) activity: Activity,
    pub(crate) watch_faults: BTreeMap<String, WatchFault>,
    /// For each controller and resource, the number of watches that expire when they are resumed.
    pub(crate) expired: BTreeMap<(usize, String), usize>,
    /// The state that a lagging server returns to each controller, and the time at which it catches up.
    /// The first list sets that time, because a restart can take arbitrarily long.
    pub(crate) stale_lists: BTreeMap<usize, (Milestone, Option<u64>)>,
    /// The states after an object was created, deleted or given a new spec, and before the workload's writes.
    pub(crate) milestones: Vec<Milestone>,
    /// The revision of the last change that is compared.
    revision: Option<i64>,
    /// The resource that the workload has written since the last milestone.
    written: Option<String>,
    /// The ConfigMap or Endpoints that the controllers use for leader election.
    pub(crate) leader_lock: Option<(String, u64)>,
    /// The name of the Lease that was last requested.
    pub(crate) lease: String,
    pub(crate) started: Instant,
    criteria: Criteria,
    controllers: Vec<String>,
    plan: Vec<Injection>,
    step: usize,
    counts: BTreeMap<(bool, String), usize>,
    /// The number of requests in the profile, without trailing polling.
    useful_requests: usize,
    last_writer: usize,
    exits: usize,
}

/// The result of a [`Run`].
#[derive(Default, Serialize, Deserialize)]
pub struct Outcome {
    /// The first failed check.
    pub failure: Option<Failure>,
    /// The timeline.
    pub events: Vec<Event>,
    /// The planned faults whose triggers occurred.
    pub triggered: Vec<Injection>,
    /// The clients' requests.
    pub profile: Profile,
    /// The objects that changed.
    pub summary: Summary,
    /// The rules in [`Criteria::ignored`] that have matched an object.
    pub matched_rules: Vec<String>,
    /// The length of the run.
    pub duration_ms: u64,
    /// In a simulation, a hash of every packet's timestamp and connection.
    pub digest: u64,
}

/// A pending fault of a process.
#[derive(Clone, Copy)]
pub struct Scheduled {
    /// The value of [`Run::now_ms`] at which the fault is due.
    pub at_ms: u64,
    /// How long the fault lasts.
    pub for_ms: u64,
    /// What happens to the process.
    pub how: Disruption,
    /// The process.
    pub target: Target,
    /// The index of the process, for [`Target::Controller`].
    pub controller: usize,
}

/// A past state that a lagging server can return.
#[derive(Clone)]
pub(crate) struct Milestone {
    pub(crate) revision: i64,
    /// The resource that lags, or `None` for all. A server has a separate watch cache for each resource.
    pub(crate) resource: Option<String>,
    /// After a creation, a controller usually only repeats further creations, which fail harmlessly.
    is_creation: bool,
}

#[derive(Default)]
pub(crate) struct WatchFault {
    pub(crate) held_until_ms: u64,
    pub(crate) expiring_until_ms: u64,
}

impl Outcome {
    /// Whether any fault was injected.
    pub fn has_faults(&self) -> bool {
        self.events.iter().any(|event| event.topic == Topic::Fault)
    }
}

impl AsRef<Self> for Outcome {
    fn as_ref(&self) -> &Self {
        self
    }
}

impl Run {
    /// Starts the clock of a run whose controller processes have these names.
    pub fn start(plan: &[Injection], controllers: Vec<String>, criteria: Criteria) -> Shared {
        Arc::new(Mutex::new(Self {
            scheduled: Vec::new(),
            outcome: Outcome::default(),
            activity: Activity::default(),
            watch_faults: BTreeMap::new(),
            expired: BTreeMap::new(),
            stale_lists: BTreeMap::new(),
            milestones: Vec::new(),
            revision: None,
            written: None,
            leader_lock: None,
            lease: String::new(),
            started: Instant::now(),
            criteria,
            controllers,
            plan: plan.to_vec(),
            step: 0,
            counts: BTreeMap::new(),
            useful_requests: 0,
            last_writer: 0,
            exits: 0,
        }))
    }

    /// Starts a further step of the workload, which gets its own verdict.
    pub fn start_step(&mut self, step: usize, criteria: Criteria) {
        self.step = step;
        self.counts.clear();
        (self.criteria, self.activity.automatic) = (criteria, None);
        self.activity.awaited_retries.clear();
        self.stay_busy(0);
    }

    /// Discards the faults that have not been triggered.
    pub fn disarm(&mut self) {
        self.plan.clear();
    }

    /// Returns the objects that have changed so far.
    pub fn summary(&self) -> &Summary {
        &self.outcome.summary
    }

    /// Returns the time since the run started.
    pub fn now_ms(&self) -> u64 {
        self.started.elapsed().as_millis() as u64
    }

    /// Returns the name of a client.
    pub fn name(&self, client: Option<usize>) -> &str {
        client.map_or("workload", |index| self.controllers[index].as_str())
    }

    /// Adds an event to the timeline.
    pub fn note(&mut self, topic: Topic, text: String) {
        if self.outcome.events.len() < EVENTS_MAX {
            self.outcome.events.push(Event { at_ms: self.now_ms(), text, topic });
        } else {
            self.fail(Failure::new("writes stop", format!("the run has more than {EVENTS_MAX} events")));
        }
    }

    /// Fails the run, unless it has already failed.
    pub fn fail(&mut self, failure: Failure) {
        self.outcome.failure.get_or_insert(failure);
    }

    /// Returns the failure, if the run has failed.
    pub fn failure(&self) -> Option<&Failure> {
        self.outcome.failure.as_ref()
    }

    /// Postpones the start of the timeout and of the quiet period.
    pub fn stay_busy(&mut self, for_ms: u64) {
        self.activity.busy_until_ms = self.activity.busy_until_ms.max(self.now_ms() + for_ms);
    }

    /// Records that the driver has injected a fault into the process `name`.
    pub fn disrupted(&mut self, name: &str, Scheduled { for_ms, how, target, controller, .. }: Scheduled) {
        let what = match how {
            Disruption::Kill => "is killed and stays down",
            Disruption::Pause => "is paused",
            Disruption::Partition => "is partitioned from the servers",
        };
        self.fault(format!("{name} {what} for {for_ms} ms"), for_ms);
        if (how, target) == (Disruption::Kill, Target::Controller) {
            self.restarting(controller, for_ms);
        }
    }

    /// Records that a controller has exited by itself. The driver restarts it after [`RESTART_MS`]. Exiting is
    /// a valid reaction to a fault, so only an exit before any fault, or a crash loop, fails the run.
    pub fn exited(&mut self, controller: usize, how: &str) {
        let name = self.name(Some(controller)).to_owned();
        self.note(Topic::Client(name.clone()), how.to_owned());
        self.exits += usize::from(self.now_ms() >= self.activity.faults_until_ms);
        if self.outcome.triggered.is_empty() {
            self.fail(Failure::new("ended", format!("{name} {how}")));
        } else if self.exits >= LOOP_EXITS {
            self.fail(Failure::new(
                "crash loop",
                format!("{name} {how}, {LOOP_EXITS} times since the last fault"),
            ));
        }
        self.restarting(controller, RESTART_MS);
    }

    /// Records a store change.
    pub fn observe(&mut self, change: &Change<'_>) {
        let Some(object) = change.after.or(change.before.as_ref()) else { return };
        if objects::kind(object) == "Lease" && meta::name(object) == self.lease {
            let seconds = object["spec"]["leaseDurationSeconds"].as_u64().unwrap_or_default();
            self.outcome.profile.lease_seconds = self.outcome.profile.lease_seconds.max(seconds);
        }
        let event = match (&change.before, change.after) {
            (None, _) => Some("exists"),
            (_, None) => Some("is gone"),
            (Some(before), _) => {
                (meta::is_terminating(object) && !meta::is_terminating(before)).then_some("is terminating")
            }
        };
        for rule in &self.criteria.ignored {
            if !self.outcome.matched_rules.contains(rule) && summary::is_matched(rule, object) {
                self.outcome.matched_rules.push(rule.clone());
            }
        }
        let group = self.outcome.summary.record(change, &self.criteria.ignored);
        if let Some(event) = event.filter(|_| group.is_some() || objects::kind(object) == "Pod") {
            self.note(Topic::Store, format!("{} {event}", objects::describe(object, meta::name(object))));
        }
        let Some(group) = group else { return };
        *self.activity.changes.entry(group).or_default() += 1;
        (self.activity.changed_ms, self.activity.automatic) = (self.now_ms(), None);
        self.useful_requests = self.outcome.profile.requests.len();
        self.revision = Some(change.revision);
        if event.is_some() || change.before.as_ref().map(meta::generation) != Some(meta::generation(object)) {
            let (revision, is_creation) = (change.revision, change.before.is_none());
            for resource in std::iter::once(None).chain(self.written.take().map(Some)) {
                self.milestones.push(Milestone { revision, resource, is_creation });
            }
        }
    }

    /// Returns the verdict once the run can end. `checks` is the current result of the driver's own checks,
    /// which must fail while the workload runs.
    pub fn verdict(&mut self, checks: Result<(), Failure>) -> Option<Result<(), Failure>> {
        if !self.scheduled.is_empty() {
            return None;
        }
        self.activity.verdict(self.now_ms(), &self.criteria, &self.outcome.summary, checks)
    }

    /// Ends the run.
    pub fn finish(&mut self, verdict: Result<(), Failure>) -> Outcome {
        if let Err(failure) = verdict {
            self.fail(failure);
        }
        let end = self.failure().map_or("all checks pass".to_owned(), |why| format!("{:?} fails", why.check));
        let mut outcome = Outcome { duration_ms: self.now_ms(), ..std::mem::take(&mut self.outcome) };
        outcome.events.push(Event { at_ms: outcome.duration_ms, text: end, topic: Topic::Verdict });
        outcome.profile.requests.truncate(self.useful_requests);
        outcome.profile.milestones = (0..self.milestones.len()).collect();
        outcome.profile.milestones.sort_by_key(|index| self.milestones[*index].is_creation);
        outcome
    }

    /// Starts the faults that a request triggers, and returns the one that applies to the request itself.
    pub(crate) fn before_request(&mut self, client: Option<usize>, call: &Call) -> Option<Injection> {
        match client {
            _ if call.is_housekeeping() || call.verb == "watch" => return None,
            Some(index) if call.is_write() => self.last_writer = index,
            Some(_) => {}
            None if call.is_write() => {
                self.stay_busy(0);
                let resource = Some(call.resource.clone());
                self.written.clone_from(&resource);
                self.milestones.extend(self.revision.map(|revision| Milestone {
                    revision,
                    resource,
                    is_creation: false,
                }));
            }
            None => return None,
        }
        let count = self.counts.entry((client.is_some(), call.operation())).or_default();
        *count += 1;
        let (verb, resource) = (call.verb.clone(), call.resource.clone());
        let trigger =
            Trigger { by_controller: client.is_some(), verb, resource, number: *count, step: self.step };
        let due: Vec<_> = self.plan.extract_if(.., |injection| injection.trigger == trigger).collect();
        if self.outcome.profile.requests.len() < EVENTS_MAX {
            self.outcome.profile.requests.push(trigger);
        }
        if self.now_ms() <= self.activity.changed_ms + POLLING_AFTER_MS {
            self.useful_requests = self.outcome.profile.requests.len();
        }
        let mut of_request = None;
        for injection in due {
            let for_ms = injection.for_ms;
            match &injection.action {
                Action::HoldWatches { resource, expire } => self.hold_watches(resource, *expire, for_ms),
                &Action::Disrupt { how, target, delay_ms } => {
                    self.stay_busy(delay_ms);
                    let (at_ms, controller) = (self.now_ms() + delay_ms, self.last_writer);
                    self.scheduled.push(Scheduled { at_ms, for_ms, how, target, controller });
                }
                Action::Crash { .. } | Action::LoseResponse | Action::Reject | Action::Delay => {
                    if of_request.is_some() {
                        continue;
                    }
                    of_request = Some(injection.clone());
                }
            }
            self.outcome.triggered.push(injection);
        }
        of_request
    }

    pub(crate) fn fault(&mut self, text: String, for_ms: u64) {
        self.note(Topic::Fault, text);
        self.stay_busy(for_ms);
        self.activity.faults_ms += for_ms;
        self.activity.faults_until_ms = self.activity.faults_until_ms.max(self.now_ms() + for_ms);
        self.activity.extensions += 1;
        self.criteria.quiet_ms = self.criteria.quiet_ms.max(self.criteria.quiet_after_fault_ms);
        self.exits = 0;
    }

    /// Returns how long a restarted controller may have to wait for its Lease.
    pub(crate) fn takeover_ms(&self) -> u64 {
        if self.outcome.profile.has_leases { self.outcome.profile.takeover_ms() } else { 0 }
    }

    fn hold_watches(&mut self, resource: &str, expire: bool, for_ms: u64) {
        let until_ms = self.now_ms() + for_ms;
        let fault = self.watch_faults.entry(resource.to_owned()).or_default();
        fault.held_until_ms = fault.held_until_ms.max(until_ms);
        if expire {
            fault.expiring_until_ms = fault.held_until_ms;
        }
        let end = if expire { ", and their watches then expire" } else { "" };
        self.fault(format!("caches of {resource} are stale for {for_ms} ms{end}"), for_ms);
    }

    fn restarting(&mut self, controller: usize, after_ms: u64) {
        self.activity.awaited_retries.retain(|(index, _)| *index != controller);
        self.expired.retain(|(index, _), _| *index != controller);
        self.stay_busy(after_ms + self.takeover_ms());
    }
}
