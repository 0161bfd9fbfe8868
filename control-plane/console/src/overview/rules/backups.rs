//! Rules for claims whose local volume is not protected by a backup.

use api::meta::annotation;
use serde_json::Value;

use super::Context;
use crate::overview::{limits::BACKUP_GRACE_S, object::text, problem::Kind};

const INTERVAL: &str = "volumes.kontiki.io/backup-interval";

pub(super) fn failed(claim: &Value, context: &Context<'_>) -> Option<String> {
    let volume = context.volumes.get(text(&claim["spec"]["volumeName"]))?;
    let protection = if volume.unprotected.is_some() { "No" } else { "An earlier" };
    Some(format!("{protection} backup protects it. Error: {}", volume.failure.as_ref()?))
}

pub(super) fn missing(claim: &Value, context: &Context<'_>) -> Option<String> {
    let why = context.volumes.get(text(&claim["spec"]["volumeName"]))?.unprotected.as_ref()?;
    let class = read(context, Kind::STORAGE_CLASS, &claim["spec"]["storageClassName"]).unwrap_or_default();
    let interval = annotation(claim, INTERVAL).or_else(|| annotation(&class, INTERVAL));
    (context.age_s(claim) >= BACKUP_GRACE_S && !matches!(interval, Some("0" | "0s")))
        .then(|| format!("It is not protected: {why}. If it needs no backup, annotate it with {INTERVAL}=0."))
}

fn read(context: &Context<'_>, kind: Kind, name: &Value) -> Option<Value> {
    api::json::trusted::from_slice(&context.objects.get(kind, "", text(name))?.json.bytes()).ok()
}
