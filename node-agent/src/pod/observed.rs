//! A pod's observed state in the runtime. This is the only record of running containers, so a restarted agent
//! resumes where it left off (invariant N1).

use jiff::Timestamp;
use k8s_openapi::api::core::v1::{ContainerUser, LinuxContainerUser, ResourceRequirements};

use crate::{
    cri::{self, labels, v1},
    sys::clock::from_nanos,
};

/// A sandbox of the pod.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Sandbox {
    /// The sandbox ID.
    pub id: String,
    /// The number of earlier sandboxes of this pod.
    pub attempt: u32,
    /// Whether the sandbox is ready.
    pub ready: bool,
    /// The creation time.
    pub created_at: Timestamp,
    /// The sandbox's IP addresses. Empty for host network pods.
    pub ips: Vec<String>,
}

/// A container's lifecycle state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum State {
    /// Not started yet.
    Created,
    /// Currently running.
    Running,
    /// Terminated.
    Exited,
    /// The runtime cannot determine the state.
    Unknown,
}

/// An instance of one of the pod's containers.
#[derive(Clone, Debug, PartialEq)]
pub struct Container {
    /// The container ID.
    pub id: String,
    /// The ID of the container's sandbox.
    pub sandbox_id: String,
    /// The container name in the pod spec.
    pub name: String,
    /// The restart count of this instance.
    pub restarts: u32,
    /// How many times a `RestartAllContainers` rule had restarted the pod before this container instance was
    /// created.
    pub round: u32,
    /// The lifecycle state.
    pub state: State,
    /// The creation time.
    pub created_at: Timestamp,
    /// The start time.
    pub started_at: Option<Timestamp>,
    /// The termination time.
    pub finished_at: Option<Timestamp>,
    /// The exit code.
    pub exit_code: i32,
    /// The termination reason, such as `Completed`.
    pub reason: String,
    /// The termination message.
    pub message: String,
    /// The requested image name.
    pub image: String,
    /// The resolved image ID.
    pub image_id: String,
    /// Hash of the container spec that this instance was created from.
    pub hash: String,
    /// Whether the termination message may fall back to the log.
    pub log_fallback: bool,
    /// Whether `recursiveReadOnly: IfPossible` fell back to plain read-only mounts.
    pub plain_read_only: bool,
    /// The applied resources. `None` if the agent that started the container did not record them.
    pub resources: Option<ResourceRequirements>,
    /// The user that the container runs as.
    pub user: Option<ContainerUser>,
}

impl Container {
    /// Whether the container exited with code 0.
    pub fn succeeded(&self) -> bool {
        self.state == State::Exited && self.exit_code == 0
    }

    /// Returns the termination time, if the container has exited.
    pub fn ended_at(&self) -> Option<Timestamp> {
        (self.state == State::Exited).then(|| self.finished_at.unwrap_or(self.created_at))
    }
}

/// A pod's sandboxes and containers in the runtime, newest first.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Observed {
    /// The pod's sandboxes.
    pub sandboxes: Vec<Sandbox>,
    /// The pod's containers, across all sandboxes.
    pub containers: Vec<Container>,
}

impl Observed {
    /// Returns the newest instance of a container.
    pub fn newest(&self, name: &str) -> Option<&Container> {
        self.containers.iter().find(|c| c.name == name)
    }

    /// Returns the newest instance of a container in the given sandbox.
    pub fn newest_in(&self, sandbox_id: &str, name: &str) -> Option<&Container> {
        self.containers.iter().find(|c| c.name == name && c.sandbox_id == sandbox_id)
    }

    /// Whether a container or sandbox has this ID.
    pub fn contains(&self, id: &str) -> bool {
        self.containers.iter().any(|c| c.id == id) || self.sandboxes.iter().any(|s| s.id == id)
    }

    /// Returns the previous instance of a container.
    pub fn previous(&self, name: &str) -> Option<&Container> {
        self.containers.iter().filter(|c| c.name == name).nth(1)
    }

    /// Returns the newest sandbox if it is ready and has an IP address or uses the host network.
    pub fn usable_sandbox(&self, host_network: bool) -> Option<&Sandbox> {
        self.sandboxes.first().filter(|s| s.ready && (host_network || !s.ips.is_empty()))
    }

    /// Returns the containers that are running or in an unknown state.
    pub fn running(&self) -> impl Iterator<Item = &Container> {
        self.containers.iter().filter(|c| matches!(c.state, State::Running | State::Unknown))
    }

    /// Queries the runtime for a pod's sandboxes and containers.
    pub async fn of(runtime: &dyn cri::Runtime, uid: &str) -> cri::Result<Self> {
        let selector = || cri::Selector::from([(labels::POD_UID.to_owned(), uid.to_owned())]);
        let mut observed = Self::default();
        for listed in runtime.list_sandboxes(selector()).await? {
            if let Some(status) = if_found(runtime.sandbox_status(&listed.id).await)? {
                observed.sandboxes.push(sandbox(status));
            }
        }
        for listed in runtime.list_containers(selector()).await? {
            if let Some(status) = if_found(runtime.container_status(&listed.id).await)? {
                observed.containers.push(container(&listed, status));
            }
        }
        observed.sandboxes.sort_by_key(|s| std::cmp::Reverse((s.attempt, s.created_at)));
        // Sort by restart count first, because the clock may have been set back between instances.
        observed.containers.sort_by_key(|c| std::cmp::Reverse((c.restarts, c.created_at)));
        Ok(observed)
    }
}

/// Maps `NotFound` to `None`, for objects removed after they were listed.
fn if_found<T>(outcome: cri::Result<T>) -> cri::Result<Option<T>> {
    match outcome {
        Ok(value) => Ok(Some(value)),
        Err(e) if e.kind == cri::Kind::NotFound => Ok(None),
        Err(e) => Err(e),
    }
}

fn sandbox(status: v1::PodSandboxStatus) -> Sandbox {
    let network = status.network.unwrap_or_default();
    let more = network.additional_ips.into_iter().map(|more| more.ip);
    Sandbox {
        id: status.id,
        attempt: status.metadata.map_or(0, |m| m.attempt),
        ready: status.state == v1::PodSandboxState::SandboxReady as i32,
        created_at: from_nanos(status.created_at).unwrap_or(Timestamp::UNIX_EPOCH),
        ips: std::iter::once(network.ip).chain(more).filter(|ip| !ip.is_empty()).collect(),
    }
}

fn container(listed: &v1::Container, status: v1::ContainerStatus) -> Container {
    let annotation = |key: &str| status.annotations.get(key).cloned().unwrap_or_default();
    let metadata = status.metadata.clone().unwrap_or_default();
    let named = status.labels.get(labels::CONTAINER_NAME).cloned();
    Container {
        sandbox_id: listed.pod_sandbox_id.clone(),
        name: named.unwrap_or(metadata.name),
        restarts: annotation(labels::RESTART_COUNT).parse().unwrap_or(metadata.attempt),
        round: annotation(labels::ROUND).parse().unwrap_or(0),
        state: match v1::ContainerState::try_from(status.state) {
            Ok(v1::ContainerState::ContainerCreated) => State::Created,
            Ok(v1::ContainerState::ContainerRunning) => State::Running,
            Ok(v1::ContainerState::ContainerExited) => State::Exited,
            Ok(v1::ContainerState::ContainerUnknown) | Err(_) => State::Unknown,
        },
        created_at: from_nanos(status.created_at).unwrap_or(Timestamp::UNIX_EPOCH),
        started_at: from_nanos(status.started_at),
        finished_at: from_nanos(status.finished_at),
        exit_code: status.exit_code,
        hash: annotation(labels::HASH),
        resources: api::json::from_str(&annotation(labels::RESOURCES)).ok(),
        user: status.user.and_then(|user| user.linux).map(|user| ContainerUser {
            linux: Some(LinuxContainerUser {
                uid: user.uid,
                gid: user.gid,
                supplemental_groups: Some(user.supplemental_groups).filter(|groups| !groups.is_empty()),
            }),
        }),
        plain_read_only: status.annotations.contains_key(labels::PLAIN_READ_ONLY),
        log_fallback: annotation(labels::TERMINATION_POLICY) == "FallbackToLogsOnError",
        reason: status.reason,
        message: status.message,
        image: status.image.map(cri::image_name).unwrap_or_default(),
        image_id: if status.image_ref.is_empty() { status.image_id } else { status.image_ref },
        id: status.id,
    }
}
