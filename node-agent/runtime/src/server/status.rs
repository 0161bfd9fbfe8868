//! Converts sandboxes and containers to CRI status types.

use std::collections::HashMap;

use proto::cri::{
    ContainerEventResponse, ContainerEventType, ContainerFilter, ContainerResources, ContainerState,
    ContainerStatus, ContainerUser, ImageSpec, LinuxContainerUser, LinuxPodSandboxStatus, Namespace, PodIp,
    PodSandbox, PodSandboxFilter, PodSandboxNetworkStatus, PodSandboxState, PodSandboxStatus,
};

use super::container::Container;
use super::sandbox::Sandbox;
use super::{Runtime, now_ns};
use crate::limits::LISTED_METADATA_BYTES_MAX;
use crate::shim::protocol::{Phase, State};

/// The labels by which an agent finds the pod of a sandbox.
const POD_LABELS: [&str; 3] =
    ["io.kubernetes.pod.uid", "io.kubernetes.pod.name", "io.kubernetes.pod.namespace"];

impl Sandbox {
    fn cri_state(&self) -> PodSandboxState {
        if self.is_ready() { PodSandboxState::SandboxReady } else { PodSandboxState::SandboxNotready }
    }

    /// Returns the sandbox's entry for `ListPodSandbox`.
    pub fn summary(&self) -> PodSandbox {
        let record = self.record.lock().clone();
        PodSandbox {
            id: self.id.clone(),
            metadata: self.config.metadata.clone(),
            state: self.cri_state().into(),
            created_at: record.created_ns,
            labels: listed(&self.config.labels),
            annotations: listed(&self.config.annotations),
            runtime_handler: record.handler,
        }
    }

    /// Returns the sandbox's CRI status.
    pub fn status(&self) -> PodSandboxStatus {
        let record = self.record.lock().clone();
        // The addresses of a stopped sandbox may belong to another pod by now.
        let mut addresses = record.addresses.iter().filter(|_| !record.stopped).map(ToString::to_string);
        let network = PodSandboxNetworkStatus {
            ip: addresses.next().unwrap_or_default(),
            additional_ips: addresses.map(|ip| PodIp { ip }).collect(),
        };
        let security = self.config.linux.as_ref().and_then(|linux| linux.security_context.as_ref());
        let options = security.and_then(|security| security.namespace_options.clone());
        PodSandboxStatus {
            id: self.id.clone(),
            metadata: self.config.metadata.clone(),
            state: self.cri_state().into(),
            created_at: record.created_ns,
            network: Some(network),
            linux: Some(LinuxPodSandboxStatus { namespaces: Some(Namespace { options }) }),
            labels: self.config.labels.clone(),
            annotations: self.config.annotations.clone(),
            runtime_handler: record.handler,
        }
    }

    /// Whether the sandbox matches a list filter.
    pub fn matches(&self, filter: &PodSandboxFilter) -> bool {
        self.id.starts_with(&filter.id)
            && filter.state.as_ref().is_none_or(|state| state.state == self.cri_state() as i32)
            && has_labels(&self.config.labels, &filter.label_selector)
    }
}

impl Container {
    fn cri_state(&self) -> ContainerState {
        match self.state.borrow().as_ref().map(|state| state.phase) {
            Some(Phase::Created) => ContainerState::ContainerCreated,
            Some(Phase::Running) => ContainerState::ContainerRunning,
            Some(Phase::Exited) => ContainerState::ContainerExited,
            None => ContainerState::ContainerUnknown,
        }
    }

    /// Returns the container's entry for `ListContainers`.
    pub fn summary(&self) -> proto::cri::Container {
        proto::cri::Container {
            id: self.id.clone(),
            pod_sandbox_id: self.sandbox.clone(),
            metadata: self.config.metadata.clone(),
            image: self.config.image.clone(),
            image_ref: self.record.image_ref.clone(),
            state: self.cri_state().into(),
            created_at: self.record.created_ns,
            labels: listed(&self.config.labels),
            annotations: listed(&self.config.annotations),
            image_id: self.record.image_id.clone(),
        }
    }

    /// Returns the container's CRI status.
    pub fn status(&self) -> ContainerStatus {
        let state = self.state.borrow().clone();
        let exited = state.as_ref().filter(|state| state.phase == Phase::Exited);
        let linux = self.config.linux.clone().unwrap_or_default();
        let user = &self.record.user;
        ContainerStatus {
            id: self.id.clone(),
            metadata: self.config.metadata.clone(),
            state: self.cri_state().into(),
            created_at: self.record.created_ns,
            started_at: state.as_ref().map_or(0, |state| state.started_ns),
            finished_at: exited.map_or(0, |state| state.finished_ns),
            exit_code: exited.map_or(0, |state| state.exit_code),
            image: self.config.image.clone().map(|image| {
                if image.user_specified_image.is_empty() {
                    ImageSpec { user_specified_image: image.image.clone(), ..image }
                } else {
                    image
                }
            }),
            image_ref: self.record.image_ref.clone(),
            reason: exited.map(reason).unwrap_or_default().into(),
            message: exited.and_then(|state| state.start_error.clone()).unwrap_or_default(),
            labels: self.config.labels.clone(),
            annotations: self.config.annotations.clone(),
            mounts: self.config.mounts.clone(),
            log_path: self
                .record
                .log_path
                .as_ref()
                .map(|path| path.display().to_string())
                .unwrap_or_default(),
            resources: Some(ContainerResources {
                linux: self.resources.lock().clone().or(linux.resources),
                ..ContainerResources::default()
            }),
            image_id: self.record.image_id.clone(),
            user: Some(ContainerUser {
                linux: Some(LinuxContainerUser {
                    uid: user.uid.into(),
                    gid: user.gid.into(),
                    supplemental_groups: user.groups.iter().map(|group| i64::from(*group)).collect(),
                }),
            }),
        }
    }

    /// Returns the `info` map of a verbose status.
    pub fn details(&self) -> HashMap<String, String> {
        let spec = crate::sys::files::read_json::<serde_json::Value>(&self.directory.join("config.json"));
        let state = self.state.borrow();
        let pid = state.as_ref().map_or(0, |state| state.pid);
        let details = serde_json::json!({
            "pid": pid, "cgroup": self.record.cgroup, "directory": self.directory,
            "sandboxID": self.sandbox, "runtimeSpec": spec.ok(),
        });
        HashMap::from([("info".to_string(), details.to_string())])
    }

    /// Whether the container matches a list filter.
    pub fn matches(&self, filter: &ContainerFilter) -> bool {
        self.id.starts_with(&filter.id)
            && self.sandbox.starts_with(&filter.pod_sandbox_id)
            && filter.state.as_ref().is_none_or(|state| state.state == self.cri_state() as i32)
            && has_labels(&self.config.labels, &filter.label_selector)
    }
}

/// Returns the termination reason that the kubelet expects.
fn reason(state: &State) -> &'static str {
    match (state.exit_code, state.oom_killed) {
        _ if state.start_error.is_some() => "StartError",
        _ if state.is_lost => "Unknown",
        (_, true) => "OOMKilled",
        (0, false) => "Completed",
        (_, false) => "Error",
    }
}

/// Returns the labels or annotations that fit in an entry of a list: [`POD_LABELS`], then the shortest others.
pub(super) fn listed(all: &HashMap<String, String>) -> HashMap<String, String> {
    // The encoding takes up to this many bytes for each pair.
    const FRAMING_BYTES: usize = 9;
    let size = |key: &str, value: &str| key.len() + value.len() + FRAMING_BYTES;
    let mut pairs: Vec<_> = all.iter().collect();
    pairs.sort_unstable_by_key(|&(key, value)| (!POD_LABELS.contains(&key.as_str()), size(key, value), key));
    let mut total = 0;
    let fitting = pairs.into_iter().take_while(|&(key, value)| {
        total += size(key, value);
        total <= LISTED_METADATA_BYTES_MAX
    });
    fitting.map(|(key, value)| (key.clone(), value.clone())).collect()
}

/// Whether `labels` contains every entry of `selector`.
pub fn has_labels(labels: &HashMap<String, String>, selector: &HashMap<String, String>) -> bool {
    selector.iter().all(|(key, value)| labels.get(key) == Some(value))
}

impl Runtime {
    /// Publishes a CRI event for the container `id`, or for the sandbox itself if `id` equals `sandbox`.
    pub(super) fn publish_event(&self, id: &str, sandbox: &str, kind: ContainerEventType) {
        if self.events.receiver_count() == 0 {
            return;
        }
        let status = self.sandbox(sandbox).ok().map(|sandbox| sandbox.status());
        let event = ContainerEventResponse {
            container_id: id.into(),
            container_event_type: kind.into(),
            created_at: now_ns(),
            pod_sandbox_status: status,
            containers_statuses: self
                .containers_of(sandbox)
                .iter()
                .map(|container| container.status())
                .collect(),
        };
        // The last subscriber may have just disconnected.
        let _ = self.events.send(event);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn termination_reasons_match_containerd() {
        for (exit_code, oom_killed, is_lost, expected) in [
            (0, false, false, "Completed"),
            (0, true, false, "OOMKilled"),
            (255, false, false, "Error"),
            (255, false, true, "Unknown"),
        ] {
            let state = State { exit_code, oom_killed, is_lost, ..State::new("c".into(), Phase::Exited, 0) };
            assert_eq!(reason(&state), expected);
        }
    }
}
