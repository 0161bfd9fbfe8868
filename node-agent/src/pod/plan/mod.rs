//! Plans a pod's next actions as a pure function of its spec, the runtime state, the worker state and the
//! time.
//!
//! The plan is stateless and recomputed after every change, so an agent that crashes between two actions
//! computes the same plan after restarting. Actions in progress are tracked by [`Key`] and are not planned
//! twice.

mod action;
mod memory;
mod restart;
mod start;
mod stop;

use std::{collections::BTreeMap, time::Duration};

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;

pub use self::{
    action::{Action, Key},
    memory::{Files, Memory, StartFailure, Stop, Waiting},
};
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
    /// The current time.
    pub now: Timestamp,
}

/// A pod's next actions, and the derived state needed for its status.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// The actions to start now, in order. Independent actions may run concurrently.
    pub actions: Vec<Action>,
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
    /// Whether the pod has stopped and has been torn down.
    pub finished: bool,
    /// A new decision to stop the pod, which the worker must store.
    pub stop: Option<Stop>,
}

impl Plan {
    pub(super) fn wake_at(&mut self, at: Timestamp) {
        self.wake = Some(self.wake.map_or(at, |earlier| earlier.min(at)));
    }

    pub(super) fn act(&mut self, memory: &Memory, action: Action) {
        if !memory.busy.contains(&action.key()) {
            self.actions.push(action);
        }
    }

    /// Plans an action, or a wake-up if the action is not due yet.
    fn act_when_due(&mut self, context: Context<'_>, due: Option<Timestamp>, action: Action) {
        match due {
            Some(due) if due > context.now => self.wake_at(due),
            _ => self.act(context.memory, action),
        }
    }

    /// Stops the remaining sandboxes, and returns whether all have stopped already.
    fn stop_sandboxes(&mut self, Context { observed, memory, .. }: Context<'_>) -> bool {
        let mut have_stopped = true;
        for sandbox in observed.sandboxes.iter().filter(|s| !memory.sandboxes_stopped.contains(&s.id)) {
            self.act(memory, Action::StopSandbox { id: sandbox.id.clone() });
            have_stopped = false;
        }
        have_stopped
    }

    pub(super) fn set_waiting(&mut self, name: &str, reason: &str, message: String) {
        self.waiting.insert(name.to_owned(), Waiting { reason: reason.to_owned(), message });
    }
}

/// Decides what should happen to a pod.
pub fn plan(context: Context<'_>) -> Plan {
    let mut plan = Plan { stop: deadline(context), round: restart::round(context), ..Plan::default() };
    let memory = context.memory;
    let ending =
        memory.removed || memory.stopped.is_some() || plan.stop.is_some() || memory.files != Files::Retained;
    let completed = restart::completed_at(context, plan.round).is_some();
    if ending || spec::is_deleting(context.pod) || spec::is_terminal(context.pod) || completed {
        stop::stop(context, &mut plan);
    } else {
        start::start(context, &mut plan);
        if let Some(at) = deadline_at(context.pod) {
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

fn deadline_at(pod: &Pod) -> Option<Timestamp> {
    let seconds = u64::try_from(spec::of(pod).active_deadline_seconds?).ok()?;
    let start = spec::status(pod).start_time.as_ref()?;
    Some(after(start.0, Duration::from_secs(seconds)))
}

fn deadline(context: Context<'_>) -> Option<Stop> {
    let due = deadline_at(context.pod)? <= context.now && !spec::is_terminal(context.pod);
    due.then(|| {
        Stop::new("DeadlineExceeded", "Pod was active on the node longer than the specified deadline")
    })
}
