//! The actions that a pod worker can take, and their keys.

use std::collections::BTreeMap;

use jiff::Timestamp;

/// The target of an action. Only one action per key runs at a time.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Key {
    /// The pod's volumes.
    Volumes,
    /// The generated files, while the setup of the volumes is in progress.
    Refresh,
    /// Sandbox creation.
    Sandbox,
    /// A sandbox stop, by ID.
    StopSandbox(String),
    /// A container start, by name.
    Start(String),
    /// A container stop, by ID.
    Kill(String),
    /// The warning that the containers have outlived the grace period of a stop request. Has only a due time.
    Overdue,
    /// An in-place resize.
    Resize,
    /// Removal of a dead container or sandbox, by ID.
    Remove(String),
    /// Removal of the pod's files to free disk space.
    Discard,
    /// Cleanup of resources outside the runtime.
    TearDown,
    /// Deletion of the pod from the API.
    Delete,
}

impl Key {
    /// Returns the ID of the container or sandbox that the key refers to.
    pub fn runtime_id(&self) -> Option<&str> {
        match self {
            Self::StopSandbox(id) | Self::Kill(id) | Self::Remove(id) => Some(id),
            Self::Volumes
            | Self::Refresh
            | Self::Sandbox
            | Self::Start(_)
            | Self::Overdue
            | Self::Resize
            | Self::Discard
            | Self::TearDown
            | Self::Delete => None,
        }
    }
}

/// An event for the pod worker to record.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    /// Whether the type is `Warning` rather than `Normal`.
    pub is_warning: bool,
    /// The name of the container that the event is about, if any.
    pub container: Option<String>,
    /// A machine-readable reason.
    pub reason: String,
    /// A human-readable message.
    pub message: String,
    /// The annotations of a warning about the pod.
    pub annotations: BTreeMap<String, String>,
}

impl Event {
    pub(super) fn normal(reason: &str, message: impl Into<String>) -> Self {
        Self {
            is_warning: false,
            container: None,
            reason: reason.to_owned(),
            message: message.into(),
            annotations: BTreeMap::new(),
        }
    }

    pub(super) fn warning(reason: &str, message: impl Into<String>) -> Self {
        Self { is_warning: true, ..Self::normal(reason, message) }
    }

    pub(super) fn about(self, container: &str) -> Self {
        Self { container: Some(container.to_owned()), ..self }
    }
}

/// A step for the pod worker to execute.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Set up or refresh the volumes.
    MountVolumes,
    /// Refresh only the volumes that are generated from API objects.
    RefreshFiles,
    /// Create a sandbox.
    CreateSandbox {
        /// The number of earlier sandboxes.
        attempt: u32,
    },
    /// Stop a sandbox and release its network resources.
    StopSandbox {
        /// The sandbox ID.
        id: String,
    },
    /// Get the image, create and start a container, run its postStart hook.
    Start {
        /// The container name.
        name: String,
        /// The sandbox to start the container in.
        sandbox_id: String,
        /// The restart count of the new instance.
        restarts: u32,
        /// How many times a `RestartAllContainers` rule has restarted the pod so far.
        round: u32,
        /// The exit time from which the restart backoff was measured.
        after: Option<Timestamp>,
    },
    /// Run the preStop hook, then stop a container.
    Kill {
        /// The container ID.
        id: String,
        /// The container name.
        name: String,
        /// Seconds between the stop signal and SIGKILL.
        grace_s: i64,
        /// The message of the `Killing` event.
        message: String,
        /// Whether to restart the container regardless of its restart policy.
        again: bool,
        /// The IDs of the containers that must exit between the hook and the stop signal.
        waits_for: Vec<String>,
    },
    /// Update the limits of running containers.
    Resize {
        /// The containers' sandbox.
        sandbox_id: String,
        /// The container IDs.
        ids: Vec<String>,
    },
    /// Remove an old dead container and its log.
    RemoveContainer {
        /// The container ID.
        id: String,
        /// The container name.
        name: String,
        /// The instance's restart count.
        restarts: u32,
    },
    /// Remove a sandbox that was stopped and is empty.
    RemoveSandbox {
        /// The sandbox ID.
        id: String,
    },
    /// Remove all containers, logs and emptyDir volumes to free the disk.
    Discard,
    /// Unmount volumes and release the pod's other resources outside the runtime.
    TearDown,
    /// Delete the terminated pod from the API.
    Delete,
}

impl Action {
    /// Returns the key that identifies this action and its target.
    pub fn key(&self) -> Key {
        match self {
            Self::MountVolumes => Key::Volumes,
            Self::RefreshFiles => Key::Refresh,
            Self::CreateSandbox { .. } => Key::Sandbox,
            Self::StopSandbox { id } => Key::StopSandbox(id.clone()),
            Self::Start { name, .. } => Key::Start(name.clone()),
            Self::Kill { id, .. } => Key::Kill(id.clone()),
            Self::Resize { .. } => Key::Resize,
            Self::RemoveContainer { id, .. } | Self::RemoveSandbox { id } => Key::Remove(id.clone()),
            Self::Discard => Key::Discard,
            Self::TearDown => Key::TearDown,
            Self::Delete => Key::Delete,
        }
    }
}
