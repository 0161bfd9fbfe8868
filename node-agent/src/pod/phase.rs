//! The pod's phase, computed from its containers' statuses by upstream's rules.

use k8s_openapi::api::core::v1::{ContainerStatus, Pod};

use crate::spec::{self, RestartPolicy};

/// A pod's lifecycle phase.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// Not all containers have started.
    Pending,
    /// The pod is bound to a node, and at least one container is running or will restart.
    Running,
    /// All containers exited successfully and none will restart.
    Succeeded,
    /// All containers exited and at least one failed, or the agent stopped the pod.
    Failed,
}

impl Phase {
    /// Returns the value for `status.phase`.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Pending => "Pending",
            Self::Running => "Running",
            Self::Succeeded => "Succeeded",
            Self::Failed => "Failed",
        }
    }

    /// Whether the phase is `Succeeded` or `Failed`.
    pub fn is_terminal(self) -> bool {
        matches!(self, Self::Succeeded | Self::Failed)
    }
}

/// The inputs of a pod's phase other than its container statuses.
#[derive(Clone, Copy, Debug, Default)]
pub struct Progress {
    /// Whether a regular container has been created in the current sandbox.
    pub is_initialized: bool,
    /// Whether the pod is terminating for any reason.
    pub is_stopping: bool,
    /// Whether the agent decided to stop the pod.
    pub is_stopped_by_agent: bool,
}

/// Computes the phase. A terminal `last` phase is final, but a running pod is `Pending` again while its init
/// containers run again.
pub fn of(
    pod: &Pod,
    init: &[ContainerStatus],
    regular: &[ContainerStatus],
    progress: Progress,
    last: Option<&str>,
) -> Phase {
    match last {
        Some("Succeeded") => return Phase::Succeeded,
        Some("Failed") => return Phase::Failed,
        _ if progress.is_stopped_by_agent && !init.iter().chain(regular).any(is_running) => {
            return Phase::Failed;
        }
        _ => {}
    }
    let counts = Counts::of(pod, regular);
    let is_sidecar_running =
        spec::init(pod).iter().zip(init).any(|(c, status)| spec::is_sidecar(c) && is_running(status));
    let has_outcome = progress.is_stopping && counts.running + counts.stopped > 0;
    match initialization(pod, init, progress) {
        Initialization::Failed => Phase::Failed,
        Initialization::Pending if !has_outcome => Phase::Pending,
        Initialization::Pending | Initialization::Done => {
            from_counts(&counts, is_sidecar_running, progress.is_stopping)
        }
    }
}

/// Returns the phase of a pod that cannot be reported as terminal yet, because a container still runs or may
/// start regardless of its restart policy.
pub fn interrupted_phase(last: Option<&str>) -> Phase {
    let later = [Phase::Running, Phase::Succeeded, Phase::Failed];
    later.into_iter().find(|phase| last == Some(phase.as_str())).unwrap_or(Phase::Pending)
}

fn is_running(status: &ContainerStatus) -> bool {
    status.state.as_ref().is_some_and(|state| state.running.is_some())
}

enum Initialization {
    Done,
    Pending,
    Failed,
}

fn initialization(pod: &Pod, init: &[ContainerStatus], progress: Progress) -> Initialization {
    let mut outcome = Initialization::Done;
    for (container, status) in spec::init(pod).iter().zip(init) {
        let is_sidecar = spec::is_sidecar(container);
        let has_ended_before = status.last_state.as_ref().is_some_and(|state| state.terminated.is_some());
        let is_pending = match status.state.as_ref().and_then(|state| state.terminated.as_ref()) {
            Some(end)
                if !is_sidecar
                    && end.exit_code != 0
                    && !spec::restarts_after(pod, container, end.exit_code) =>
            {
                return Initialization::Failed;
            }
            Some(_) => false,
            None if is_sidecar && (progress.is_initialized || status.started == Some(true)) => false,
            None => is_running(status) || !has_ended_before,
        };
        if is_pending {
            outcome = Initialization::Pending;
        }
    }
    outcome
}

#[derive(Default)]
struct Counts {
    waiting: usize,
    running: usize,
    stopped: usize,
    succeeded: usize,
    /// The number of stopped containers that will restart.
    restarting: usize,
}

impl Counts {
    fn of(pod: &Pod, statuses: &[ContainerStatus]) -> Self {
        let mut counts = Self::default();
        for (container, status) in spec::regular(pod).iter().zip(statuses) {
            let state = status.state.clone().unwrap_or_default();
            let ended_before = status.last_state.as_ref().and_then(|s| s.terminated.as_ref());
            let restarts = |exit_code| spec::restarts_after(pod, container, exit_code);
            match (state.running, state.terminated, ended_before) {
                (Some(_), _, _) => counts.running += 1,
                (None, Some(end), _) => {
                    counts.restarting += usize::from(restarts(end.exit_code));
                    counts.stopped += 1;
                    counts.succeeded += usize::from(end.exit_code == 0);
                }
                (None, None, Some(end)) => {
                    let may = spec::restart_policy(pod, container) != RestartPolicy::Never;
                    counts.restarting += usize::from(may || restarts(end.exit_code));
                    counts.stopped += 1;
                }
                (None, None, None) => counts.waiting += 1,
            }
        }
        counts
    }
}

fn from_counts(counts: &Counts, is_sidecar_running: bool, stopping: bool) -> Phase {
    if counts.waiting > 0 {
        Phase::Pending
    } else if counts.running > 0 || is_sidecar_running {
        Phase::Running
    } else if counts.stopped == 0 {
        Phase::Pending
    } else if counts.restarting > 0 && !stopping {
        Phase::Running
    } else if counts.succeeded == counts.stopped {
        Phase::Succeeded
    } else {
        Phase::Failed
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::{Phase, Progress, of};

    const RUN: &str = "running";
    const WAIT: &str = "waiting";
    const AGAIN: &str = "waiting after an end";

    fn status(state: &str) -> Value {
        let end = |code: i32| json!({"terminated": {"exitCode": code}});
        let (state, last) = match state {
            RUN => (json!({"running": {}}), json!({})),
            WAIT => (json!({"waiting": {}}), json!({})),
            AGAIN => (json!({"waiting": {}}), end(1)),
            code => (end(code.parse().unwrap()), json!({})),
        };
        json!({"name": "c", "image": "", "imageID": "", "ready": false, "restartCount": 0, "state": state,
            "lastState": last})
    }

    fn phase(policy: &str, init: &[&str], regular: &[&str], last: &str) -> Phase {
        let container = json!({"name": "c"});
        let pod = serde_json::from_value(json!({"metadata": {}, "spec": {
            "restartPolicy": policy,
            "initContainers": vec![container.clone(); init.len()],
            "containers": vec![container; regular.len()],
        }}))
        .unwrap();
        let decode = |states: &[&str]| {
            states.iter().map(|s| serde_json::from_value(status(s)).unwrap()).collect::<Vec<_>>()
        };
        of(&pod, &decode(init), &decode(regular), Progress::default(), Some(last))
    }

    #[test]
    fn phases_follow_upstreams_table() {
        use Phase::{Failed, Pending, Running, Succeeded};
        let table: &[(&str, &[&str], &[&str], Phase)] = &[
            ("Always", &[], &[WAIT], Pending),
            ("Always", &[], &[RUN], Running),
            ("Always", &[], &[RUN, WAIT], Pending),
            ("Always", &[], &[RUN, "1"], Running),
            ("Always", &[], &["0"], Running),
            ("Always", &[], &[AGAIN], Running),
            ("OnFailure", &[], &["0"], Succeeded),
            ("OnFailure", &[], &["0", "1"], Running),
            ("Never", &[], &["0", "0"], Succeeded),
            ("Never", &[], &["0", "1"], Failed),
            ("Never", &[], &[RUN, "1"], Running),
            ("Always", &[RUN], &[WAIT], Pending),
            ("Always", &["1"], &[WAIT], Pending),
            ("Never", &["1"], &[WAIT], Failed),
            ("Never", &["0"], &[WAIT], Pending),
            ("Never", &["0"], &[RUN], Running),
        ];
        for (policy, init, regular, expected) in table {
            assert_eq!(phase(policy, init, regular, "Pending"), *expected, "{policy} {init:?} {regular:?}");
        }
    }

    #[test]
    fn only_terminal_phases_are_final() {
        assert_eq!(phase("Always", &[], &[RUN], "Failed"), Phase::Failed);
        assert_eq!(phase("Never", &[], &["1"], "Succeeded"), Phase::Succeeded);
        assert_eq!(phase("Always", &[RUN], &["255"], "Running"), Phase::Pending);
    }
}
