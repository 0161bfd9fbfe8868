//! Finalization of CustomResourceDefinitions.
//!
//! The end of a definition: every object of it is deleted first, finalizers and all, and then the definition goes.

use std::sync::Arc;

use api::{
    GroupVersionResource, Status, meta,
    objects::{Scope, Target},
};
use serde_json::{Value, json};

use super::{
    follow::{GROUP, LOOK_AGAIN, PLURAL},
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

/// Who writes when nobody asked for it.
fn myself() -> Caller {
    Caller::new("system:apiserver", &["system:masters"])
}

/// Changes the status or finalizers of a definition, unless it is gone.
pub(super) async fn change(
    core: &Core,
    name: &str,
    change: impl FnMut(&Value) -> Result<Value, Status> + Send,
) -> Result<(), Status> {
    let target = Target::new(GroupVersionResource::new(GROUP, "v1", PLURAL), "", name).subresource("status");
    let options = WriteOptions { field_manager: "kube-apiserver".into(), ..WriteOptions::default() };
    core.rewrite_status(&myself(), &target, &options, change).await
}

/// Deletes all objects, waits until they are gone, and lets the definition go. Failures are written to its conditions and tried again.
pub(super) async fn run(core: &Arc<Core>, definition: &Value, row: Option<&Arc<Resource>>) {
    let name = meta::name(definition);
    let say = |status: &'static str, reason: &'static str, message: String, done: bool| {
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
        log(say("False", "NeverEstablished", "resource was never established".into(), true).await);
        return;
    };
    log(say("True", "InstanceDeletionInProgress", "CustomResource deletion is in progress".into(), false)
        .await);
    let mut told = String::new();
    loop {
        match delete_all(core, row).await {
            Ok(0) => break,
            Ok(_) => {}
            Err(why) if why.is(api::Reason::NotFound) => return,
            Err(why) => {
                let message = format!("could not issue all deletes: {}", why.message);
                if message != told {
                    log(say("True", "InstanceDeletionFailed", message.clone(), false).await);
                    told = message;
                }
            }
        }
        tokio::time::sleep(LOOK_AGAIN).await;
    }
    log(say("False", "InstanceDeletionCompleted", "removed all instances".into(), true).await);
}

/// Asks every object to go, and says how many were there.
async fn delete_all(core: &Core, row: &Resource) -> Result<usize, Status> {
    let scope = Scope { resource: row.gvr(), namespace: String::new() };
    let (caller, list, write) = (myself(), ListOptions::default(), WriteOptions::default());
    let found =
        verbs::delete_collection::delete_collection(core, &caller, &scope, &list, Value::Null, &write);
    Ok(found.await?.items.len())
}
