//! Worker state that persists between plans.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;

use super::Key;
use crate::{
    pod::{backoff::Retries, resize},
    probe::Health,
};

/// The reason a container is waiting, as reported in its status.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Waiting {
    /// A machine-readable reason, such as `CrashLoopBackOff`.
    pub reason: String,
    /// A human-readable message.
    pub message: String,
}

/// A failed container start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StartFailure {
    /// A machine-readable reason, such as `ErrImagePull`.
    pub reason: String,
    /// A human-readable message.
    pub message: String,
    /// When the start failed.
    pub at: Timestamp,
    /// When to try again.
    pub retry_at: Timestamp,
    /// The image whose absence caused the failure, if any. The backoff ends early if the image appears on the
    /// node.
    pub missing_image: Option<String>,
}

/// The agent's reason for stopping a pod.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Stop {
    /// The value for `status.reason`.
    pub reason: String,
    /// The value for `status.message`.
    pub message: String,
    /// Whether this is a disruption caused by the node, which controllers may exclude from failure counts.
    pub is_disruption: bool,
    /// Maximum grace period in seconds. `None` uses the pod's grace period.
    pub grace_s: Option<i64>,
    /// Keeps the containers running until this time, so that proxies can stop sending traffic to the pod.
    pub not_before: Option<Timestamp>,
    /// Whether to free disk space by removing containers, logs and emptyDir volumes once the pod has stopped.
    pub discards_files: bool,
}

impl Stop {
    /// Creates a reason for stopping a pod that does not count as a node-caused disruption.
    pub fn new(reason: &str, message: impl Into<String>) -> Self {
        Self { reason: reason.to_owned(), message: message.into(), ..Self::default() }
    }
}

/// The retention state of a pod's containers, logs and emptyDir volumes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Files {
    /// Logs can be read until the pod is deleted.
    #[default]
    Retained,
    /// The files must be removed to free disk space.
    ToDiscard,
    /// The pod's containers and files were removed, so the runtime has no record that the pod ran and
    /// terminated.
    Discarded,
}

/// Pod worker state that persists between planning passes. If it is lost, the only effect is that backoffs
/// and other delays start over.
#[derive(Clone, Debug, Default)]
pub struct Memory {
    /// Actions in progress.
    pub busy: BTreeSet<Key>,
    /// Whether the pod has been removed from the API server.
    pub removed: bool,
    /// Set if the agent decided to stop the pod.
    pub stopped: Option<Stop>,
    /// Whether the pod's files are retained until deletion.
    pub files: Files,
    /// Whether the pod's volumes are set up.
    pub volumes_ready: bool,
    /// Whether an ephemeral container has needed another volume since the last setup began.
    pub volumes_added: bool,
    /// When to set up the volumes again. A past time means immediately.
    pub volumes_due: Option<Timestamp>,
    /// Whether an event has reported that a volume is being moved or restored.
    pub is_hold_reported: bool,
    /// The earliest time to retry sandbox creation.
    pub sandbox_due: Option<Timestamp>,
    /// Sandboxes that were stopped.
    pub sandboxes_stopped: BTreeSet<String>,
    /// Whether all resources outside the runtime have been released.
    pub torn_down: bool,
    /// The earliest time to retry teardown.
    pub teardown_due: Option<Timestamp>,
    /// The earliest time to retry deletion from the API.
    pub delete_due: Option<Timestamp>,
    /// Start failures, by container name.
    pub failures: BTreeMap<String, StartFailure>,
    /// Restart backoff, by container name.
    pub restarts: Retries,
    /// Image pull backoff, by container name.
    pub pulls: Retries,
    /// Grace periods of stops in progress, in seconds, by container ID.
    pub kills: BTreeMap<String, i64>,
    /// IDs of containers that were stopped in order to be restarted.
    pub again: BTreeSet<String>,
    /// IDs of containers that are being removed because their start was not confirmed.
    pub abandoned: BTreeSet<String>,
    /// In-place resize state.
    pub resize: resize::Memory,
    /// Probe results, by container ID.
    pub health: BTreeMap<String, Health>,
}

impl Memory {
    /// Makes all pending retries due now. A backward clock jump would otherwise delay them by the size of the
    /// jump.
    pub fn end_waits(&mut self, now: Timestamp) {
        let dues = [
            &mut self.volumes_due,
            &mut self.sandbox_due,
            &mut self.teardown_due,
            &mut self.delete_due,
            &mut self.resize.due,
        ];
        dues.into_iter().flatten().for_each(|due| *due = now);
        self.failures.values_mut().for_each(|failure| failure.retry_at = now);
    }
}
