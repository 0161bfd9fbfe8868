//! The state of one run: it starts each planned fault at its trigger, and records the timeline.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Instant,
};

use api::meta;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::sync::Notify;

use crate::{
    Author, Call, Disruption, Event, Expected, Failure, Injection, Kind, Patience, Profile, Recording,
    Target, Topic,
    faults::{Action, Trigger},
    limits::{EVENTS_MAX, LOOP_EXITS, POLLING_AFTER_MS, RESTART_MS},
    objects::{self, Change},
    pace::{Activity, End},
    proxy::LateWrite,
    recording::{Step, Write},
    verdict,
};

/// What a run must achieve, and how long it may take.
#[derive(Clone, Default)]
pub struct Criteria {
    /// The results of the fault-free runs.
    pub expected: Arc<Expected>,
    /// Kinds (`Job`) and fields (`Job.status`) that the automatic checks ignore. `*` matches every kind.
    pub ignored: Vec<String>,
    /// The timeouts of the first step.
    pub patience: Patience,
    /// Whether the timeline includes request bodies, which need not be deterministic.
    pub shows_bodies: bool,
}

/// A run that the driver and the proxies share.
pub type Shared = Arc<Mutex<Run>>;

/// One execution of a workload under a plan. Clients are identified by the index of a controller process, or
/// by `None` for the workload.
pub struct Run {
    /// Process faults that the driver must inject.
    pub scheduled: Vec<Scheduled>,
    /// Signals a new element of `scheduled`.
    pub wakeup: Arc<Notify>,
    pub(crate) late_writes: Vec<LateWrite>,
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
    pub(crate) criteria: Criteria,
    /// The verdict on the recording, until the next change.
    judged: Option<Result<(), Failure>>,
    /// The UIDs of the objects that clients have written.
    recorded: BTreeSet<String>,
    step_started_ms: u64,
    controllers: Vec<String>,
    plan: Vec<Injection>,
    counts: BTreeMap<(bool, String), usize>,
    /// The number of requests in the profile, without trailing polling.
    useful_requests: usize,
    last_writer: usize,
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
    /// Whether a list was served from the past.
    pub has_stale_list: bool,
    /// The clients' requests.
    pub profile: Profile,
    /// The input of the verdict.
    pub recording: Recording,
    /// The length of each step that was started.
    pub steps_ms: Vec<u64>,
    /// The rules in [`Criteria::ignored`] that have matched an object.
    pub matched_rules: Vec<String>,
    /// How much longer the last step took because a failed request had not been retried.
    pub backoff_wait_ms: u64,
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

    /// Whether every fault of the plan took effect. A crash is only the preparation of a stale list.
    pub fn has_all_faults(&self, plan: &[Injection]) -> bool {
        let needs_stale_list = plan.iter().any(|fault| fault.kind() == Kind::StaleList);
        self.has_faults() && self.triggered.len() == plan.len() && (self.has_stale_list || !needs_stale_list)
    }

    /// Returns a value that is equal for failures that affect the same objects and fields, after faults at the
    /// same requests. It ignores the kinds of the faults: a crash and a lost response often hit the same bug.
    pub fn cause(&self) -> Option<impl PartialEq + '_> {
        let failure = self.failure.as_ref()?;
        let places: BTreeSet<_> = self.triggered.iter().map(Injection::place).collect();
        Some((&failure.check, &failure.subjects, places))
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
        let recording = Recording { ignored: criteria.ignored.clone(), steps: vec![Step::default()] };
        Arc::new(Mutex::new(Self {
            scheduled: Vec::new(),
            wakeup: Arc::default(),
            late_writes: Vec::new(),
            outcome: Outcome { recording, ..Outcome::default() },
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
            judged: None,
            recorded: BTreeSet::new(),
            step_started_ms: 0,
            controllers,
            plan: plan.to_vec(),
            counts: BTreeMap::new(),
            useful_requests: 0,
            last_writer: 0,
        }))
    }

    /// Starts a further step of the workload, which gets its own verdict.
    pub fn next_step(&mut self, patience: Patience) {
        self.end_step();
        self.outcome.recording.steps.push(Step::default());
        self.counts.clear();
        (self.criteria.patience, self.judged) = (patience, None);
        self.activity.awaited_retries.clear();
        self.activity.backoff_wait_ms = 0;
        self.stay_busy(0);
    }

    /// Discards the faults that have not been triggered.
    pub fn disarm(&mut self) {
        self.plan.clear();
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
        self.note_request(topic, text, String::new());
    }

    pub(crate) fn note_request(&mut self, topic: Topic, text: String, body: String) {
        if self.outcome.events.len() < EVENTS_MAX {
            self.outcome.events.push(Event {
                at_ms: self.now_ms(),
                text,
                topic,
                step: self.step_number(),
                body,
            });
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
        if self.outcome.triggered.is_empty() {
            self.fail(Failure::new("ended", format!("{name} {how}")));
        } else if self.now_ms() >= self.activity.faults_until_ms {
            self.step().exits.push(format!("{name} {how}"));
            if self.step().exits.len() == LOOP_EXITS {
                self.abort();
            }
        }
        self.restarting(controller, RESTART_MS);
    }

    /// Records a store change.
    pub fn observe(&mut self, change: &Change<'_>, author: Author) {
        let Some(object) = change.after.or(change.before.as_ref()) else { return };
        if objects::kind(object) == "Lease" && meta::name(object) == self.lease {
            let seconds = object["spec"]["leaseDurationSeconds"].as_u64().unwrap_or_default();
            self.outcome.profile.lease_seconds = self.outcome.profile.lease_seconds.max(seconds);
        }
        if objects::is_housekeeping(object) {
            return;
        }
        let event = match (&change.before, change.after) {
            (None, _) => Some("exists"),
            (_, None) => Some("is gone"),
            (Some(before), _) => {
                (meta::is_terminating(object) && !meta::is_terminating(before)).then_some("is terminating")
            }
        };
        let is_compared = self.record(change, object, author);
        let name = objects::describe(object, meta::name(object));
        if let Some(event) = event.filter(|_| is_compared || objects::kind(object) == "Pod") {
            self.note(Topic::Store, format!("{name} {event}"));
        }
        if !is_compared {
            return;
        }
        if author != Author::Cluster {
            *self.activity.changes.entry(verdict::group(object)).or_default() += 1;
            self.activity.changed_ms = self.now_ms();
        }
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
        if !self.scheduled.is_empty() || !self.late_writes.is_empty() {
            return None;
        }
        let (now_ms, Criteria { expected, patience, .. }) = (self.now_ms(), &self.criteria);
        let verdict = || self.judged.get_or_insert_with(|| expected.check(&self.outcome.recording)).clone();
        match self.activity.end(now_ms, *patience, checks, verdict)? {
            End::Judged(verdict) => Some(verdict),
            End::WriteLoop => {
                self.step().is_endless = true;
                Some(self.criteria.expected.check(&self.outcome.recording))
            }
        }
    }

    /// Ends the run.
    pub fn finish(&mut self, verdict: Result<(), Failure>) -> Outcome {
        if let Err(failure) = verdict {
            self.fail(failure);
        }
        let end = self.failure().map_or("all checks pass".to_owned(), |why| format!("{:?} fails", why.check));
        let (at_ms, step) = (self.now_ms(), self.step_number());
        self.end_step();
        // Tasks can outlive the verdict, and must still find a step to record in.
        let recording = Recording { steps: vec![Step::default()], ..Recording::default() };
        let mut outcome = std::mem::replace(&mut self.outcome, Outcome { recording, ..Outcome::default() });
        (outcome.duration_ms, outcome.backoff_wait_ms) = (at_ms, self.activity.backoff_wait_ms);
        outcome.events.push(Event { at_ms, text: end, topic: Topic::Verdict, step, body: String::new() });
        outcome.profile.requests.truncate(self.useful_requests);
        let listed = &outcome.profile.listed_at_any_revision;
        let can_lag =
            |it: &Milestone| it.resource.as_ref().map_or(!listed.is_empty(), |it| listed.contains(it));
        outcome.profile.milestones =
            (0..self.milestones.len()).filter(|at| can_lag(&self.milestones[*at])).collect();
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
        let step = self.step_number();
        let count = self.counts.entry((client.is_some(), call.operation())).or_default();
        *count += 1;
        let (verb, resource) = (call.verb.clone(), call.resource.clone());
        let trigger = Trigger { by_controller: client.is_some(), verb, resource, number: *count, step };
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
                    self.schedule(Scheduled { at_ms, for_ms, how, target, controller });
                }
                Action::Crash { .. }
                | Action::LoseResponse
                | Action::Reject
                | Action::Delay
                | Action::ExecuteLate
                | Action::KillServer
                | Action::KillLeader => {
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
        self.step().exits.clear();
    }

    pub(crate) fn schedule(&mut self, fault: Scheduled) {
        self.scheduled.push(fault);
        self.wakeup.notify_one();
    }

    /// Returns how long a restarted controller may have to wait for its Lease.
    pub(crate) fn takeover_ms(&self) -> u64 {
        if self.outcome.profile.has_leases { self.outcome.profile.takeover_ms() } else { 0 }
    }

    /// Adds a change to the recording if the verdict needs it. Returns whether it affects a compared field.
    fn record(&mut self, change: &Change<'_>, object: &Value, author: Author) -> bool {
        let is_known = self.recorded.contains(meta::uid(object));
        let (before, after) = (change.before.clone(), change.after.cloned());
        let (before, after) = (before.unwrap_or_default(), after.unwrap_or_default());
        let mut write = Write { author, before, after, is_garbage: change.is_garbage() };
        let is_activity = verdict::is_activity(&write, &self.criteria.ignored);
        // A node reports its status periodically.
        if is_activity && objects::built_in_kind(object) != "Node" {
            self.activity.reacted_ms = self.now_ms();
        }
        if author == Author::Cluster && !is_known && !write.before.is_null() && !write.is_deletion() {
            return false;
        }
        for rule in &self.criteria.ignored {
            if !self.outcome.matched_rules.contains(rule) && verdict::is_matched(rule, object) {
                self.outcome.matched_rules.push(rule.clone());
            }
        }
        if !is_activity {
            return false;
        }
        for metadata in [&mut write.before, &mut write.after].map(|object| object.get_mut("metadata")) {
            metadata.and_then(Value::as_object_mut).map(|fields| fields.remove("managedFields"));
        }
        self.step().writes.push(write);
        self.judged = None;
        if self.step().writes.len() == EVENTS_MAX {
            self.step().is_endless = true;
            self.abort();
        }
        if author != Author::Cluster {
            self.recorded.insert(meta::uid(object).to_owned());
        }
        self.recorded.contains(meta::uid(object))
    }

    /// Fails the run with the verdict on the recording, without waiting for the end of the step.
    fn abort(&mut self) {
        if let Err(failure) = self.criteria.expected.check(&self.outcome.recording) {
            self.fail(failure);
        }
    }

    fn step(&mut self) -> &mut Step {
        self.outcome.recording.steps.last_mut().expect("a run always has a step")
    }

    fn step_number(&self) -> usize {
        self.outcome.recording.steps.len() - 1
    }

    fn end_step(&mut self) {
        let now_ms = self.now_ms();
        self.outcome.steps_ms.push(now_ms - std::mem::replace(&mut self.step_started_ms, now_ms));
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
