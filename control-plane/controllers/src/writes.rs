//! Writes with preconditions on the observed object.

use client::{Client, Error, Object, refs};
use serde_json::{Value, json};

/// Merges fields into the status of an object. Fails with a conflict if the object has changed.
pub(crate) async fn merge_status<K: Object>(client: &Client, seen: &K, status: Value) -> Result<K, Error> {
    let meta = seen.metadata();
    let patch =
        json!({"metadata": {"uid": meta.uid, "resourceVersion": meta.resource_version}, "status": status});
    client.scoped(refs::namespace(seen)).merge_status(refs::name(seen), &patch).await
}

/// The outcome of a write, or `None` if the object no longer exists.
pub(crate) fn if_found<T>(outcome: Result<T, Error>) -> Result<Option<T>, Error> {
    match outcome {
        Err(error) if error.is_not_found() => Ok(None),
        other => other.map(Some),
    }
}

/// Fails at once if the write shows that the cached object is stale. Otherwise returns the outcome, so that the
/// caller can finish its work before it reports a failure.
pub(crate) fn unless_stale<T>(outcome: Result<T, Error>) -> Result<Result<(), Error>, Error> {
    match outcome {
        Err(error) if error.is_conflict() || error.is_not_found() => Err(error),
        other => Ok(other.map(drop)),
    }
}
