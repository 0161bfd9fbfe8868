//! Restart policies.
//!
//! Decides which exited containers restart, and when a pod is complete.
//!
//! A `RestartAllContainers` rule begins a new *round*: all containers stop, and the pod restarts from its
//! first init container with the same sandbox and volumes. Each container records its round number. A
//! restarted agent can therefore resume a round, and a container killed for a new round does not trigger
//! another.

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Container as ContainerSpec;

use super::{Context, Plan, Reason, memory::KILLED_EXIT_CODE, start::end};
use crate::{
    pod::observed::{Container, Observed, State},
    spec::{self, RestartPolicy, Role},
};

/// Returns the current round, which is the number of times that a `RestartAllContainers` rule has restarted
/// the pod.
pub(super) fn round(context: Context<'_>) -> u32 {
    let Context { pod, observed, .. } = context;
    if !spec::may_restart_all(pod) {
        return 0;
    }
    let last = last_round(observed);
    let completed = completed_at(context, last);
    let ends_it = |container: &ContainerSpec, seen: &Container| {
        // Sidecars are stopped when the pod completes, so ignore their exit codes from that point on.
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

/// Returns the time at which the pod completed, or `None` if it has not. `round` is the number of
/// `RestartAllContainers` restarts so far. A pod completes when an init container fails permanently, or when
/// all regular containers have exited and will not restart.
pub(super) fn completed_at(context: Context<'_>, round: u32) -> Option<Timestamp> {
    let Context { pod, observed, .. } = context;
    let last_end = |container: &ContainerSpec| {
        let Some(seen) = observed.newest(&container.name) else { return reported_end(context, container) };
        Some((seen.ended_at().filter(|_| !is_due(context, round, container, seen))?, seen.exit_code))
    };
    let init = spec::containers(pod).filter(|(role, _)| *role == Role::Init);
    if let Some((at, _)) = init.filter_map(|(_, c)| last_end(c)).find(|(_, code)| *code != 0) {
        return Some(at);
    }
    let ends: Option<Vec<_>> = spec::regular(pod).iter().map(last_end).collect();
    ends?.into_iter().map(|(at, _)| at).max()
}

/// Returns the final exit of a container that has run according to the status, but is not in the runtime.
fn reported_end(context: Context<'_>, container: &ContainerSpec) -> Option<(Timestamp, i32)> {
    let Context { pod, last, now, .. } = context;
    let row = last.container_statuses.iter().flatten().find(|row| row.name == container.name)?;
    let state = row.state.as_ref()?;
    let has_run = state.running.is_some() || row.last_state.as_ref().is_some_and(|s| s.terminated.is_some());
    let end = match &state.terminated {
        Some(end) => (end.finished_at.as_ref().map_or(now, |at| at.0), end.exit_code),
        None => has_run.then_some((now, KILLED_EXIT_CODE))?,
    };
    (!spec::restarts_after(pod, container, end.1)).then_some(end)
}

/// Whether a pod that never restarts has lost its sandbox after a container ran. A new sandbox would run its
/// init containers a second time.
pub(super) fn cannot_resume(Context { pod, observed, .. }: Context<'_>) -> bool {
    let runs_once = |(role, container): (Role, &ContainerSpec)| {
        let has_rules = container.restart_policy_rules.iter().flatten().next().is_some();
        !has_rules && (role == Role::Sidecar || spec::restart_policy(pod, container) == RestartPolicy::Never)
    };
    observed.usable_sandbox(spec::host_network(pod)).is_none()
        && observed.running().next().is_none()
        && observed.containers.iter().any(|c| c.state == State::Exited)
        && spec::containers(pod).all(runs_once)
}

/// Whether a container should restart, given its newest instance `seen`.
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

/// Whether a container restarts regardless of its restart policy.
fn is_interrupted(context: Context<'_>, round: u32, seen: &Container) -> bool {
    seen.round < round || context.memory.again.contains(&seen.id)
}

/// Stops the containers that predate the latest `RestartAllContainers` restart, without hooks and with the
/// minimum grace period. Returns true once their replacements may start.
pub(super) fn clear_earlier_rounds(context: Context<'_>, plan: &mut Plan) -> bool {
    let Context { pod, observed, memory, .. } = context;
    plan.restarting_all = plan.round > last_round(observed);
    let mut is_clear = true;
    for (_, container) in spec::containers(pod) {
        let name = &container.name;
        // Wait for any container start in progress, because it may still create an instance that predates the
        // `RestartAllContainers` restart.
        is_clear &= !(plan.restarting_all && memory.is_starting(name));
        let Some(seen) = observed.newest(name) else { continue };
        plan.interrupted |= seen.state == State::Exited && is_interrupted(context, plan.round, seen);
        if seen.round >= plan.round {
            continue;
        }
        if matches!(seen.state, State::Running | State::Unknown) {
            end(context, plan, seen, 0, format!("Stopping container {name} to restart all containers"), true);
            is_clear = false;
        } else {
            plan.set_waiting(name, Reason::RestartingAllContainers, String::new());
        }
    }
    is_clear
}
