//! The fields of a PersistentVolume that operations read and write.

use client::{
    local_volumes::{CREATED_ON, PROVISIONER},
    refs,
    volume_backups::{RESTORED, SOURCE},
    volume_tasks::{self, EPOCH, HOLD},
    volumes::{PROVISIONED_BY, annotation},
};
use k8s_openapi::api::core::v1::PersistentVolume;
use serde_json::{Value, json};

use crate::objects::{HOSTNAME, is_unconfirmed};

/// The reason that operations give for blocking mounts.
pub(super) const HOLD_REASON: &str = "it is being moved or restored";

/// Tells an administrator how to use an unconfirmed volume. The controller cannot decide that, because even a
/// volume without backups may have changed nodes since the cluster backup (invariant D6).
pub(crate) fn manual_confirmation(volume: &PersistentVolume) -> String {
    let release = if is_unfilled(volume) { String::new() } else { format!(" {HOLD}-") };
    format!(
        "the cluster was restored, so pods cannot mount the volume until the backup location confirms its node. \
         If it was not moved or restored since the cluster backup, run: kubectl annotate pv {} {RESTORED}-{release}",
        refs::name(volume)
    )
}

/// Whether mounts are blocked, and only an operation can be the reason.
pub(super) fn is_releasable(volume: &PersistentVolume) -> bool {
    volume_tasks::hold(volume).is_some() && !is_unfilled(volume) && !is_unconfirmed(volume)
}

pub(super) fn is_unfilled(volume: &PersistentVolume) -> bool {
    annotation(&volume.metadata, SOURCE).is_some()
}

/// Whether the volume starts empty, and no node has reported creating its directory.
pub(super) fn is_new(volume: &PersistentVolume) -> bool {
    annotation(&volume.metadata, CREATED_ON).is_none() && !is_unfilled(volume)
}

/// Builds the patch that blocks or allows new mounts.
pub(super) fn hold_patch(is_held: bool) -> Value {
    json!({"metadata": {"annotations": {HOLD: is_held.then_some(HOLD_REASON)}}})
}

/// Builds the patch that points a volume at the copy at `path` on `node`.
pub(super) fn switch(epoch: u64, node: &str, path: &str) -> Value {
    let term = json!({"matchExpressions": [{"key": HOSTNAME, "operator": "In", "values": [node]}]});
    json!({
        "metadata": {"annotations": {EPOCH: epoch.to_string(), CREATED_ON: node, SOURCE: null}},
        "spec": {"local": {"path": path}, "nodeAffinity": {"required": {"nodeSelectorTerms": [term]}}},
    })
}

/// Marks a local PersistentVolume as restored, because its data may have moved to another node since the
/// backup. The mark also ends the volume's restored operations, which may already have run.
pub fn mark_restored(volume: &mut Value) {
    let Some(Value::Object(annotations)) = volume.pointer_mut("/metadata/annotations") else { return };
    if annotations.get(PROVISIONED_BY).is_some_and(|name| name == PROVISIONER) {
        let reason = "the cluster was restored, and the backup location has yet to confirm the volume's node";
        annotations.insert(HOLD.to_owned(), reason.into());
        annotations.insert(RESTORED.to_owned(), "true".into());
    }
}
