//! Worker state that persists between plans.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Container, Pod, PodStatus};

use super::{Action, Event, Key, Plan, Reason};
use crate::{
    limits,
    pod::{
        backoff::{Restarts, Schedule},
        observed::{Observed, State},
        resize, start,
    },
    probe::Health,
    spec::{self, Role},
    sys::clock,
};

/// The exit code after SIGKILL.
pub(in crate::pod) const KILLED_EXIT_CODE: i32 = 137;

/// The reason a container is waiting, as reported in its status.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Waiting {
    /// A machine-readable reason, such as `CrashLoopBackOff`.
    pub reason: Reason,
    /// A human-readable message.
    pub message: String,
}

/// A failed container start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StartFailure {
    /// Why the start failed.
    pub cause: start::Failure,
    /// When the start failed.
    pub at: Timestamp,
}

/// The history of a container's starts.
#[derive(Clone, Debug, Default)]
pub struct Starts {
    /// Set if the latest start failed.
    pub failure: Option<StartFailure>,
    /// The restart backoff.
    pub restarts: Restarts,
    /// The waiting reason in the previous plan.
    pub waiting: Option<Reason>,
}

/// The state of a pod's volumes.
#[derive(Clone, Copy, Debug, Default)]
pub struct Volumes {
    /// Whether the volumes are set up.
    pub are_ready: bool,
    /// Whether an ephemeral container has needed another volume since the last setup began.
    pub is_added: bool,
    /// Whether an event has reported that a volume is being moved or restored.
    pub is_hold_reported: bool,
}

/// The agent's reason for stopping a pod.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Stop {
    /// The value for `status.reason`.
    pub reason: String,
    /// The value for `status.message`.
    pub message: String,
    /// Whether this is a disruption caused by the node, which controllers may exclude from failure counts.
    pub is_disruption: bool,
    /// Maximum grace period in seconds. `None` uses the pod's grace period.
    pub grace_s: Option<i64>,
    /// Keeps the containers running until this time, so that proxies can stop sending traffic to the pod.
    pub not_before: Option<Timestamp>,
    /// Whether to free disk space by removing containers, logs and emptyDir volumes once the pod has stopped.
    pub discards_files: bool,
    /// The annotations of the event that reports the stop.
    pub annotations: BTreeMap<String, String>,
}

impl Stop {
    /// Creates a reason for stopping a pod that does not count as a node-caused disruption.
    pub fn new(reason: &str, message: impl Into<String>) -> Self {
        Self { reason: reason.to_owned(), message: message.into(), ..Self::default() }
    }

    /// Returns how long a pod with this grace period may take to stop before it counts as stuck.
    pub fn overdue_after(grace_s: u64) -> Duration {
        (Duration::from_secs(grace_s).saturating_mul(3) / 2).max(limits::STOP_OVERDUE_MIN)
    }
}

/// The retention state of a pod's containers, logs and emptyDir volumes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Files {
    /// Logs can be read until the pod is deleted.
    #[default]
    Retained,
    /// The files must be removed to free disk space.
    ToDiscard,
    /// The pod's containers and files were removed, so the runtime has no record that the pod ran and
    /// terminated.
    Discarded,
}

/// Pod worker state that persists between planning passes. If it is lost, the only effect is that backoffs
/// and other delays start over.
#[derive(Clone, Debug, Default)]
pub struct Memory {
    /// Actions in progress.
    pub busy: BTreeSet<Key>,
    /// The sandbox stops and the teardown that have succeeded.
    pub done: BTreeSet<Key>,
    /// When retries, volume refreshes and warnings are due.
    pub due: Schedule,
    /// Whether a plan has begun to stop the pod, which cannot be reversed.
    pub is_stopping: bool,
    /// Whether the pod has been removed from the API server.
    pub removed: bool,
    /// Whether the removal has ended the grace period.
    pub is_force_deleted: bool,
    /// Whether the pod has ResourceClaims that are still prepared.
    pub holds_claims: bool,
    /// Set if the agent decided to stop the pod.
    pub stopped: Option<Stop>,
    /// Whether the pod's files are retained until deletion.
    pub files: Files,
    /// The state of the pod's volumes.
    pub volumes: Volumes,
    /// Start histories, by container name.
    pub starts: BTreeMap<String, Starts>,
    /// The node's limit on restart backoffs, if it has one.
    pub restart_delay_max: Option<Duration>,
    /// The grace periods in seconds of the containers that the agent has stopped or is stopping, by ID.
    pub kills: BTreeMap<String, i64>,
    /// IDs of containers that were stopped in order to be restarted.
    pub again: BTreeSet<String>,
    /// IDs of containers that are being removed because their start was not confirmed.
    pub abandoned: BTreeSet<String>,
    /// In-place resize state.
    pub resize: resize::Memory,
    /// Probe results, by container ID.
    pub health: BTreeMap<String, Health>,
}

impl Memory {
    /// Whether the sandbox with this ID has been stopped.
    pub fn has_stopped(&self, sandbox_id: &str) -> bool {
        self.done.contains(&Key::StopSandbox(sandbox_id.to_owned()))
    }

    /// Whether the container with this name is being started.
    pub fn is_starting(&self, name: &str) -> bool {
        self.busy.contains(&Key::Start(name.to_owned()))
    }

    /// Whether a container that runs must still count as starting, because its postStart hook has not returned.
    pub fn awaits_hook(&self, container: &Container) -> bool {
        let has_hook = container.lifecycle.as_ref().is_some_and(|hooks| hooks.post_start.is_some());
        has_hook && self.is_starting(&container.name)
    }

    /// Whether any container is being started.
    pub fn is_starting_any(&self) -> bool {
        self.busy.iter().any(|key| matches!(key, Key::Start(_)))
    }

    /// Applies a change of the pod. Returns the names of the containers whose image was replaced.
    pub fn update(&mut self, old: &Pod, new: &Pod, now: Timestamp) -> Vec<String> {
        let is_added = spec::needed_volumes(new).len() > spec::needed_volumes(old).len();
        if is_added {
            (self.volumes.is_added, self.volumes.are_ready) = (true, false);
        }
        let (before, after) = (&old.metadata, &new.metadata);
        if is_added || before.labels != after.labels || before.annotations != after.annotations {
            self.due.set(Key::Volumes, Some(now));
        }
        let pairs = spec::containers(old).zip(spec::containers(new));
        let replaced: Vec<String> =
            pairs.filter(|((_, a), (_, b))| a.image != b.image).map(|((_, c), _)| c.name.clone()).collect();
        for name in &replaced {
            self.due.clear(&Key::Start(name.clone()));
            self.starts.entry(name.clone()).or_default().failure = None;
        }
        replaced
    }

    /// Applies a request to stop the pod, whose status is `last`. Returns the event to record.
    pub fn order(&mut self, stop: Stop, last: &PodStatus, now: Timestamp) -> Option<Event> {
        if stop.discards_files {
            self.files = Files::ToDiscard;
        }
        if let Some(earlier) = &mut self.stopped {
            // Keep the original reason, and use the shorter of the two grace periods.
            earlier.grace_s = earlier.grace_s.into_iter().chain(stop.grace_s).min();
            return None;
        }
        // A pod whose containers have all exited keeps its result while its sandbox stops.
        let mut rows = last.init_container_statuses.iter().chain(&last.container_statuses).flatten();
        let has_exited = last.container_statuses.is_some()
            && rows.all(|row| row.state.as_ref().is_some_and(|state| state.terminated.is_some()));
        if spec::has_ended(last) || (self.is_stopping && has_exited) {
            return None;
        }
        let annotations = stop.annotations.clone();
        let event = Event { annotations, ..Event::warning(&stop.reason, stop.message.clone()) };
        let overdue_at = stop
            .grace_s
            .and_then(|grace_s| u32::try_from(grace_s).ok())
            .map(|grace_s| clock::after(stop.not_before.unwrap_or(now), Stop::overdue_after(grace_s.into())));
        self.due.set(Key::Overdue, overdue_at);
        self.stopped = Some(stop);
        Some(event)
    }

    /// Fails a pod that cannot run on this node, unless it is being stopped for another reason. Returns the
    /// event to record.
    pub fn reject(&mut self, reason: &str, why: &str) -> Option<Event> {
        self.stopped.is_none().then(|| {
            self.stopped = Some(Stop::new(reason, format!("Pod was rejected: {why}")));
            Event::warning(reason, why)
        })
    }

    /// Forgets removed containers and sandboxes, and corrects exits that the runtime cannot interpret.
    pub fn interpret(&mut self, pod: &Pod, observed: &mut Observed) {
        let exists = |key: &Key| key.runtime_id().is_none_or(|id| observed.contains(id));
        self.due.retain(exists);
        self.done.retain(exists);
        self.kills.retain(|id, _| observed.contains(id));
        self.abandoned.retain(|id| observed.contains(id));
        for container in &mut observed.containers {
            // A removal kills the container first. That exit must not fail a pod that is never restarted.
            if self.abandoned.contains(&container.id) && container.exit_code == KILLED_EXIT_CODE {
                container.state = State::Created;
            }
            // A script can exit with 0 although the process that did its work was killed.
            if container.succeeded()
                && container.reason == "OOMKilled"
                && matches!(spec::container(pod, &container.name), Some((Role::Init, _)))
            {
                container.exit_code = KILLED_EXIT_CODE;
            }
        }
    }

    /// Stores the decisions of a plan, other than its actions.
    pub fn remember(&mut self, plan: &Plan) {
        self.is_stopping |= plan.stopping;
        if plan.is_overdue {
            self.due.clear(&Key::Overdue);
        }
        self.stopped = self.stopped.take().or_else(|| plan.stop.clone());
        self.starts.values_mut().for_each(|starts| starts.waiting = None);
        for (name, waiting) in &plan.waiting {
            self.starts.entry(name.clone()).or_default().waiting = Some(waiting.reason);
        }
    }

    /// Records that an action begins.
    pub fn begin(&mut self, action: &Action, pod: &Pod, observed: &Observed, now: Timestamp) {
        self.busy.insert(action.key());
        match action {
            Action::MountVolumes => {
                self.due.set(Key::Volumes, None);
                self.due.set(Key::Refresh, Some(clock::after(now, limits::REFRESH_DURING_SETUP.first())));
                self.volumes.is_added = false;
            }
            Action::Start { name, after, .. } => {
                if let (Some(ended), Some((_, container))) = (after, spec::container(pod, name)) {
                    self.starts.entry(name.clone()).or_default().restarts.record(&container, *ended, now);
                }
            }
            Action::Kill { id, grace_s, again, .. } => {
                self.kills.insert(id.clone(), *grace_s);
                if *again && self.again.insert(id.clone()) {
                    self.again.retain(|id| observed.contains(id));
                }
            }
            Action::Resize { .. } => self.resize.pod_limits_due = false,
            Action::RemoveContainer { id, .. } => {
                if observed.containers.iter().any(|c| c.id == *id && c.state == State::Created) {
                    self.abandoned.insert(id.clone());
                }
            }
            Action::RefreshFiles
            | Action::CreateSandbox { .. }
            | Action::StopSandbox { .. }
            | Action::RemoveSandbox { .. }
            | Action::Discard
            | Action::TearDown
            | Action::Delete => {}
        }
    }
}
