//! What should happen to a pod next: a pure function of its specification, what the runtime has of it, what
//! the worker remembers, and the time.
//!
//! The plan is made anew after every change, so it holds no state of its own: a crash between any two actions
//! is followed by the same plan as before. Actions that are under way are known by their [`Key`] and are not
//! planned twice.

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

/// What a pod's plan is made from.
#[derive(Clone, Copy, Debug)]
pub struct Context<'a> {
    /// What the API wants.
    pub pod: &'a Pod,
    /// What the runtime has.
    pub observed: &'a Observed,
    /// What the worker remembers.
    pub memory: &'a Memory,
    /// The time.
    pub now: Timestamp,
}

/// The outcome.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Plan {
    /// What to do now, in order; independent actions may run at the same time.
    pub actions: Vec<Action>,
    /// When to plan again even if nothing happens.
    pub wake: Option<Timestamp>,
    /// Containers that wait, and why.
    pub waiting: BTreeMap<String, Waiting>,
    /// The pod is to stop, or has.
    pub stopping: bool,
    /// How often all containers were restarted together, with the restart that is due.
    pub round: u32,
    /// All containers are to be restarted, and none has been yet.
    pub restarting_all: bool,
    /// Some container has ended that runs again whatever its policy says, so its end says nothing about the pod's.
    pub interrupted: bool,
    /// Some container does not have the resources that it was given.
    pub resizing: bool,
    /// Those of them whose limits can be changed, by id.
    pub resizes: Vec<String>,
    /// A container whose definition changed is about to run again. The status is not reported in between, so that a pod without a
    /// readiness probe stays ready when its image changes, as it does under a kubelet.
    pub replacing: bool,
    /// Nothing of the pod runs any more and nothing of it is left outside the runtime.
    pub finished: bool,
    /// The agent's own reason to stop the pod, to be remembered.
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

    pub(super) fn waits(&mut self, name: &str, reason: &str, message: String) {
        self.waiting.insert(name.to_owned(), Waiting { reason: reason.to_owned(), message });
    }
}

/// Decides what should happen to a pod.
pub fn plan(context: Context<'_>) -> Plan {
    let mut plan = Plan { stop: deadline(context), round: restart::round(context), ..Plan::default() };
    let memory = context.memory;
    let ending =
        memory.removed || memory.stopped.is_some() || plan.stop.is_some() || memory.files != Files::Kept;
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
