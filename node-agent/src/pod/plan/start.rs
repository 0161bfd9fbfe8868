//! Plans the actions that start a pod and keep it running.

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{Container as ContainerSpec, PodStatus};

use super::{Action, Context, Event, Key, Plan, Reason, StartFailure, reason::Step, restart, stop};
use crate::{
    limits,
    pod::{
        observed::{Container, State},
        resize::{self, Change},
    },
    spec::{self, RestartPolicy, Role},
    sys::clock::after,
};

pub(super) fn start(context: Context<'_>, plan: &mut Plan) {
    let Context { pod, observed, memory, .. } = context;
    if memory.due.at(&Key::Volumes).is_some() || !memory.volumes.are_ready {
        plan.act(context, Action::MountVolumes);
    }
    // A driver or file server that hangs must not let the tokens of running containers expire.
    if memory.busy.contains(&Key::Volumes) && observed.running().next().is_some() {
        plan.act(context, Action::RefreshFiles);
    }
    let is_clear = restart::clear_earlier_rounds(context, plan);
    match observed.usable_sandbox(spec::host_network(pod)) {
        None => replace_sandbox(context, plan),
        Some(sandbox) => {
            let id = sandbox.id.clone();
            ephemeral_containers(context, plan, &id);
            if is_clear && init_containers(context, plan, &id) {
                regular_containers(context, plan, &id);
            }
            resize(context, plan, id);
            // No replacement can start without the volumes, so leave the running containers as they are.
            if !memory.volumes.are_ready {
                plan.actions.retain(|action| !matches!(action, Action::Kill { .. } | Action::Resize { .. }));
            }
        }
    }
}

/// Stops old sandboxes and their containers, then creates a new sandbox.
fn replace_sandbox(context: Context<'_>, plan: &mut Plan) {
    let Context { pod, observed, memory, .. } = context;
    let grace_s = spec::grace_s(pod);
    for container in observed.running() {
        let message = format!("Stopping container {}", container.name);
        let again = spec::container(pod, &container.name)
            .is_some_and(|(_, wanted)| spec::restart_policy(pod, &wanted) == RestartPolicy::OnFailure);
        end(context, plan, container, grace_s, message, again);
    }
    if observed.running().next().is_some() {
        return;
    }
    // A start in the old sandbox would count as progress in the new one, whose init containers have not run.
    if plan.stop_sandboxes(context) && memory.volumes.are_ready && !memory.is_starting_any() {
        let attempt = observed.sandboxes.first().map_or(0, |s| s.attempt + 1);
        if plan.act(context, Action::CreateSandbox { attempt }) && attempt > 0 {
            let message = "Pod sandbox changed, it will be killed and re-created.";
            plan.events.push(Event::normal("SandboxChanged", message));
        }
    }
}

/// Plans an in-place resize, with backoff after a failure.
fn resize(context: Context<'_>, plan: &mut Plan, sandbox_id: String) {
    let Context { pod, observed, memory, .. } = context;
    // The pod's limits cannot shrink while a container still has its old limits.
    let is_stopped =
        |c: &Container| memory.again.contains(&c.id) && memory.busy.contains(&Key::Kill(c.id.clone()));
    let stops = |action: &Action| matches!(action, Action::Kill { again: true, .. });
    plan.resizing |= memory.resize.pod_limits_due;
    if plan.actions.iter().any(stops) || observed.running().any(is_stopped) {
        return;
    }
    // The revert of a resize that failed halfway is due, although it equals the applied resources.
    let own = &spec::of(pod).resources;
    if own.is_some() && (*own != memory.resize.pod_level || memory.resize.pod_limits_due) {
        // Containers without their own limits inherit the pod-level limits, so a pod-level resize updates all
        // containers that keep running.
        let stays = |c: &&Container| {
            c.state == State::Running && !plan.is_under_way(memory, &Key::Kill(c.id.clone()))
        };
        let ids = observed.containers.iter().filter(stays).map(|c| c.id.clone()).collect();
        plan.resizes = ids;
        plan.resizing = true;
        // A start in progress still uses the old limits.
        if memory.is_starting_any() {
            return;
        }
    } else if plan.resizes.is_empty() && !memory.resize.pod_limits_due {
        return;
    }
    plan.act(context, Action::Resize { sandbox_id, ids: plan.resizes.clone() });
}

/// Starts ephemeral containers, even during initialization. They are never restarted.
fn ephemeral_containers(context: Context<'_>, plan: &mut Plan, sandbox_id: &str) {
    let Context { pod, observed, .. } = context;
    let known = &context.last.ephemeral_container_statuses;
    let has_run = |name: &str| {
        observed.newest(name).is_some()
            || known.iter().flatten().any(|s| s.name == name && s.container_id.is_some())
    };
    for container in spec::ephemeral(pod).iter().filter(|c| !has_run(&c.name)) {
        plan_start(context, plan, sandbox_id, Role::Ephemeral, container);
    }
}

/// Advances the init containers. Returns true once regular containers may start.
fn init_containers(context: Context<'_>, plan: &mut Plan, sandbox_id: &str) -> bool {
    let Context { pod, observed, memory, .. } = context;
    let round = plan.round;
    let newest = |name: &str| observed.newest_in(sandbox_id, name).filter(|c| c.round >= round);
    let has_begun = |c: &ContainerSpec| newest(&c.name).is_some() || memory.is_starting(&c.name);
    let is_active = |c: &ContainerSpec| {
        newest(&c.name).is_some_and(|seen| seen.state != State::Exited) || memory.is_starting(&c.name)
    };
    let (init, regular) = (spec::init(pod), spec::regular(pod));
    // The last container that has begun shows that those before it are done, even if they were removed since.
    let passed = if regular.iter().any(has_begun) {
        init.len()
    } else {
        init.iter().rposition(has_begun).unwrap_or(0)
    };
    for (index, container) in init.iter().enumerate() {
        let seen = newest(&container.name);
        if spec::is_sidecar(container) {
            let up = sidecar(context, plan, sandbox_id, container, seen);
            // Once all regular containers have exited, they wait for the last sidecar again.
            let is_awaited = index >= passed || (index + 1 == init.len() && !regular.iter().any(is_active));
            if !up && is_awaited {
                return false;
            }
        } else if index >= passed && !seen.is_some_and(Container::succeeded) {
            match seen {
                Some(running) if running.state == State::Running => {
                    keep_size(context, plan, container, running)
                }
                _ => plan_start(context, plan, sandbox_id, Role::Init, container),
            }
            return false;
        }
    }
    true
}

/// Keeps a sidecar running. Returns true once it has started.
fn sidecar(
    context: Context<'_>,
    plan: &mut Plan,
    sandbox_id: &str,
    container: &ContainerSpec,
    seen: Option<&Container>,
) -> bool {
    match seen {
        Some(running) if running.state == State::Running => {
            check_running(context, plan, container, running);
            context.memory.health.get(&running.id).is_some_and(|h| h.started)
        }
        _ => {
            plan_start(context, plan, sandbox_id, Role::Sidecar, container);
            false
        }
    }
}

/// Starts the regular containers, and restarts them according to their policies.
fn regular_containers(context: Context<'_>, plan: &mut Plan, sandbox_id: &str) {
    let Context { pod, observed, .. } = context;
    for container in spec::regular(pod) {
        match observed.newest(&container.name) {
            Some(running) if running.state == State::Running && running.sandbox_id == sandbox_id => {
                check_running(context, plan, container, running);
            }
            Some(stray) if stray.state == State::Running => {
                let message = format!("Stopping container {}", container.name);
                kill(context, plan, stray, spec::grace_s(pod), message);
            }
            seen if seen.is_none_or(|seen| restart::is_due(context, plan.round, container, seen)) => {
                plan_start(context, plan, sandbox_id, Role::Regular, container);
            }
            _ => {}
        }
    }
}

/// Stops a running container if it failed a probe or its spec changed.
fn check_running(context: Context<'_>, plan: &mut Plan, container: &ContainerSpec, running: &Container) {
    let Context { pod, memory, .. } = context;
    let name = &container.name;
    let health = memory.health.get(&running.id).copied().unwrap_or_default();
    let policy = spec::restart_policy(pod, container);
    let is_changed = !running.hash.is_empty() && running.hash != spec::hash(container);
    // As upstream, the exit code does not matter. Many programs exit with 0 on their stop signal.
    let restarts = is_changed || policy != RestartPolicy::Never;
    let again = if restarts { ", will be restarted" } else { "" };
    let (why, probe) = if is_changed {
        (format!("Container {name} definition changed{again}"), None)
    } else if health.liveness_failed {
        (format!("Container {name} failed liveness probe{again}"), container.liveness_probe.as_ref())
    } else if health.startup_failed {
        (format!("Container {name} failed startup probe{again}"), container.startup_probe.as_ref())
    } else {
        return keep_size(context, plan, container, running);
    };
    let own = probe.and_then(|p| p.termination_grace_period_seconds);
    let grace_s = own.unwrap_or_else(|| spec::grace_s(pod));
    end(context, plan, running, grace_s, why, restarts && policy != RestartPolicy::Always);
}

/// Plans a resize or restart if a container's resources differ from its allocation.
fn keep_size(context: Context<'_>, plan: &mut Plan, container: &ContainerSpec, running: &Container) {
    let Some(applied) = &running.resources else { return };
    let resize::Memory { pod_level, error, .. } = &context.memory.resize;
    // Do not restart the container again after a failed resize. The pod still has its old limits, but the
    // container has already been restarted for this change.
    let with_pod = error.is_none() && resize::restarts_with_pod(context.pod, container, pod_level.as_ref());
    match if with_pod { Change::Restart } else { resize::change(container, applied) } {
        Change::None => return,
        Change::Limits => plan.resizes.push(running.id.clone()),
        Change::Restart => {
            let message = format!("Container {} resize requires restart", container.name);
            end(context, plan, running, spec::grace_s(context.pod), message, true);
        }
    }
    plan.resizing = true;
}

pub(super) fn kill(
    context: Context<'_>,
    plan: &mut Plan,
    container: &Container,
    grace_s: i64,
    message: String,
) {
    end(context, plan, container, grace_s, message, false);
}

pub(super) fn end(
    context: Context<'_>,
    plan: &mut Plan,
    container: &Container,
    grace_s: i64,
    message: String,
    again: bool,
) {
    let Context { pod, observed, memory, .. } = context;
    let (id, name) = (container.id.clone(), container.name.clone());
    let is_hurried = memory.busy.contains(&Key::Kill(id.clone()))
        && memory.kills.get(&id).is_some_and(|under_way| grace_s < *under_way);
    let is_whole_pod = plan.stopping || observed.usable_sandbox(spec::host_network(pod)).is_none();
    let waits_for = match (is_hurried, is_whole_pod) {
        // The stop in progress sends the signal after the hook. This one only enforces the earlier deadline.
        (true, _) => vec![id.clone()],
        (false, true) => stop::predecessors(context, container),
        (false, false) => Vec::new(),
    };
    let action = Action::Kill { id, name, grace_s, message, again, waits_for };
    if is_hurried {
        plan.actions.push(action);
    } else {
        plan.act(context, action);
    }
}

/// Plans a container start, unless a backoff or prerequisite delays it.
fn plan_start(
    context: Context<'_>,
    plan: &mut Plan,
    sandbox_id: &str,
    role: Role,
    container: &ContainerSpec,
) {
    let Context { pod, observed, memory, now, .. } = context;
    let name = &container.name;
    let starts = memory.starts.get(name);
    let retry_at = memory.due.at(&Key::Start(name.clone())).filter(|at| *at > now);
    // The reason remains during a retry, so that the status does not flap.
    if let Some(failure) = starts.and_then(|starts| starts.failure.as_ref())
        && (retry_at.is_some() || failure.cause.reason.step() != Step::Run)
    {
        show_failure(context, plan, container, failure);
    }
    if memory.is_starting(name) {
        return;
    }
    let seen = observed.newest(name);
    // The removal of an instance also deletes its log, whose name the replacement may reuse.
    if memory.busy.iter().any(|key| matches!(key, Key::Remove(id) if !observed.contains(id))) {
        return;
    }
    // Only an exited instance is known not to run. `stop::collect` stops or removes the others.
    if observed.containers.iter().any(|c| c.name == *name && c.state != State::Exited) {
        if let Some(stray) = seen.filter(|c| matches!(c.state, State::Running | State::Unknown)) {
            kill(context, plan, stray, spec::grace_s(pod), format!("Stopping container {name}"));
        }
        return;
    }
    if let Some(at) = retry_at {
        return plan.wake_at(at);
    }
    let ended = seen.and_then(|seen| backoff_start(context, plan.round, container, seen));
    // An exit time in the future means that the clock was set back. The elapsed time is unknown, so skip the
    // backoff.
    if let Some(at) = ended.filter(|at| *at <= after(now, limits::CLOCK_STEP_IGNORED))
        && let Some(delay) = restart_delay(context, container, at)
        && after(at, delay) > now
    {
        let (shown, pod) = (go_duration::format(delay), spec::full_name(pod));
        let message = format!("back-off {shown} restarting failed container={name} pod={pod}");
        if enter_backoff(context, plan, name, Reason::CrashLoopBackOff, message) {
            let text = format!("Back-off restarting failed container {name} in pod {pod}");
            plan.events.push(Event::warning("BackOff", text).about(name));
        }
        return plan.wake_at(after(at, delay));
    }
    // Resize the pod's cgroup before starting the container. A failed resize does not block the start.
    let is_resizing = memory.resize.pod_limits_due || memory.busy.contains(&Key::Resize);
    if !memory.volumes.are_ready || (is_resizing && memory.resize.error.is_none()) {
        return;
    }
    // Containers start in order, each after the postStart hook of the previous one, because a container may
    // call an earlier one. A container that waits for a retry holds up no other.
    let mut earlier = spec::containers(pod).take_while(|(_, c)| role != Role::Ephemeral && c.name != *name);
    if earlier.any(|(_, c)| plan.is_under_way(memory, &Key::Start(c.name.clone()))) {
        return;
    }
    let restarts = next_restarts(context.last, role, name, seen);
    // A `RestartAllContainers` rule does not restart ephemeral containers.
    let round = if role == Role::Ephemeral { 0 } else { plan.round };
    let (name, sandbox_id) = (name.clone(), sandbox_id.to_owned());
    plan.act(context, Action::Start { name, sandbox_id, restarts, round, after: ended });
}

/// Returns the backoff that follows an exit at `ended`, within the node's limit.
fn restart_delay(
    Context { memory, .. }: Context<'_>,
    container: &ContainerSpec,
    ended: Timestamp,
) -> Option<std::time::Duration> {
    let delay = memory.starts.get(&container.name)?.restarts.delay(container, ended)?;
    Some(memory.restart_delay_max.map_or(delay, |max| delay.min(max)))
}

/// Returns the time from which the restart backoff counts. If the agent stopped the container, that is the exit
/// of the instance before, unless the stop came before the end of that backoff.
fn backoff_start(
    context: Context<'_>,
    round: u32,
    container: &ContainerSpec,
    seen: &Container,
) -> Option<Timestamp> {
    let Context { observed, memory, .. } = context;
    let ended = seen.ended_at()?;
    if seen.round < round || !memory.kills.contains_key(&seen.id) {
        return Some(ended);
    }
    let earlier = observed.previous(&seen.name)?.ended_at()?;
    let delay = restart_delay(context, container, earlier);
    Some(if delay.is_some_and(|delay| after(earlier, delay) > ended) { ended } else { earlier })
}

fn show_failure(context: Context<'_>, plan: &mut Plan, container: &ContainerSpec, failure: &StartFailure) {
    let (name, cause, now) = (&container.name, &failure.cause, context.now);
    if cause.missing_image.is_some() {
        plan.wake_at(after(now, limits::IMAGE_RECHECK));
    }
    let shown_until = after(failure.at, limits::PULL_ERROR_SHOWN);
    if cause.reason.is_pull_error() && now >= shown_until {
        let text = format!("Back-off pulling image {:?}", container.image.as_deref().unwrap_or(""));
        let message = format!("{text}: {}: {}", cause.reason, cause.message);
        if enter_backoff(context, plan, name, Reason::ImagePullBackOff, message) {
            plan.events.push(Event::normal("BackOff", text).about(name));
            plan.events.push(Event::warning("Failed", "Error: ImagePullBackOff").about(name));
        }
    } else {
        if cause.reason.is_pull_error() {
            plan.wake_at(shown_until);
        }
        plan.set_waiting(name, cause.reason, cause.message.clone());
    }
}

/// Sets a container's waiting reason, and returns whether it differs from that in the previous plan.
fn enter_backoff(context: Context<'_>, plan: &mut Plan, name: &str, reason: Reason, message: String) -> bool {
    plan.set_waiting(name, reason, message);
    context.memory.starts.get(name).and_then(|starts| starts.waiting) != Some(reason)
}

/// Returns the next instance's restart count, based on the runtime's state or else the pod status.
fn next_restarts(status: &PodStatus, role: Role, name: &str, seen: Option<&Container>) -> u32 {
    if let Some(seen) = seen {
        return seen.restarts + 1;
    }
    let known = match role {
        Role::Init | Role::Sidecar => &status.init_container_statuses,
        Role::Regular => &status.container_statuses,
        Role::Ephemeral => return 0,
    };
    let before = known.iter().flatten().find(|s| s.name == name && s.container_id.is_some());
    before.map_or(0, |s| u32::try_from(s.restart_count).unwrap_or(0) + 1)
}
