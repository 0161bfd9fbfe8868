//! Finalization of CustomResourceDefinitions.
//!
//! A deleted CRD is removed only after all its custom resources have been deleted and finalized.

use std::{sync::Arc, time::Duration};

use api::{
    GroupVersionResource, Status, meta,
    objects::{Scope, Target},
};
use serde_json::{Value, json};

use super::{
    follow::{GROUP, PLURAL},
    names::{condition, is_true},
};
use crate::{
    Resource, clock,
    contract::{Caller, ListOptions, WriteOptions},
    strategy::definition::CLEANUP,
    tree::set,
    verbs::{self, Core},
};

const TERMINATING: &str = "Terminating";
/// The range of the pause between two passes. Each pass deletes all remaining objects, so the pause grows.
const PAUSE_MIN: Duration = Duration::from_millis(200);
const PAUSE_MAX: Duration = Duration::from_secs(5);
/// How long objects may remain before the CRD's condition reports it.
const PATIENCE: Duration = Duration::from_secs(60);

/// Updates the status or finalizers of a CRD, if it still exists.
pub(super) async fn change(
    core: &Core,
    name: &str,
    change: impl FnMut(&Value) -> Result<Value, Status> + Send,
) -> Result<(), Status> {
    let target = Target::new(GroupVersionResource::new(GROUP, "v1", PLURAL), "", name).subresource("status");
    let options = WriteOptions { field_manager: "kube-apiserver".into(), ..WriteOptions::default() };
    core.rewrite_status(&Caller::server(), &target, &options, change).await
}

/// Deletes all custom resources, waits for their removal, and removes the CRD's finalizer. Failures are
/// recorded in its conditions and retried.
pub(super) async fn run(core: &Arc<Core>, definition: &Value, row: Option<&Arc<Resource>>) {
    let name = meta::name(definition);
    let set_condition = |reason: &'static str, message: String, done: bool| {
        change(core, name, move |old| {
            let mut new = old.clone();
            if meta::uid(old) != meta::uid(definition) {
                return Ok(new);
            }
            let status = if done { "False" } else { "True" };
            condition(&mut new, TERMINATING, status, (reason, &message), &clock::now());
            if done {
                let kept: Vec<&str> =
                    meta::finalizers(old).filter(|finalizer| *finalizer != CLEANUP).collect();
                set(&mut new, &["metadata", "finalizers"], json!(kept));
            }
            Ok(new)
        })
    };
    let mut outcome = ("NeverEstablished", "resource was never established");
    if let Some(row) = row.filter(|_| is_true(definition, "Established")) {
        let mut progress =
            Some(("InstanceDeletionInProgress", "CustomResource deletion is in progress".to_owned()));
        let (mut reported, mut waited) = (None, Duration::ZERO);
        loop {
            if let Some((reason, message)) = progress.clone().filter(|_| progress != reported)
                && is_written(name, set_condition(reason, message, false).await)
            {
                reported = progress;
            }
            progress = match delete_all(core, row).await {
                Ok(0) => break,
                Ok(_) => overdue(waited),
                Err(why) => {
                    Some(("InstanceDeletionFailed", format!("could not issue all deletes: {}", why.message)))
                }
            };
            let pause = waited.clamp(PAUSE_MIN, PAUSE_MAX);
            tokio::time::sleep(pause).await;
            waited += pause;
        }
        outcome = ("InstanceDeletionCompleted", "removed all instances");
    }
    let mut backoff = retry::REQUEST.backoff();
    while !is_written(name, set_condition(outcome.0, outcome.1.to_owned(), true).await) {
        backoff.wait().await;
    }
}

/// Logs a failed status write.
pub(super) fn is_written(name: &str, result: Result<(), Status>) -> bool {
    result
        .inspect_err(
            |why| tracing::warn!(name, %why, "the status of a CustomResourceDefinition could not be written"),
        )
        .is_ok()
}

/// Returns the reason and message for objects that remain too long, such as those with finalizers.
fn overdue(waited: Duration) -> Option<(&'static str, String)> {
    (waited >= PATIENCE)
        .then(|| ("InstanceDeletionCheck", "could not confirm zero CustomResources remaining".to_owned()))
}

/// Issues a delete for every object, and returns how many existed.
async fn delete_all(core: &Core, row: &Arc<Resource>) -> Result<usize, Status> {
    let scope = Scope { resource: row.gvr(), namespace: String::new() };
    let (caller, list, write) = (Caller::server(), ListOptions::default(), WriteOptions::default());
    let found = verbs::delete_collection::delete_all_of(
        core,
        &caller,
        Arc::clone(row),
        &scope,
        &list,
        Value::Null,
        &write,
    );
    let (deleted, _warnings) = found.await?;
    Ok(deleted.items.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remaining_objects_are_reported_after_a_minute() {
        assert_eq!(overdue(PAUSE_MAX), None);
        assert_eq!(overdue(PATIENCE).map(|(reason, _)| reason), Some("InstanceDeletionCheck"));
    }
}
