//! Restart policies.
//!
//! Which containers run again after they ended, and when a pod is complete.
//!
//! A rule with the action RestartAllContainers begins a new *round*: everything stops, and the pod starts again from its first init
//! container, in the same sandbox and with the same volumes. Each container carries the number of its round. So an agent that is
//! restarted half way sees what is left to do, and a container that was killed for a new round begins no further one.

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Container as ContainerSpec;

use super::{Context, Key, Plan, start::end};
use crate::{
    pod::observed::{Container, Observed, State},
    spec::{self, Role},
};

/// The round that containers start in now.
pub(super) fn round(context: Context<'_>) -> u32 {
    let Context { pod, observed, .. } = context;
    if !spec::may_restart_all(pod) {
        return 0;
    }
    let last = last_round(observed);
    let completed = completed_at(context, last);
    let ends_it = |container: &ContainerSpec, seen: &Container| {
        // Sidecars are stopped when the pod is complete, and their exit codes mean nothing then.
        let in_time = seen.ended_at().is_some_and(|at| completed.is_none_or(|completed| at < completed));
        let action = spec::restart_action(container, seen.exit_code);
        seen.round == last && in_time && action == Some(spec::RESTART_ALL)
    };
    let is_over =
        spec::containers(pod).any(|(_, c)| observed.newest(&c.name).is_some_and(|seen| ends_it(c, seen)));
    last.saturating_add(u32::from(is_over))
}

fn last_round(observed: &Observed) -> u32 {
    observed.containers.iter().map(|c| c.round).max().unwrap_or(0)
}

/// When the pod became complete in a round: an init container failed for good, or all regular ones ended for good.
pub(super) fn completed_at(context: Context<'_>, round: u32) -> Option<Timestamp> {
    let Context { pod, observed, .. } = context;
    let last_end = |container: &ContainerSpec| {
        let seen =
            observed.newest(&container.name).filter(|seen| !is_due(context, round, container, seen))?;
        Some((seen.ended_at()?, seen.exit_code))
    };
    let init = spec::containers(pod).filter(|(role, _)| *role == Role::Init);
    if let Some((at, _)) = init.filter_map(|(_, c)| last_end(c)).find(|(_, code)| *code != 0) {
        return Some(at);
    }
    let ends: Option<Vec<_>> = spec::regular(pod).iter().map(last_end).collect();
    ends?.into_iter().map(|(at, _)| at).max()
}

/// Whether a container whose newest incarnation is `seen` is to be started again.
pub(super) fn is_due(context: Context<'_>, round: u32, container: &ContainerSpec, seen: &Container) -> bool {
    match seen.state {
        State::Running => false,
        State::Created | State::Unknown => true,
        State::Exited => {
            is_interrupted(context, round, seen)
                || spec::restarts_after(context.pod, container, seen.exit_code)
        }
    }
}

/// Whether a container runs again whatever its policy says.
fn is_interrupted(context: Context<'_>, round: u32, seen: &Container) -> bool {
    seen.round < round || context.memory.again.contains(&seen.id)
}

/// Kills what is left of earlier rounds, without grace and hooks as upstream does; true when the containers of this round may start.
pub(super) fn clear_earlier_rounds(context: Context<'_>, plan: &mut Plan) -> bool {
    let Context { pod, observed, memory, .. } = context;
    plan.restarting_all = plan.round > last_round(observed);
    let mut is_clear = true;
    for (_, container) in spec::containers(pod) {
        let name = &container.name;
        // What is being started may yet appear as a container of the last round.
        is_clear &= !(plan.restarting_all && memory.busy.contains(&Key::Start(name.clone())));
        let Some(seen) = observed.newest(name) else { continue };
        plan.interrupted |= seen.state == State::Exited && is_interrupted(context, plan.round, seen);
        if seen.round >= plan.round {
            continue;
        }
        if matches!(seen.state, State::Running | State::Unknown) {
            end(context, plan, seen, 0, format!("Stopping container {name} to restart all containers"), true);
            is_clear = false;
        } else {
            plan.waits(name, "RestartingAllContainers", String::new());
        }
    }
    is_clear
}
