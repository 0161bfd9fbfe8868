//! Creates and removes VolumeTasks.

use client::{
    Client, Error, clock, refs,
    typed::Deletion,
    volume_backups::State,
    volume_tasks::{Action, Phase, Spec, Status, VolumeTask},
};
use k8s_openapi::{
    api::core::v1::PersistentVolume,
    apiextensions_apiserver::pkg::apis::apiextensions::v1::CustomResourceDefinition,
};
use serde_json::json;

use super::plan::DAY;

/// How long a cleanup task waits for its node. A node that returns later keeps its stale copy of the volume,
/// but cannot mount it.
const CLEANUP_SECONDS_MAX: i64 = 90 * DAY;

/// Creates a task unless it exists. If the VolumeTask CRD is missing, installs the CRD and returns an error,
/// so the caller must retry.
pub(super) async fn create(client: &Client, name: String, spec: Spec) -> Result<(), Error> {
    match client.create(&VolumeTask::new(name, spec)).await {
        Err(error) if error.is_already_exists() => Ok(()),
        Err(error) if error.is_not_found() => match client.create(&definition()).await {
            Err(failure) if !failure.is_already_exists() => Err(failure),
            _ => Err(error),
        },
        result => result.map(drop),
    }
}

/// Creates a cleanup task for a node. No operation waits for the result.
pub(super) async fn clean_up(
    client: &Client,
    volume: &str,
    node: &str,
    epoch: u64,
    action: Action,
) -> Result<(), Error> {
    let name = format!("{volume}-{epoch}-{}", if action == Action::Abandon { "abandon" } else { "retire" });
    create(client, name, Spec { node_name: node.to_owned(), volume: volume.to_owned(), epoch, action }).await
}

pub(super) async fn delete(client: &Client, name: &str) -> Result<(), Error> {
    ignore_missing(client.delete::<VolumeTask>("", name, &Deletion::default()).await)
}

/// Deletes a task that is no longer needed, or retries a failed cleanup.
pub(super) async fn sweep(client: &Client, task: &VolumeTask) -> Result<(), Error> {
    let Spec { volume, action, .. } = &task.spec;
    let is_cleanup = matches!(action, Action::Retire { .. } | Action::Abandon);
    let is_needed = if is_cleanup {
        let created = task.metadata.creation_timestamp.as_ref().map_or(0, |time| time.0.as_second());
        task.status.phase != Phase::Succeeded && clock::now().as_second() - created < CLEANUP_SECONDS_MAX
    } else {
        let current = client.find::<PersistentVolume>("", volume).await?;
        let operation = current.and_then(|current| State::of(&current).ok()?.operation);
        operation.is_some_and(|operation| operation.task_name(volume) == refs::name(task))
    };
    if !is_needed {
        delete(client, refs::name(task)).await?;
    } else if is_cleanup && task.status.phase == Phase::Failed {
        let mut task = task.clone();
        task.status = Status::default();
        client.update_status(&task).await?;
    }
    Ok(())
}

pub(super) fn ignore_missing(result: Result<(), Error>) -> Result<(), Error> {
    result.or_else(|error| if error.is_not_found() { Ok(()) } else { Err(error) })
}

fn definition() -> CustomResourceDefinition {
    let (text, count) =
        (json!({"type": "string"}), json!({"type": "integer", "format": "int64", "minimum": 0}));
    let spec = json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true, "properties": {"nodeName": text}});
    let phase = json!({"type": "string", "enum": ["Pending", "Running", "Succeeded", "Failed"]});
    let status = json!({"type": "object", "properties": {
        "phase": phase, "message": text, "snapshot": text, "bytesDone": count, "bytesTotal": count}});
    let column = |name: &str, path: &str| json!({"name": name, "type": "string", "jsonPath": path});
    let version = json!({
        "name": "v1alpha1", "served": true, "storage": true,
        "subresources": {"status": {}},
        "selectableFields": [{"jsonPath": ".spec.nodeName"}],
        "additionalPrinterColumns": [column("Node", ".spec.nodeName"), column("Phase", ".status.phase")],
        "schema": {"openAPIV3Schema": {"type": "object", "properties": {"spec": spec, "status": status}}},
    });
    let names = json!({"plural": "volumetasks", "singular": "volumetask", "kind": "VolumeTask"});
    let definition = json!({
        "metadata": {"name": "volumetasks.kontiki.io"},
        "spec": {"group": "kontiki.io", "scope": "Cluster", "names": names, "versions": [version]},
    });
    api::json::from_value(definition).expect("the definition is constant")
}
