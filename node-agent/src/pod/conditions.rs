//! Computes the pod conditions that the agent owns. Other conditions (readiness gates, the scheduler's
//! `PodScheduled`) are only read.

use client::clock::whole_seconds;
use k8s_openapi::api::core::v1::{ContainerStatus, Pod, PodCondition, PodStatus};

use super::plan::{Context, Plan};
use crate::spec::{self, Role, has_ended};

/// Types of the conditions the agent writes.
pub const OWNED: [&str; 5] =
    ["PodReadyToStartContainers", "Initialized", "Ready", "ContainersReady", "PodScheduled"];

/// Agent-owned condition types that are present only while true.
pub const TRANSIENT: [&str; 2] = ["PodResizePending", "PodResizeInProgress"];
/// The condition set when the agent disrupts a pod. Other components also set it, with their own reasons.
pub const DISRUPTED: &str = "DisruptionTarget";
/// The condition reason for a pod that the agent stops.
pub const TERMINATION: &str = "TerminationByKubelet";
/// The condition type for pods with a `RestartAllContainers` rule.
pub const RESTARTING: &str = "AllContainersRestarting";

struct Verdict {
    holds: bool,
    reason: &'static str,
    message: String,
}

impl Verdict {
    fn yes() -> Self {
        Self { holds: true, reason: "", message: String::new() }
    }

    fn no(reason: &'static str, message: String) -> Self {
        Self { holds: false, reason, message }
    }
}

/// Computes the conditions for an otherwise complete status.
pub fn of(context: Context<'_>, plan: &Plan, status: &PodStatus) -> Vec<PodCondition> {
    let pod = context.pod;
    let containers_ready = containers_ready(pod, status);
    let ready = match &context.memory.stopped {
        // The pod has no deletion timestamp, so only this condition removes it from its Services in time.
        Some(stop) if containers_ready.holds && stop.not_before.is_some() => {
            Verdict::no(TERMINATION, stop.message.clone())
        }
        _ => ready(pod, &containers_ready),
    };
    let verdicts =
        [sandbox(context), initialized(pod, status, context.last), ready, containers_ready, Verdict::yes()];
    let condition = |(r#type, verdict): (&str, Verdict)| condition(context, r#type, verdict);
    let transient = TRANSIENT.into_iter().chain([DISRUPTED]).zip(transient(context, plan, status));
    let transient = transient.filter_map(|(r#type, verdict)| Some((r#type, verdict?)));
    let restarting = spec::may_restart_all(pod).then(|| (RESTARTING, restarting(plan, status)));
    let mut all: Vec<PodCondition> =
        OWNED.into_iter().zip(verdicts).chain(transient).chain(restarting).map(condition).collect();
    for resize in all.iter_mut().filter(|c| TRANSIENT.contains(&c.type_.as_str())) {
        date_resize(context, resize);
    }
    all
}

/// Sets the generation and the times of a resize condition.
fn date_resize(context: Context<'_>, resize: &mut PodCondition) {
    let before = context.last.conditions.iter().flatten().find(|c| c.type_ == resize.type_);
    match (&context.memory.resize.pending, before) {
        // Report the pod generation that first requested the resize, even if later generations request the
        // same resources.
        (Some(requested), _) if resize.type_ == TRANSIENT[0] => {
            resize.observed_generation = requested.generation
        }
        // The resize in progress is not the one that the newest generation requests.
        (Some(_), Some(before)) => resize.observed_generation = before.observed_generation,
        _ => {}
    }
    let now = Some(whole_seconds(context.now));
    if before.is_some_and(|before| before.reason != resize.reason) {
        resize.last_transition_time.clone_from(&now);
    }
    // The probe time advances only with another change, which saves writes.
    resize.last_probe_time = before.and_then(|before| before.last_probe_time.clone());
    if before != Some(&*resize) {
        resize.last_probe_time = now;
    }
}

/// Evaluates the [`TRANSIENT`] conditions in order, followed by [`DISRUPTED`].
fn transient(context: Context<'_>, plan: &Plan, status: &PodStatus) -> [Option<Verdict>; 3] {
    let memory = context.memory;
    let holds = |reason, message| Verdict { holds: true, reason, message };
    if has_ended(status) {
        let disrupted = memory.stopped.as_ref().filter(|stop| stop.is_disruption);
        return [None, None, disrupted.map(|stop| holds(TERMINATION, stop.message.clone()))];
    }
    let pending = memory
        .resize
        .pending
        .as_ref()
        .map(|requested| holds(requested.reason.as_str(), requested.message.clone()));
    let resizing = plan.resizing.then(|| match &memory.resize.error {
        Some(why) => holds("Error", why.clone()),
        None => Verdict::yes(),
    });
    [pending, resizing, None]
}

fn restarting(plan: &Plan, status: &PodStatus) -> Verdict {
    match status.phase.as_deref() {
        Some("Succeeded") => Verdict::no("PodCompleted", String::new()),
        Some("Failed") => Verdict::no("PodFailed", String::new()),
        _ if plan.restarting_all => Verdict {
            holds: true,
            reason: "RestartAllContainersStarted",
            message: "container exited with restart policy rule".to_owned(),
        },
        _ => Verdict::no("", String::new()),
    }
}

/// Whether the Ready condition is true.
pub fn is_ready(status: &PodStatus) -> bool {
    status.conditions.iter().flatten().any(|c| c.type_ == "Ready" && c.status == "True")
}

/// Whether the Initialized condition is true, which it then remains.
pub(super) fn is_initialized(status: &PodStatus) -> bool {
    status.conditions.iter().flatten().any(|c| c.type_ == "Initialized" && c.status == "True")
}

fn condition(context: Context<'_>, r#type: &str, verdict: Verdict) -> PodCondition {
    let status = if verdict.holds { "True" } else { "False" };
    let before = context.last.conditions.iter().flatten().find(|c| c.type_ == r#type);
    let since = before.filter(|c| c.status == status).and_then(|c| c.last_transition_time.clone());
    PodCondition {
        type_: r#type.to_owned(),
        status: status.to_owned(),
        reason: (!verdict.reason.is_empty()).then(|| verdict.reason.to_owned()),
        message: (!verdict.message.is_empty()).then_some(verdict.message),
        last_transition_time: since.or_else(|| Some(whole_seconds(context.now))),
        last_probe_time: None,
        observed_generation: context.pod.metadata.generation,
    }
}

fn sandbox(context: Context<'_>) -> Verdict {
    match context.observed.usable_sandbox(spec::host_network(context.pod)) {
        Some(_) => Verdict::yes(),
        None => Verdict::no("", String::new()),
    }
}

fn names<'a>(statuses: impl Iterator<Item = &'a ContainerStatus>) -> String {
    let names: Vec<&str> = statuses.map(|s| s.name.as_str()).collect();
    format!("[{}]", names.join(" "))
}

fn initialized(pod: &Pod, status: &PodStatus, last: &PodStatus) -> Verdict {
    if status.phase.as_deref() == Some("Succeeded") {
        return Verdict { holds: true, reason: "PodCompleted", message: String::new() };
    }
    let rows = status.init_container_statuses.as_deref().unwrap_or(&[]);
    let begun = status.container_statuses.iter().flatten().any(|s| s.container_id.is_some());
    let incomplete = |s: &&ContainerStatus| match spec::container(pod, &s.name) {
        Some((Role::Sidecar, _)) => !s.started.unwrap_or(false) && !begun,
        _ => !s.ready && !begun,
    };
    let left: Vec<&ContainerStatus> = rows.iter().filter(incomplete).collect();
    if left.is_empty() || is_initialized(last) {
        return Verdict::yes();
    }
    let message = format!("containers with incomplete status: {}", names(left.into_iter()));
    Verdict::no("ContainersNotInitialized", message)
}

fn containers_ready(pod: &Pod, status: &PodStatus) -> Verdict {
    match status.phase.as_deref() {
        Some("Succeeded") => return Verdict::no("PodCompleted", String::new()),
        Some("Failed") => return Verdict::no("PodFailed", String::new()),
        _ => {}
    }
    let sidecar = |s: &&ContainerStatus| matches!(spec::container(pod, &s.name), Some((Role::Sidecar, _)));
    let sidecars = status.init_container_statuses.iter().flatten().filter(sidecar);
    let rows = sidecars.chain(status.container_statuses.iter().flatten());
    let unready: Vec<&ContainerStatus> = rows.filter(|s| !s.ready).collect();
    if unready.is_empty() {
        return Verdict::yes();
    }
    let message = format!("containers with unready status: {}", names(unready.into_iter()));
    Verdict::no("ContainersNotReady", message)
}

fn ready(pod: &Pod, containers: &Verdict) -> Verdict {
    if !containers.holds {
        return Verdict::no(containers.reason, containers.message.clone());
    }
    let present = spec::status(pod).conditions.as_deref().unwrap_or(&[]);
    let mut missing = Vec::new();
    for gate in spec::of(pod).readiness_gates.iter().flatten() {
        let name = &gate.condition_type;
        match present.iter().find(|c| c.type_ == *name) {
            None => missing
                .push(format!("corresponding condition of pod readiness gate {name:?} does not exist.")),
            Some(c) if c.status != "True" => {
                missing.push(format!(
                    "the status of pod readiness gate {name:?} is not \"True\", but {}",
                    c.status
                ));
            }
            Some(_) => {}
        }
    }
    if missing.is_empty() {
        Verdict::yes()
    } else {
        Verdict::no("ReadinessGatesNotReady", missing.join(", "))
    }
}
