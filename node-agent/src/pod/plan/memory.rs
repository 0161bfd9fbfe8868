//! What a worker remembers between plans.

use std::collections::{BTreeMap, BTreeSet};

use jiff::Timestamp;

use super::Key;
use crate::{
    pod::{backoff::Retries, resize},
    probe::Health,
};

/// Why a container does not run, as its status shows it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Waiting {
    /// A word such as `CrashLoopBackOff`.
    pub reason: String,
    /// A sentence.
    pub message: String,
}

/// A start that failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StartFailure {
    /// A word such as `ErrImagePull`.
    pub reason: String,
    /// A sentence.
    pub message: String,
    /// When.
    pub at: Timestamp,
    /// When to try again.
    pub retry_at: Timestamp,
    /// An image whose arrival on the node ends the wait.
    pub missing_image: Option<String>,
}

/// Why a pod that could still run must not.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Stop {
    /// For `status.reason`.
    pub reason: String,
    /// For `status.message`.
    pub message: String,
    /// The node is to blame, and not the pod: whoever counts failures may leave this one out.
    pub is_disruption: bool,
    /// Seconds between stop signals and SIGKILL; as the pod says if there is no hurry.
    pub grace_s: Option<i64>,
    /// The node needs the disk space: containers, logs and emptyDir volumes go as soon as nothing runs.
    pub discards_files: bool,
}

impl Stop {
    /// The pod is to blame.
    pub fn new(reason: &str, message: impl Into<String>) -> Self {
        Self { reason: reason.to_owned(), message: message.into(), ..Self::default() }
    }
}

/// The containers, logs and emptyDir volumes of a pod.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Files {
    /// Logs can be read until the pod is deleted.
    #[default]
    Kept,
    /// The node needs the space.
    ToDiscard,
    /// They are gone. Nothing in the runtime shows any more that the pod has ended.
    Discarded,
}

/// What the worker remembers between plans. Losing it costs nothing but repeated waits.
#[derive(Clone, Debug, Default)]
pub struct Memory {
    /// Actions under way.
    pub busy: BTreeSet<Key>,
    /// The API no longer has the pod.
    pub removed: bool,
    /// The pod was stopped by the agent's own decision.
    pub stopped: Option<Stop>,
    /// What becomes of the pod's files before it is deleted.
    pub files: Files,
    /// Volumes are set up.
    pub volumes_ready: bool,
    /// Volumes have to be set up again at this time (at once if it has passed).
    pub volumes_due: Option<Timestamp>,
    /// Whether an event has reported that a volume is being moved or restored.
    pub is_hold_reported: bool,
    /// The sandbox is not tried before.
    pub sandbox_due: Option<Timestamp>,
    /// Sandboxes that were stopped.
    pub sandboxes_stopped: BTreeSet<String>,
    /// Everything outside the runtime is gone.
    pub torn_down: bool,
    /// Cleaning up is not tried before.
    pub teardown_due: Option<Timestamp>,
    /// Deleting from the API is not tried before.
    pub delete_due: Option<Timestamp>,
    /// Starts that failed, by container.
    pub failures: BTreeMap<String, StartFailure>,
    /// Waits between restarts, by container.
    pub restarts: Retries,
    /// Waits between pulls, by container.
    pub pulls: Retries,
    /// Grace of the kills under way, by container id.
    pub kills: BTreeMap<String, i64>,
    /// Containers that were stopped to start again, by id.
    pub again: BTreeSet<String>,
    /// Resources that are not what the pod wants.
    pub resize: resize::Memory,
    /// What probes found, by container id.
    pub health: BTreeMap<String, Health>,
}

impl Memory {
    /// Ends all waits. After the clock was set back they would last as long as the step.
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
