//! Rules for claims whose local volume is not protected by a backup.

use api::meta::namespace;
use serde_json::Value;

use super::Context;
use crate::overview::{
    limits::BACKUP_GRACE_S,
    object::{items, text},
    problem::Kind,
};

const STATE: &str = "volumes.kontiki.io/state";
const INTERVAL: &str = "volumes.kontiki.io/backup-interval";

pub(super) fn failed(claim: &Value, context: &Context<'_>) -> Option<String> {
    let state = state(claim, context)?;
    let message = state["failure"]["message"].as_str()?;
    Some(match state["lastBackup"]["time"].as_i64() {
        Some(time) => format!(
            "Its last backup is {} min old. Error: {message}",
            context.now.as_second().abs_diff(time) / 60
        ),
        None => format!("It has no backup. Error: {message}"),
    })
}

pub(super) fn missing(claim: &Value, context: &Context<'_>) -> Option<String> {
    let is_ephemeral = items(&claim["metadata"]["ownerReferences"]).any(|owner| owner["kind"] == "Pod");
    if is_ephemeral
        || context.age_s(claim) < BACKUP_GRACE_S
        || !state(claim, context)?["lastBackup"].is_null()
    {
        return None;
    }
    let class = read(context, Kind::STORAGE_CLASS, &claim["spec"]["storageClassName"]).unwrap_or_default();
    let interval = annotation(claim, INTERVAL).or_else(|| annotation(&class, INTERVAL));
    (!matches!(interval, Some("0" | "0s"))).then(|| {
        format!(
            "Set the servers' --backup-location, or run `kontiki volume backup {}/{}`. If it needs none, annotate it with {INTERVAL}=0.",
            namespace(claim),
            text(&claim["metadata"]["name"])
        )
    })
}

/// Returns the backup state of a claim's volume, or `None` if the volume is not local.
fn state(claim: &Value, context: &Context<'_>) -> Option<Value> {
    let volume = read(context, Kind::VOLUME, &claim["spec"]["volumeName"])?;
    let is_local = annotation(&volume, "pv.kubernetes.io/provisioned-by") == Some("kontiki.io/local");
    is_local.then(|| api::json::from_str(annotation(&volume, STATE).unwrap_or_default()).unwrap_or_default())
}

fn read(context: &Context<'_>, kind: Kind, name: &Value) -> Option<Value> {
    api::json::trusted::from_slice(&context.objects.get(kind, "", text(name))?.json.bytes()).ok()
}

fn annotation<'a>(object: &'a Value, key: &str) -> Option<&'a str> {
    object["metadata"]["annotations"][key].as_str()
}
