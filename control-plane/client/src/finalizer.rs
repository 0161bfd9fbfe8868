//! Finalizers that keep an object for as long as something uses it.
//!
//! ```
//! use k8s_openapi::api::core::v1::ConfigMap;
//! use kontiki_client::{Client, Error, finalizer::{self, Due}};
//!
//! async fn protect(client: &Client, map: &ConfigMap, is_in_use: bool) -> Result<(), Error> {
//!     const NAME: &str = "example.com/in-use";
//!     match finalizer::due(map, NAME) {
//!         Due::Add => finalizer::add(client, map, NAME).await,
//!         Due::Remove if !is_in_use => finalizer::remove(client, map, NAME).await,
//!         Due::Remove | Due::Nothing => Ok(()),
//!     }
//! }
//! ```

use serde_json::json;

use crate::{Client, Error, Object, refs};

/// What is due with the finalizer of an object.
#[derive(Debug, PartialEq, Eq)]
pub enum Due {
    /// The finalizer is as it should be.
    Nothing,
    /// The object lacks the finalizer and is not being deleted.
    Add,
    /// The object is being deleted: clean up, then remove the finalizer.
    Remove,
}

/// Decides what to do about one finalizer of an object.
pub fn due<K: Object>(object: &K, finalizer: &str) -> Due {
    let has = object.metadata().finalizers.iter().flatten().any(|own| own == finalizer);
    match (refs::is_terminating(object), has) {
        (true, true) => Due::Remove,
        (false, false) => Due::Add,
        (true, false) | (false, true) => Due::Nothing,
    }
}

/// Adds a finalizer. Fails with a conflict if the object has changed since it was read. Needs the right to `patch`.
pub async fn add<K: Object>(client: &Client, object: &K, finalizer: &str) -> Result<(), Error> {
    let mut all = object.metadata().finalizers.clone().unwrap_or_default();
    all.push(finalizer.to_owned());
    client.merge_seen(object, json!({"metadata": {"finalizers": all}})).await.map(|_| ())
}

/// Removes a finalizer, on the same terms as [`add`]. An object that is gone is no error.
pub async fn remove<K: Object>(client: &Client, object: &K, finalizer: &str) -> Result<(), Error> {
    let all = object.metadata().finalizers.iter().flatten();
    let left: Vec<&String> = all.filter(|own| *own != finalizer).collect();
    match client.merge_seen(object, json!({"metadata": {"finalizers": left}})).await {
        Err(error) if !error.is_not_found() => Err(error),
        _ => Ok(()),
    }
}
