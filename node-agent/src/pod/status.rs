//! Computes pod status as a pure function of the plan and its inputs.
//!
//! Rules and messages match the kubelet's `convertToAPIContainerStatuses`: a container awaiting a restart
//! reports a waiting reason, with its last termination in `lastState`.

use client::clock::whole_seconds;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{
    Container as ContainerSpec, ContainerState, ContainerStateRunning, ContainerStateTerminated,
    ContainerStateWaiting, ContainerStatus, HostIP, Pod, PodIP, PodStatus, ResourceRequirements, VolumeMount,
    VolumeMountStatus,
};

use super::{
    conditions,
    observed::{Container, State},
    phase::{self, Phase},
    plan::{Context, KILLED_EXIT_CODE, Key, Plan},
    resources,
};
use crate::{
    limits,
    spec::{self, Role, has_ended},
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

/// Computes the status.
pub fn generate(context: Context<'_>, plan: &Plan, node: &Node) -> PodStatus {
    let Context { pod, last, .. } = context;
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
    let mut ephemeral = ephemeral(context, plan, node);
    let stop = context.memory.stopped.as_ref().or(plan.stop.as_ref());
    // A rejected pod has no container statuses, not even waiting ones.
    let is_refused = (stop.is_some() || has_ended(last))
        && context.observed.containers.is_empty()
        && last.container_statuses.is_none();
    let phase = current_phase(context, plan, &init, &regular);
    if phase.is_terminal() {
        terminate_waiting(pod, last, &mut init, &mut regular);
    }
    let message_bytes_max =
        limits::POD_TERMINATION_MESSAGES_BYTES_MAX / (init.len() + regular.len() + ephemeral.len()).max(1);
    for row in init.iter_mut().chain(&mut regular).chain(&mut ephemeral) {
        // The kubelet always writes `lastState`, and clients that read plain JSON rely on the key.
        row.last_state.get_or_insert_default();
        let states = row.state.iter_mut().chain(&mut row.last_state);
        for message in states.filter_map(|state| state.terminated.as_mut()?.message.as_mut()) {
            message.truncate(message.floor_char_boundary(message_bytes_max));
        }
    }
    let totals = resources::totals(pod);
    let mut status = PodStatus {
        phase: Some(phase.as_str().to_owned()),
        qos_class: Some(resources::qos(pod).as_str().to_owned()),
        allocated_resources: totals.requests.clone().filter(|_| !is_refused),
        resources: (!is_refused).then(|| applied(context, plan, totals)),
        observed_generation: pod.metadata.generation,
        start_time: last.start_time.clone().or_else(|| Some(whole_seconds(context.now))),
        host_ip: node.ips.first().cloned(),
        host_ips: Some(node.ips.iter().map(|ip| HostIP { ip: ip.clone() }).collect()),
        init_container_statuses: (!init.is_empty() && !is_refused).then_some(init),
        container_statuses: (!is_refused).then_some(regular),
        ephemeral_container_statuses: (!ephemeral.is_empty()).then_some(ephemeral),
        ..PodStatus::default()
    };
    if phase.is_terminal() {
        let earlier = [last, spec::status(pod)].into_iter().find(|s| has_ended(s) && s.reason.is_some());
        status.reason = stop.map(|s| s.reason.clone()).or_else(|| earlier?.reason.clone());
        status.message = stop.map(|s| s.message.clone()).or_else(|| earlier?.message.clone());
    }
    addresses(context, plan, node, &mut status);
    status.conditions = Some(conditions::of(context, plan, &status));
    // The messages of the conditions use the order of the spec, so sort last.
    for rows in status.container_statuses.iter_mut().chain(&mut status.ephemeral_container_statuses) {
        rows.sort_by(|a, b| a.name.cmp(&b.name));
    }
    if is_refused {
        (status.host_ip, status.host_ips, status.pod_ip, status.pod_ips) = (None, None, None, None);
        status
            .conditions
            .get_or_insert_default()
            .retain(|condition| condition.type_ == conditions::DISRUPTED);
    }
    status
}

fn current_phase(
    context: Context<'_>,
    plan: &Plan,
    init: &[ContainerStatus],
    regular: &[ContainerStatus],
) -> Phase {
    let Context { pod, observed, memory, last, .. } = context;
    let is_in_sandbox = |c: &ContainerSpec| {
        observed.sandboxes.first().is_some_and(|s| observed.newest_in(&s.id, &c.name).is_some())
    };
    let progress = phase::Progress {
        is_initialized: spec::regular(pod).iter().any(is_in_sandbox),
        is_stopping: plan.stopping,
        is_stopped_by_agent: memory.stopped.is_some() || plan.stop.is_some(),
    };
    let stored = spec::status(pod).phase.as_deref();
    match phase::of(pod, init, regular, progress, last.phase.as_deref()) {
        // A terminal phase in the API is final, even if another writer set it while containers run.
        _ if stored == Some("Succeeded") => Phase::Succeeded,
        _ if stored == Some("Failed") => Phase::Failed,
        // The deleted pod has been torn down, so containers that have not started never will. Report a
        // terminal phase, because the Job controller waits for one.
        phase if plan.finished && spec::is_deleting(pod) && !phase.is_terminal() => Phase::Failed,
        phase
            if phase.is_terminal()
                && (plan.interrupted || may_still_run(context) || is_releasing(context, plan)) =>
        {
            phase::interrupted_phase(last.phase.as_deref())
        }
        phase => phase,
    }
}

/// Whether a stopping pod still holds its address, host ports or ResourceClaims, which a terminal phase
/// offers to other pods. A sandbox that cannot be stopped does not keep the pod's controller waiting.
fn is_releasing(Context { observed, memory, .. }: Context<'_>, plan: &Plan) -> bool {
    let is_awaited = |id: &String| {
        !memory.has_stopped(id) && memory.due.failures(&Key::StopSandbox(id.clone())) < limits::KILL_ATTEMPTS
    };
    plan.stopping
        && !plan.finished
        && (memory.holds_claims || observed.sandboxes.iter().any(|s| is_awaited(&s.id)))
}

/// Reports the containers that a terminal pod was trying to start as lost, because a Job's failure policy
/// needs an exit code. Containers whose turn never came remain waiting.
fn terminate_waiting(
    pod: &Pod,
    last: &PodStatus,
    init: &mut [ContainerStatus],
    regular: &mut [ContainerStatus],
) {
    let is_waiting = |row: &ContainerStatus| row.state.as_ref().is_some_and(|state| state.waiting.is_some());
    let has_run = |row: &ContainerStatus| {
        !is_waiting(row) || row.last_state.as_ref().is_some_and(|s| s.terminated.is_some())
    };
    let is_initialized = conditions::is_initialized(last)
        || regular.iter().any(has_run)
        || spec::init(pod).last().zip(init.last()).is_none_or(|(c, row)| !spec::is_sidecar(c) && row.ready);
    let reached = init.iter().rposition(has_run).unwrap_or(0) + 1;
    for row in init.iter_mut().take(reached).chain(regular.iter_mut().filter(|_| is_initialized)) {
        if is_waiting(row) {
            row.state = Some(lost_state(row.container_id.clone()));
        }
    }
}

/// Whether a container is running, or its start is in progress, or has timed out and can take effect until
/// its sandbox stops. A terminal phase frees the pod's resources and ends its right to a grace period.
pub(super) fn may_still_run(Context { observed, memory, .. }: Context<'_>) -> bool {
    let mut live = observed.sandboxes.iter().filter(|s| !memory.has_stopped(&s.id));
    observed.running().next().is_some()
        || memory.is_starting_any()
        || live.any(|s| observed.containers.iter().any(|c| c.state == State::Created && c.sandbox_id == s.id))
}

/// Returns the resources that apply to the pod as a whole, given the totals of its allocation.
fn applied(context: Context<'_>, plan: &Plan, totals: ResourceRequirements) -> ResourceRequirements {
    let before_resize = || context.last.resources.clone().filter(|_| plan.resizing);
    context.memory.resize.pod_level.clone().or_else(before_resize).unwrap_or(totals)
}

/// Keeps the first address of each IP family. The family of `primary`, or else of the first address, leads.
pub fn one_per_family(mut ips: Vec<String>, primary: Option<&str>) -> Vec<String> {
    let is_v6 = primary.or(ips.first().map(String::as_str)).is_some_and(|ip| ip.contains(':'));
    ips.sort_by_key(|ip| ip.contains(':') != is_v6);
    ips.dedup_by_key(|ip| ip.contains(':'));
    ips
}

/// Returns the statuses of ephemeral containers, which are never ready.
fn ephemeral(context: Context<'_>, plan: &Plan, node: &Node) -> Vec<ContainerStatus> {
    let row = |c: &ContainerSpec| {
        let before = context.last.ephemeral_container_statuses.iter().flatten().find(|s| s.name == c.name);
        let status = container(context, plan, node, Role::Ephemeral, c, before);
        ContainerStatus { ready: false, started: None, ..status }
    };
    spec::ephemeral(context.pod).iter().map(row).collect()
}

fn addresses(context: Context<'_>, plan: &Plan, node: &Node, status: &mut PodStatus) {
    let ips = if spec::host_network(context.pod) {
        node.ips.clone()
    } else {
        context.observed.sandboxes.first().filter(|s| s.ready).map(|s| s.ips.clone()).unwrap_or_default()
    };
    if !ips.is_empty() {
        status.pod_ip = ips.first().cloned();
        status.pod_ips = Some(ips.into_iter().map(|ip| PodIP { ip }).collect());
    } else if plan.stopping || has_ended(status) {
        status.pod_ip.clone_from(&context.last.pod_ip);
        status.pod_ips.clone_from(&context.last.pod_ips);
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
    let Some(seen) = seen else { return absent_status(context, plan, role, container, before) };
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
        let before = before?;
        let is_replaced = before.container_id != status.container_id;
        let end = before.state.clone().filter(|state| is_replaced && state.terminated.is_some());
        end.or_else(|| before.last_state.clone())
    });
    if let Some(before) = before.filter(|before| before.container_id == status.container_id) {
        status.restart_count = status.restart_count.max(before.restart_count);
    }
    match seen.state {
        State::Running if context.memory.awaits_hook(container) => {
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
            status.state = Some(lost_state(status.container_id.clone()));
            status.restart_count = i32::try_from(seen.restarts).unwrap_or(i32::MAX).saturating_add(1);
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
    role: Role,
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
    let end = status.state.clone().filter(|state| state.terminated.is_some());
    let has_begun = |c: &ContainerSpec| context.observed.newest(&c.name).is_some();
    if let Some(why) = plan.waiting.get(&container.name) {
        status.last_state = end.or(status.last_state.take());
        status.state = Some(waiting_state(&why.reason.to_string(), &why.message));
        status.ready = false;
    } else if role == Role::Init && end.is_none() && spec::regular(context.pod).iter().any(has_begun) {
        let end = ContainerStateTerminated {
            reason: Some("Completed".into()),
            message: Some(
                "The runtime has no record of the init container, but the pod was initialized".into(),
            ),
            ..ContainerStateTerminated::default()
        };
        status.state = Some(ContainerState { terminated: Some(end), ..ContainerState::default() });
        status.ready = true;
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
    let gone = lost_state(before.container_id.clone());
    let base = ContainerStatus { ready: false, started: Some(false), ..before.clone() };
    if spec::is_deleting(context.pod) || context.memory.removed {
        return ContainerStatus { state: Some(gone), ..base };
    }
    if state.running.is_none() {
        return ContainerStatus { state: before.state.clone().or(fresh.state), ..base };
    }
    ContainerStatus { state: fresh.state, last_state: Some(gone), ..base }
}

fn lost_state(container_id: Option<String>) -> ContainerState {
    let end = ContainerStateTerminated {
        reason: Some("ContainerStatusUnknown".into()),
        message: Some("The container could not be located when the pod was terminated".into()),
        exit_code: KILLED_EXIT_CODE,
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

    #[test]
    fn there_is_one_address_of_each_family() {
        let all = || ["10.0.0.2", "10.0.0.3", "fd00::2", "fd00::3"].map(String::from).to_vec();
        assert_eq!(one_per_family(all(), Some("fd00::1")), ["fd00::2", "10.0.0.2"]);
        assert_eq!(one_per_family(all(), None), ["10.0.0.2", "fd00::2"]);
    }
}
