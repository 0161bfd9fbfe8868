//! Computes pod status as a pure function of the plan and its inputs.
//!
//! Rules and messages match the kubelet's `convertToAPIContainerStatuses`: a container awaiting a restart
//! reports a waiting reason, with its last termination in `lastState`.

use std::collections::BTreeMap;

use client::clock::whole_seconds;
use jiff::Timestamp;
use k8s_openapi::{
    api::core::v1::{
        Container as ContainerSpec, ContainerState, ContainerStateRunning, ContainerStateTerminated,
        ContainerStateWaiting, ContainerStatus, HostIP, Pod, PodIP, PodStatus, VolumeMount,
        VolumeMountStatus,
    },
    apimachinery::pkg::api::resource::Quantity,
};

use super::{
    conditions,
    observed::{Container, State},
    phase::{self, Phase},
    plan::{Context, Key, Plan},
    resources,
};
use crate::{
    limits,
    spec::{self, Role},
    volume::mounts::is_recursive,
};

/// Node information used in pod status.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Node {
    /// The node's addresses.
    pub ips: Vec<String>,
    /// The runtime's name, used as the scheme of container IDs.
    pub runtime: String,
}

/// Computes the status. `last` is the previously reported status, possibly from before an agent restart.
pub fn generate(context: Context<'_>, plan: &Plan, node: &Node, last: &PodStatus) -> PodStatus {
    let pod = context.pod;
    let (mut init, mut regular) =
        (Vec::with_capacity(spec::init(pod).len()), Vec::with_capacity(spec::regular(pod).len()));
    for (role, c) in spec::containers(pod) {
        let (rows, known) = if role == Role::Regular {
            (&mut regular, &last.container_statuses)
        } else {
            (&mut init, &last.init_container_statuses)
        };
        let before = known.iter().flatten().find(|s| s.name == c.name);
        rows.push(container(context, plan, node, role, c, before));
    }
    let mut ephemeral = ephemeral(context, plan, node, last);
    // The kubelet always writes `lastState`, and clients that read plain JSON rely on the key.
    for row in init.iter_mut().chain(&mut regular).chain(&mut ephemeral) {
        row.last_state.get_or_insert_default();
    }
    let stop = context.memory.stopped.as_ref().or(plan.stop.as_ref());
    // A rejected pod has no container statuses, not even waiting ones.
    let is_refused =
        stop.is_some() && context.observed.containers.is_empty() && last.container_statuses.is_none();
    let stored = spec::status(pod);
    let phase = match phase::of(pod, &init, &regular, stop.is_some(), plan.stopping, last.phase.as_deref()) {
        // A terminal phase in the API is final, even if another writer set it while containers run.
        _ if stored.phase.as_deref() == Some("Succeeded") => Phase::Succeeded,
        _ if stored.phase.as_deref() == Some("Failed") => Phase::Failed,
        // The deleted pod has been torn down, so containers that have not started never will. Report a
        // terminal phase, because the Job controller waits for one.
        phase if plan.finished && spec::is_deleting(pod) && !phase.is_terminal() => Phase::Failed,
        phase if phase.is_terminal() && (plan.interrupted || may_still_run(context)) => {
            phase::interrupted_phase(last.phase.as_deref())
        }
        phase => phase,
    };
    let mut status = PodStatus {
        phase: Some(phase.as_str().to_owned()),
        qos_class: Some(resources::qos(pod).as_str().to_owned()),
        allocated_resources: allocated(pod).filter(|_| !is_refused),
        resources: context.memory.resize.pod_level.clone(),
        observed_generation: pod.metadata.generation,
        start_time: last.start_time.clone().or_else(|| Some(whole_seconds(context.now))),
        host_ip: node.ips.first().cloned(),
        host_ips: Some(node.ips.iter().map(|ip| HostIP { ip: ip.clone() }).collect()),
        // A pod runs again if a reboot interrupts its termination, and the earlier reason no longer applies.
        reason: stop.map(|s| s.reason.clone()).or_else(|| last.reason.clone().filter(|_| plan.stopping)),
        message: stop.map(|s| s.message.clone()).or_else(|| last.message.clone().filter(|_| plan.stopping)),
        init_container_statuses: (!init.is_empty() && !is_refused).then_some(init),
        container_statuses: (!is_refused).then_some(regular),
        ephemeral_container_statuses: (!ephemeral.is_empty()).then_some(ephemeral),
        ..PodStatus::default()
    };
    if spec::is_terminal(pod) {
        status.reason = status.reason.or_else(|| stored.reason.clone());
        status.message = status.message.or_else(|| stored.message.clone());
    }
    addresses(context, node, phase, last, &mut status);
    status.conditions = Some(conditions::of(context, plan, &status, last));
    if is_refused {
        (status.host_ip, status.host_ips, status.pod_ip, status.pod_ips) = (None, None, None, None);
        status
            .conditions
            .get_or_insert_default()
            .retain(|condition| condition.type_ == conditions::DISRUPTED);
    }
    status
}

/// Whether a container is running, or its start is in progress, or has timed out and can take effect until
/// its sandbox stops. A terminal phase frees the pod's resources and ends its right to a grace period.
pub(super) fn may_still_run(Context { observed, memory, .. }: Context<'_>) -> bool {
    let mut live = observed.sandboxes.iter().filter(|s| !memory.has_stopped(&s.id));
    observed.containers.iter().any(|c| c.state == State::Running)
        || memory.busy.iter().any(|key| matches!(key, Key::Start(_)))
        || live.any(|s| observed.containers.iter().any(|c| c.state == State::Created && c.sandbox_id == s.id))
}

/// Returns the pod's total allocation of each requested resource.
fn allocated(pod: &Pod) -> Option<BTreeMap<String, Quantity>> {
    let all = spec::containers(pod).map(|(_, c)| &c.resources).chain([&spec::of(pod).resources]).flatten();
    let names = all.filter_map(|own| own.requests.as_ref()).flat_map(BTreeMap::keys);
    let amounts = names.map(|name| (name.clone(), Quantity(resources::pod_request(pod, name).to_string())));
    Some(amounts.collect::<BTreeMap<_, _>>()).filter(|amounts| !amounts.is_empty())
}

/// Returns the statuses of ephemeral containers, which are never ready.
fn ephemeral(context: Context<'_>, plan: &Plan, node: &Node, last: &PodStatus) -> Vec<ContainerStatus> {
    let row = |c: &ContainerSpec| {
        let before = last.ephemeral_container_statuses.iter().flatten().find(|s| s.name == c.name);
        let status = container(context, plan, node, Role::Ephemeral, c, before);
        ContainerStatus { ready: false, started: None, ..status }
    };
    spec::ephemeral(context.pod).iter().map(row).collect()
}

fn addresses(context: Context<'_>, node: &Node, phase: Phase, last: &PodStatus, status: &mut PodStatus) {
    let ips = if spec::host_network(context.pod) {
        node.ips.clone()
    } else {
        context.observed.sandboxes.first().filter(|s| s.ready).map(|s| s.ips.clone()).unwrap_or_default()
    };
    if !ips.is_empty() {
        status.pod_ip = ips.first().cloned();
        status.pod_ips = Some(ips.into_iter().map(|ip| PodIP { ip }).collect());
    } else if phase.is_terminal() || context.memory.removed || spec::is_deleting(context.pod) {
        status.pod_ip.clone_from(&last.pod_ip);
        status.pod_ips.clone_from(&last.pod_ips);
    }
}

fn container(
    context: Context<'_>,
    plan: &Plan,
    node: &Node,
    role: Role,
    container: &ContainerSpec,
    before: Option<&ContainerStatus>,
) -> ContainerStatus {
    let seen = context.observed.newest(&container.name);
    let Some(seen) = seen else { return absent_status(context, plan, container, before) };
    let given = || container.resources.clone().unwrap_or_default();
    let mut status = ContainerStatus {
        name: container.name.clone(),
        image: if seen.image.is_empty() {
            container.image.clone().unwrap_or_default()
        } else {
            seen.image.clone()
        },
        image_id: seen.image_id.clone(),
        container_id: Some(id_of(node, seen)),
        restart_count: i32::try_from(seen.restarts).unwrap_or(i32::MAX),
        started: Some(false),
        allocated_resources: container.resources.as_ref().and_then(|r| r.requests.clone()),
        resources: Some(
            seen.resources.clone().filter(|_| seen.state == State::Running).unwrap_or_else(given),
        ),
        user: seen.user.clone(),
        volume_mounts: mounts(container, !seen.plain_read_only),
        ..ContainerStatus::default()
    };
    let previous = context.observed.previous(&container.name).filter(|p| p.state == State::Exited);
    status.last_state = previous.map(|p| terminated(node, p)).or_else(|| {
        before.filter(|b| b.restart_count == status.restart_count).and_then(|b| b.last_state.clone())
    });
    let has_hook = container.lifecycle.as_ref().is_some_and(|hooks| hooks.post_start.is_some());
    match seen.state {
        // A container runs only once its postStart hook has returned.
        State::Running if has_hook && context.memory.is_starting(&container.name) => {
            status.state = Some(initial_state(context.pod));
        }
        State::Running => {
            let health = context.memory.health.get(&seen.id).copied().unwrap_or_default();
            status.state = Some(running(seen));
            status.started = Some(health.started);
            status.ready = health.started && health.ready && role != Role::Init;
        }
        State::Exited => {
            status.state = Some(terminated(node, seen));
            status.ready = role == Role::Init && seen.exit_code == 0;
        }
        State::Created => status.state = Some(initial_state(context.pod)),
        State::Unknown => {
            let gone = || Some(lost_state(Some(id_of(node, seen)), "The container could not be located"));
            status.state = before.and_then(|b| b.state.clone()).or_else(gone);
        }
    }
    if let Some(why) = plan.waiting.get(&container.name).filter(|_| seen.state != State::Running) {
        if seen.state == State::Exited {
            status.last_state = status.state.take();
        }
        status.state = Some(waiting_state(&why.reason.to_string(), &why.message));
        status.ready = false;
    }
    status
}

fn mounts(container: &ContainerSpec, may_recurse: bool) -> Option<Vec<VolumeMountStatus>> {
    let status = |mount: &VolumeMount| {
        let is_read_only = mount.read_only.unwrap_or(false);
        let recursive = if may_recurse && is_recursive(mount) { "Enabled" } else { "Disabled" };
        VolumeMountStatus {
            name: mount.name.clone(),
            mount_path: mount.mount_path.clone(),
            read_only: is_read_only.then_some(true),
            recursive_read_only: is_read_only.then(|| recursive.to_owned()),
            volume_status: None,
        }
    };
    container.volume_mounts.as_ref().map(|mounts| mounts.iter().map(status).collect())
}

/// Returns the status of a container that is not in the runtime, because it has not started or was removed.
fn absent_status(
    context: Context<'_>,
    plan: &Plan,
    container: &ContainerSpec,
    before: Option<&ContainerStatus>,
) -> ContainerStatus {
    let fresh = || ContainerStatus {
        name: container.name.clone(),
        image: container.image.clone().unwrap_or_default(),
        state: Some(initial_state(context.pod)),
        started: Some(false),
        volume_mounts: mounts(container, true),
        ..ContainerStatus::default()
    };
    let mut status = match before {
        Some(before) if before.container_id.is_some() => last_known_status(context, before, fresh()),
        _ => fresh(),
    };
    if let Some(why) = plan.waiting.get(&container.name) {
        status.state = Some(waiting_state(&why.reason.to_string(), &why.message));
        status.ready = false;
    }
    status
}

/// Returns the status of a previously reported container that is missing from the runtime. A terminated state
/// is preserved; a running container is reported as lost.
fn last_known_status(
    context: Context<'_>,
    before: &ContainerStatus,
    fresh: ContainerStatus,
) -> ContainerStatus {
    let state = before.state.clone().unwrap_or_default();
    if state.terminated.is_some() {
        return ContainerStatus { started: Some(false), ..before.clone() };
    }
    let message = "The container could not be located when the pod was terminated";
    let gone = lost_state(before.container_id.clone(), message);
    let base = ContainerStatus { ready: false, started: Some(false), ..before.clone() };
    if spec::is_deleting(context.pod) || context.memory.removed {
        return ContainerStatus { state: Some(gone), ..base };
    }
    if state.running.is_none() {
        return ContainerStatus { state: before.state.clone().or(fresh.state), ..base };
    }
    ContainerStatus { state: fresh.state, last_state: Some(gone), ..base }
}

fn lost_state(container_id: Option<String>, message: &str) -> ContainerState {
    let end = ContainerStateTerminated {
        reason: Some("ContainerStatusUnknown".into()),
        message: Some(message.into()),
        exit_code: 137,
        container_id,
        ..ContainerStateTerminated::default()
    };
    ContainerState { terminated: Some(end), ..ContainerState::default() }
}

fn id_of(node: &Node, container: &Container) -> String {
    format!("{}://{}", node.runtime, container.id)
}

fn running(container: &Container) -> ContainerState {
    let started_at = Some(whole_seconds(container.started_at.unwrap_or(container.created_at)));
    ContainerState { running: Some(ContainerStateRunning { started_at }), ..ContainerState::default() }
}

/// Returns the default waiting state of a container that has not started.
fn initial_state(pod: &Pod) -> ContainerState {
    waiting_state(if spec::init(pod).is_empty() { "ContainerCreating" } else { "PodInitializing" }, "")
}

fn waiting_state(reason: &str, message: &str) -> ContainerState {
    let message = &message[..message.floor_char_boundary(limits::WAITING_MESSAGE_BYTES_MAX)];
    let waiting = ContainerStateWaiting {
        reason: Some(reason.to_owned()),
        message: (!message.is_empty()).then(|| message.to_owned()),
    };
    ContainerState { waiting: Some(waiting), ..ContainerState::default() }
}

fn terminated(node: &Node, container: &Container) -> ContainerState {
    let reason = match (container.reason.as_str(), container.exit_code) {
        ("", 0) => "Completed",
        ("", _) => "Error",
        (reason, _) => reason,
    };
    let end = ContainerStateTerminated {
        container_id: Some(id_of(node, container)),
        exit_code: container.exit_code,
        reason: Some(reason.to_owned()),
        message: (!container.message.is_empty()).then(|| container.message.clone()),
        started_at: Some(whole_seconds(container.started_at.unwrap_or(Timestamp::UNIX_EPOCH))),
        finished_at: Some(whole_seconds(container.finished_at.unwrap_or(Timestamp::UNIX_EPOCH))),
        signal: None,
    };
    ContainerState { terminated: Some(end), ..ContainerState::default() }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn containers_of_a_pod_with_init_containers_wait_for_the_pod() {
        for (init, reason) in
            [(json!([]), "ContainerCreating"), (json!([{"name": "first"}]), "PodInitializing")]
        {
            let pod = json!({"spec": {"initContainers": init, "containers": [{"name": "web"}]}});
            let state = initial_state(&serde_json::from_value(pod).unwrap());
            assert_eq!(state.waiting.unwrap().reason.as_deref(), Some(reason));
        }
    }
}
