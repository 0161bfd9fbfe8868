//! Plans pod termination and the removal of dead containers and sandboxes.

use std::collections::BTreeMap;

use super::{Action, Context, Event, Files, Key, Plan, start::kill};
use crate::{
    limits,
    pod::observed::{Container, State},
    spec::{self, Role},
    sys::clock::after,
};

/// Stops the containers, then the sandboxes, and finally tears the pod down. As upstream, all preStop hooks
/// start at once, and all containers share one grace period.
pub(super) fn stop(context: Context<'_>, plan: &mut Plan) {
    let Context { pod, observed, memory, .. } = context;
    plan.stopping = true;
    if let Some(at) = memory.stopped.as_ref().and_then(|stop| stop.not_before).filter(|at| *at > context.now)
    {
        return plan.wake_at(at);
    }
    let forced = memory.is_force_deleted.then_some(limits::GRACE_S_MIN);
    let hurry = forced.or_else(|| memory.stopped.as_ref()?.grace_s);
    let own_s = spec::grace_s(pod).max(limits::GRACE_S_MIN);
    let grace_s = hurry.map_or(own_s, |hurry| hurry.min(own_s));
    for container in observed.running() {
        kill(context, plan, container, grace_s, format!("Stopping container {}", container.name));
    }
    match memory.due.at(&Key::Overdue).filter(|_| observed.running().next().is_some()) {
        Some(at) if at > context.now => plan.wake_at(at),
        Some(_) => {
            let message = "Container runtime did not kill the pod within specified grace period.";
            plan.events.push(Event::warning("ExceededGracePeriod", message));
            plan.is_overdue = true;
        }
        None => {}
    }
    let starting =
        memory.busy.iter().any(|k| matches!(k, Key::Start(_) | Key::Sandbox | Key::Volumes | Key::Refresh));
    if starting {
        return;
    }
    if observed.running().next().is_some() {
        // Stopping the sandbox is the runtime's other way to kill them, and releases the pod's network.
        let failures = |c: &Container| memory.due.failures(&Key::Kill(c.id.clone()));
        if observed.running().all(|c| failures(c) >= limits::KILL_ATTEMPTS) {
            plan.stop_sandboxes(context);
        }
        return;
    }
    // Free disk space first: later steps may need space, or block on a driver or the API server.
    if memory.files == Files::ToDiscard {
        plan.act(context, Action::Discard);
        return;
    }
    if !plan.stop_sandboxes(context) {
        return;
    }
    if memory.done.contains(&Key::TearDown) {
        plan.finished = true;
        return delete(context, plan);
    }
    plan.act(context, Action::TearDown);
    // The terminal phase waits for the claims, but not for the volumes that the same action tears down.
    if memory.holds_claims && plan.is_under_way(memory, &Key::TearDown) {
        plan.wake_at(after(context.now, limits::OBSERVE_RETRY));
    }
}

/// Returns the IDs of the running containers that get their stop signal before this one. A sidecar waits for
/// the regular containers and the later sidecars.
pub(super) fn predecessors(context: Context<'_>, container: &Container) -> Vec<String> {
    let ordered = spec::containers(context.pod).filter(|(role, _)| *role != Role::Init);
    let mut later = ordered.skip_while(|(_, c)| c.name != container.name);
    if !matches!(later.next(), Some((Role::Sidecar, _))) {
        return Vec::new();
    }
    let later: Vec<&String> = later.map(|(_, c)| &c.name).collect();
    context.observed.running().filter(|c| later.contains(&&c.name)).map(|c| c.id.clone()).collect()
}

/// Plans the final deletion of a pod that has been torn down.
fn delete(context: Context<'_>, plan: &mut Plan) {
    let Context { pod, memory, .. } = context;
    if !spec::awaits_deletion(pod) || memory.removed {
        return;
    }
    plan.act(context, Action::Delete);
}

/// Removes dead containers and sandboxes. Keeps the two newest instances of each container, the newest
/// sandbox, and sandboxes that still have containers.
///
/// A timeout is an unknown outcome, so a created container that is not being started may still start at any
/// time. It is removed, because runtimes may ignore a request to stop it.
pub(super) fn collect(context: Context<'_>, plan: &mut Plan) {
    let Context { pod, observed, memory, .. } = context;
    let mut kept: BTreeMap<&str, usize> = BTreeMap::new();
    for container in &observed.containers {
        let newer = kept.entry(&container.name).or_insert(0);
        *newer += 1;
        let is_garbage = match container.state {
            // An ephemeral container is never replaced.
            State::Created => !matches!(spec::container(pod, &container.name), Some((Role::Ephemeral, _))),
            State::Exited => *newer > 2,
            State::Running | State::Unknown => {
                let is_planned =
                    plan.actions.iter().any(|action| action.key() == Key::Kill(container.id.clone()));
                if *newer > 1 && !is_planned {
                    let message = format!("Stopping an earlier instance of container {}", container.name);
                    kill(context, plan, container, spec::grace_s(pod), message);
                }
                false
            }
        };
        if is_garbage && !memory.is_starting(&container.name) {
            let (id, name) = (container.id.clone(), container.name.clone());
            plan.act(context, Action::RemoveContainer { id, name, restarts: container.restarts });
        }
    }
    for sandbox in observed.sandboxes.iter().skip(1) {
        let mut inside = observed.containers.iter().filter(|c| c.sandbox_id == sandbox.id);
        let id = sandbox.id.clone();
        if memory.has_stopped(&id) {
            if inside.next().is_none() {
                plan.act(context, Action::RemoveSandbox { id });
            }
        } else if inside.all(|c| c.state == State::Exited) {
            // An earlier agent, or a creation that timed out, may have left it with an address.
            plan.act(context, Action::StopSandbox { id });
        }
    }
}
