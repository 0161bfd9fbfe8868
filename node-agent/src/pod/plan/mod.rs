//! Plans a pod's next actions as a pure function of its spec, the runtime state, the worker state and the
//! time.
//!
//! The plan is stateless and recomputed after every change, so an agent that crashes between two actions
//! computes the same plan after restarting. Actions in progress are tracked by [`Key`] and are not planned
//! twice.

mod action;
mod memory;
mod outcome;
mod reason;
mod resize;
mod restart;
mod start;
mod stop;

use std::{collections::BTreeMap, time::Duration};

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Pod, PodStatus};

pub use self::{
    action::{Action, Event, Key},
    memory::{Files, Memory, StartFailure, Starts, Stop, Volumes, Waiting},
    reason::Reason,
};
pub(super) use self::{memory::KILLED_EXIT_CODE, outcome::Outcome};
use super::observed::{Observed, State};
use crate::{limits, spec, sys::clock::after};

/// The inputs of a pod's plan.
#[derive(Clone, Copy, Debug)]
pub struct Context<'a> {
    /// The desired state.
    pub pod: &'a Pod,
    /// The state observed in the runtime.
    pub observed: &'a Observed,
    /// The worker's state.
    pub memory: &'a Memory,
    /// The status that was generated last, which may not have reached the API.
    pub last: &'a PodStatus,
    /// The current time.
    pub now: Timestamp,
}

/// A pod's next actions, and the derived state needed for its status.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// The actions to start now, in order. Independent actions may run concurrently.
    pub actions: Vec<Action>,
    /// The events to record.
    pub events: Vec<Event>,
    /// When to plan again even if nothing happens.
    pub wake: Option<Timestamp>,
    /// Waiting reasons, by container name.
    pub waiting: BTreeMap<String, Waiting>,
    /// Whether the pod is stopping or has stopped.
    pub stopping: bool,
    /// How many times a `RestartAllContainers` rule has restarted the pod, including a pending restart.
    pub round: u32,
    /// Whether an all-container restart is pending and no container has restarted yet.
    pub restarting_all: bool,
    /// Whether an exited container will restart regardless of its policy, so its exit must not terminate the
    /// pod.
    pub interrupted: bool,
    /// Whether any container's applied resources differ from its allocation.
    pub resizing: bool,
    /// IDs of the containers to resize in place.
    pub resizes: Vec<String>,
    /// Whether a container is being replaced because its definition changed. Status updates are suppressed
    /// meanwhile so that, as with the kubelet, a pod without a readiness probe stays ready during an image
    /// change.
    pub replacing: bool,
    /// Whether this plan warns that the containers have outlived their grace period.
    pub is_overdue: bool,
    /// Whether the pod has stopped and has been torn down.
    pub finished: bool,
    /// A new decision to stop the pod, which the worker must store.
    pub stop: Option<Stop>,
}

impl Plan {
    pub(super) fn wake_at(&mut self, at: Timestamp) {
        self.wake = Some(self.wake.map_or(at, |earlier| earlier.min(at)));
    }

    /// Plans an action that is not in progress, or a wake-up if the action is not due yet. Returns whether
    /// the action was planned.
    fn act(&mut self, Context { memory, now, .. }: Context<'_>, action: Action) -> bool {
        let key = action.key();
        if let Some(due) = memory.due.at(&key).filter(|due| *due > now) {
            self.wake_at(due);
            return false;
        }
        let is_new = !self.is_under_way(memory, &key);
        if is_new {
            self.actions.push(action);
        }
        is_new
    }

    /// Whether an action is in progress or planned.
    fn is_under_way(&self, memory: &Memory, key: &Key) -> bool {
        memory.busy.contains(key) || self.actions.iter().any(|action| action.key() == *key)
    }

    /// Stops the remaining sandboxes, and returns whether all have stopped already.
    fn stop_sandboxes(&mut self, context: Context<'_>) -> bool {
        let mut have_stopped = true;
        for sandbox in context.observed.sandboxes.iter().filter(|s| !context.memory.has_stopped(&s.id)) {
            self.act(context, Action::StopSandbox { id: sandbox.id.clone() });
            have_stopped = false;
        }
        have_stopped
    }

    fn set_waiting(&mut self, name: &str, reason: Reason, message: String) {
        self.waiting.insert(name.to_owned(), Waiting { reason, message });
    }
}

/// Decides what should happen to a pod.
pub fn plan(context: Context<'_>) -> Plan {
    let Context { pod, memory, last, now, .. } = context;
    let mut plan = Plan { round: restart::round(context), ..Plan::default() };
    let is_terminal = spec::is_terminal(pod) || spec::has_ended(last);
    let is_ending = is_terminal
        || memory.is_stopping
        || memory.removed
        || memory.stopped.is_some()
        || memory.files != Files::Retained
        || spec::is_deleting(pod)
        || restart::completed_at(context, plan.round).is_some();
    if !is_terminal && memory.stopped.is_none() && deadline_at(context).is_some_and(|at| at <= now) {
        let message = "Pod was active on the node longer than the specified deadline";
        plan.events.push(Event::normal("DeadlineExceeded", message));
        plan.stop = Some(Stop::new("DeadlineExceeded", message));
    } else if !is_ending && restart::cannot_resume(context) {
        let message = "The pod's sandbox was lost, and its restart policy does not allow it to run again";
        plan.events.push(Event::warning("SandboxLost", message));
        plan.stop = Some(Stop::new("SandboxLost", message));
    }
    if is_ending || plan.stop.is_some() {
        stop::stop(context, &mut plan);
    } else {
        start::start(context, &mut plan);
        if let Some(at) = deadline_at(context) {
            plan.wake_at(at);
        }
        if let Some(until) = replacement_unreported_until(context, plan.round) {
            plan.replacing = true;
            plan.wake_at(until);
        }
        stop::collect(context, &mut plan);
    }
    plan
}

fn replacement_unreported_until(context: Context<'_>, round: u32) -> Option<Timestamp> {
    let Context { pod, observed, now, .. } = context;
    let replaced = spec::regular(pod).iter().filter_map(|wanted| {
        let last = observed.containers.iter().find(|c| c.name == wanted.name && c.state != State::Created)?;
        let changed = last.state == State::Exited && !last.hash.is_empty() && last.hash != spec::hash(wanted);
        last.finished_at.filter(|_| changed && restart::is_due(context, round, wanted, last))
    });
    let replaced = replaced.filter(|ended| *ended <= after(now, limits::CLOCK_STEP_IGNORED));
    replaced.map(|ended| after(ended, limits::REPLACEMENT_UNREPORTED)).filter(|until| *until > now).min()
}

fn deadline_at(Context { pod, last, now, .. }: Context<'_>) -> Option<Timestamp> {
    let seconds = u64::try_from(spec::of(pod).active_deadline_seconds?).ok()?;
    // The pod of a manifest has no status, and the status of a new pod gets its start time in this pass.
    let start = last.start_time.as_ref().map_or(now, |start| start.0);
    Some(after(start, Duration::from_secs(seconds)))
}
