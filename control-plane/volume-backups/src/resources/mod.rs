//! The API resources of volume backups. All are cluster-scoped, and only administrators and the controller
//! can write them.

mod backup;
mod definitions;
mod location;
mod operation;

use client::clock;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use serde::{Deserialize, Serialize};

pub(super) use self::definitions::{DEFINITIONS, install, reinstall};
pub use self::{
    backup::{BackupSpec, BackupStatus, VolumeBackup},
    location::{BackupLocation, LocationSpec, LocationStatus},
    operation::{
        CopySource, OperationSpec, OperationStatus, OperationType, Phase, Trigger, VolumeOperation,
        VolumeProgress,
    },
};

/// The maximum length of a condition's message, which can come from a node or a pod's hook.
const MESSAGE_CHARS_MAX: usize = 1000;

/// A list of standard conditions, with at most one of each type.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Conditions(Vec<Condition>);

impl Conditions {
    /// Returns the condition of this type.
    pub fn get(&self, type_: &str) -> Option<&Condition> {
        self.0.iter().find(|condition| condition.type_ == type_)
    }

    /// Whether the condition exists and is `True`.
    pub fn is_true(&self, type_: &str) -> bool {
        self.get(type_).is_some_and(|condition| condition.status == "True")
    }

    /// Adds or replaces a condition. Its transition time changes only if its status does.
    pub fn set(&mut self, type_: &str, is_true: bool, reason: &str, message: &str) {
        let status = if is_true { "True" } else { "False" };
        let unchanged = self.get(type_).filter(|old| old.status == status);
        let message: String = message.chars().take(MESSAGE_CHARS_MAX).collect();
        let new = Condition {
            type_: type_.to_owned(),
            status: status.to_owned(),
            reason: reason.to_owned(),
            message: message.replace(char::is_control, " "),
            last_transition_time: unchanged
                .map_or_else(|| Time(clock::now()), |old| old.last_transition_time.clone()),
            observed_generation: None,
        };
        match self.0.iter_mut().find(|condition| condition.type_ == type_) {
            Some(old) => *old = new,
            None => self.0.push(new),
        }
    }
}
