//! The location, last backup and current activity of each local volume.

use std::collections::BTreeMap;

use async_recursion::async_recursion as boxed;
use client::{
    Client, clock, refs,
    volume_backups::{Operation, State, Step, Verb},
    volumes::is_bound_to,
};
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use serde::Serialize;

use super::plan;

/// A local volume, as `kontiki status` and `kontiki volume list` show it.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "camelCase")]
pub struct Summary {
    /// The name of the PersistentVolume.
    pub name: String,
    /// The bound claim, as `namespace/name`.
    pub claim: Option<String>,
    /// The node that holds the valid copy of the volume's data.
    pub node: String,
    /// The age of the last backup, if there is one.
    pub backup_age_seconds: Option<u64>,
    /// The running operation and its step.
    pub activity: Option<String>,
    /// The error of the latest operation, if it failed.
    pub failure: Option<String>,
}

impl Summary {
    /// Returns the claim name, or the volume name if there is no claim.
    pub fn label(&self) -> &str {
        self.claim.as_deref().unwrap_or(&self.name)
    }

    /// The age of the last backup, such as `0h12m ago`, or `none`.
    pub fn backup_age(&self) -> String {
        let minutes = self.backup_age_seconds.map(|seconds| seconds / 60);
        minutes
            .map_or_else(|| "none".to_owned(), |minutes| format!("{}h{:02}m ago", minutes / 60, minutes % 60))
    }

    pub(super) fn is_named(&self, name: &str) -> bool {
        self.name == name || self.label() == name
    }
}

/// Lists non-ephemeral local volumes. Volumes without a backup come first, followed by the rest in order of
/// decreasing backup age.
#[boxed]
pub async fn list(client: &Client) -> Result<Vec<Summary>, client::Error> {
    let volumes = client.list::<PersistentVolume>("", "").await?;
    let claims = client.list::<PersistentVolumeClaim>("", "").await?;
    let claims: BTreeMap<_, _> =
        claims.iter().map(|claim| ((refs::namespace(claim), refs::name(claim)), claim)).collect();
    let (mut all, now) = (Vec::new(), clock::now().as_second());
    for volume in volumes.iter().filter(|volume| plan::is_local(volume)) {
        let (namespace, name) = plan::claim_key(volume);
        let claim = claims.get(&(namespace, name)).filter(|claim| is_bound_to(volume, claim));
        if claim
            .and_then(|claim| refs::controller_of(&claim.metadata))
            .is_some_and(|owner| owner.kind == "Pod")
        {
            continue;
        }
        let state = State::of(volume).unwrap_or_default();
        all.push(Summary {
            name: refs::name(volume).to_owned(),
            claim: claim.map(|_| format!("{namespace}/{name}")),
            node: plan::affinity(volume).unwrap_or_default().to_owned(),
            backup_age_seconds: state.last_backup.map(|backup| now.abs_diff(backup.time)),
            activity: state.operation.as_ref().map(activity),
            // Replace control characters, because the message can contain the output of a pod's hook.
            failure: state.failure.map(|failure| failure.message.replace(char::is_control, " ")),
        });
    }
    all.sort_by_key(|volume| volume.backup_age_seconds.map(std::cmp::Reverse));
    Ok(all)
}

pub(super) fn activity(operation: &Operation) -> String {
    let verb = match operation.request.verb {
        Verb::Backup | Verb::Cancel => "backup",
        Verb::Move => "move",
        Verb::Restore => "restore",
    };
    let step = match operation.step {
        Step::Prepare => "preparing",
        Step::Backup => "uploading",
        Step::Stage => "downloading",
        Step::Stop | Step::Drain => "stopping pods",
        Step::SendDelta => "uploading the changed blocks",
        Step::ApplyDelta => "downloading the changed blocks",
        Step::FinalBackup => "uploading the last changes",
        Step::FinalStage => "downloading the last changes",
        Step::Activate => "activating the new copy",
        Step::Record | Step::Publish => "updating the catalog",
    };
    format!("{verb}: {step}")
}
