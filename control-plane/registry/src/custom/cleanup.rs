//! Finalization of CustomResourceDefinitions.
//!
//! A deleted CRD is removed only after all its custom resources have been deleted and finalized.

use std::sync::Arc;

use api::{
    GroupVersionResource, Status, meta,
    objects::{Scope, Target},
};
use serde_json::{Value, json};

use super::{
    follow::{CLEANUP_POLL_INTERVAL, GROUP, PLURAL},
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
    let set_condition = |status: &'static str, reason: &'static str, message: String, done: bool| {
        change(core, name, move |old| {
            let mut new = old.clone();
            condition(&mut new, TERMINATING, status, (reason, &message), &clock::now());
            if done {
                let kept: Vec<&str> =
                    meta::finalizers(old).filter(|finalizer| *finalizer != CLEANUP).collect();
                set(&mut new, &["metadata", "finalizers"], json!(kept));
            }
            Ok(new)
        })
    };
    let log = |result: Result<(), Status>| {
        if let Err(why) = result {
            tracing::warn!(name, %why, "the status of a CustomResourceDefinition could not be written");
        }
    };
    let Some(row) = row.filter(|_| is_true(definition, "Established")) else {
        log(set_condition("False", "NeverEstablished", "resource was never established".into(), true).await);
        return;
    };
    log(set_condition(
        "True",
        "InstanceDeletionInProgress",
        "CustomResource deletion is in progress".into(),
        false,
    )
    .await);
    let mut reported = String::new();
    loop {
        match delete_all(core, row).await {
            Ok(0) => break,
            Ok(_) => {}
            Err(why) if why.is(api::Reason::NotFound) => return,
            Err(why) => {
                let message = format!("could not issue all deletes: {}", why.message);
                if message != reported {
                    log(set_condition("True", "InstanceDeletionFailed", message.clone(), false).await);
                    reported = message;
                }
            }
        }
        tokio::time::sleep(CLEANUP_POLL_INTERVAL).await;
    }
    log(set_condition("False", "InstanceDeletionCompleted", "removed all instances".into(), true).await);
}

/// Issues a delete for every object, and returns how many existed.
async fn delete_all(core: &Core, row: &Resource) -> Result<usize, Status> {
    let scope = Scope { resource: row.gvr(), namespace: String::new() };
    let (caller, list, write) = (Caller::server(), ListOptions::default(), WriteOptions::default());
    let found =
        verbs::delete_collection::delete_collection(core, &caller, &scope, &list, Value::Null, &write);
    let (deleted, _warnings) = found.await?;
    Ok(deleted.items.len())
}
