//! Finalizers that keep an object for as long as something uses it.

use client::{Client, Error, Object, refs};
use serde_json::json;

use crate::environment::patch_seen;

/// What is due with the finalizer of an object.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Due {
    Nothing,
    Add,
    /// If nobody uses it.
    Remove,
}

pub(crate) fn due<K: Object>(object: &K, finalizer: &str) -> Due {
    let has = object.metadata().finalizers.iter().flatten().any(|own| own == finalizer);
    match (refs::is_terminating(object), has) {
        (true, true) => Due::Remove,
        (false, false) => Due::Add,
        (true, false) | (false, true) => Due::Nothing,
    }
}

pub(crate) async fn add<K: Object>(client: &Client, object: &K, finalizer: &str) -> Result<(), Error> {
    let mut all = object.metadata().finalizers.clone().unwrap_or_default();
    all.push(finalizer.to_owned());
    patch_seen(client, object, json!({"metadata": {"finalizers": all}})).await.map(|_| ())
}

pub(crate) async fn remove<K: Object>(client: &Client, object: &K, finalizer: &str) -> Result<(), Error> {
    let all = object.metadata().finalizers.iter().flatten();
    let left: Vec<&String> = all.filter(|own| *own != finalizer).collect();
    match patch_seen(client, object, json!({"metadata": {"finalizers": left}})).await {
        Err(error) if !error.is_not_found() => Err(error),
        _ => Ok(()),
    }
}
