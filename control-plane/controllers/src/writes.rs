//! Writes with preconditions on the observed object.

use api::objects::PatchType;
use client::{Client, Error, Object, refs, typed::Deletion};
use serde_json::{Value, json};

/// Deletes an object. Fails with a conflict if another object has taken its name.
pub(crate) async fn delete_seen<K: Object>(client: &Client, seen: &K) -> Result<(), Error> {
    client.delete::<K>(refs::namespace(seen), refs::name(seen), &Deletion::of_uid(refs::uid(seen))).await
}

/// Merges fields into the status of an object. Fails with a conflict if the object has changed.
pub(crate) async fn merge_status<K: Object>(client: &Client, seen: &K, status: Value) -> Result<K, Error> {
    let meta = seen.metadata();
    let patch =
        json!({"metadata": {"uid": meta.uid, "resourceVersion": meta.resource_version}, "status": status});
    client.patch(refs::namespace(seen), refs::name(seen), "status", PatchType::Merge, &patch).await
}

/// The outcome of a write, or `None` if the object no longer exists.
pub(crate) fn if_found<T>(outcome: Result<T, Error>) -> Result<Option<T>, Error> {
    match outcome {
        Err(error) if error.is_not_found() => Ok(None),
        other => other.map(Some),
    }
}
