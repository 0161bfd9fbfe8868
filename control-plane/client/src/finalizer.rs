//! Finalizers, which delay the deletion of an object until its controller has cleaned up.
//!
//! ```
//! # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! # use k8s_openapi::api::core::v1::ConfigMap;
//! # use kontiki_client::{driver::After, finalizer::{self, Cleanup}};
//! # let client = kontiki_client::Client::new(std::sync::Arc::new(kontiki_client::fake::Objects::new()));
//! # let map: ConfigMap = serde_json::from_str(r#"{"metadata": {"namespace": "shop", "name": "prices"}}"#)?;
//! # let map = client.create(&map).await?;
//! let apply = async { /* Upload the ConfigMap. */ Ok(After::Change) };
//! let cleanup = async { /* Delete the upload. */ Ok(Cleanup::Done) };
//! finalizer::run(&client, &map, "example.com/upload", apply, cleanup).await?;
//! let stored = client.namespaced::<ConfigMap>("shop").get("prices").await?;
//! assert_eq!(stored.metadata.finalizers, Some(vec!["example.com/upload".into()]));
//! # Ok(()) }
//! ```

use serde_json::json;

use crate::{Client, Error, Object, driver::After, refs};

/// The result of cleaning up after an object that is being deleted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cleanup {
    /// The finalizer can be removed.
    Done,
    /// The finalizer stays, and the object is reconciled again as specified.
    Pending(After),
}

/// Runs one reconcile pass guarded by a finalizer. Awaits at most one of `apply` and `cleanup`; both must be
/// idempotent.
///
/// The first pass only adds the finalizer, and that change triggers the next pass. So `apply` never runs for
/// an object that could be deleted without `cleanup`. Once deletion has begun, `cleanup` runs until it
/// returns [`Cleanup::Done`]. Needs permission to `patch`.
pub async fn run<K: Object>(
    client: &Client,
    object: &K,
    finalizer: &str,
    apply: impl Future<Output = Result<After, Error>>,
    cleanup: impl Future<Output = Result<Cleanup, Error>>,
) -> Result<After, Error> {
    let is_present = object.metadata().finalizers.iter().flatten().any(|own| own == finalizer);
    match (refs::is_terminating(object), is_present) {
        (false, false) => add(client, object, finalizer).await?,
        (false, true) => return apply.await,
        (true, true) => match cleanup.await? {
            Cleanup::Done => remove(client, object, finalizer).await?,
            Cleanup::Pending(after) => return Ok(after),
        },
        (true, false) => {}
    }
    Ok(After::Change)
}

/// Adds a finalizer. Fails with a conflict if the object has changed since it was read. Requires the `patch`
/// permission.
pub async fn add<K: Object>(client: &Client, object: &K, finalizer: &str) -> Result<(), Error> {
    let mut all = object.metadata().finalizers.clone().unwrap_or_default();
    all.push(finalizer.to_owned());
    client.merge_if_unchanged(object, json!({"metadata": {"finalizers": all}})).await.map(|_| ())
}

/// Removes a finalizer, with the same requirements as [`add`]. Succeeds if the object no longer exists.
pub async fn remove<K: Object>(client: &Client, object: &K, finalizer: &str) -> Result<(), Error> {
    let all = object.metadata().finalizers.iter().flatten();
    let left: Vec<&String> = all.filter(|own| *own != finalizer).collect();
    match client.merge_if_unchanged(object, json!({"metadata": {"finalizers": left}})).await {
        Err(error) if !error.is_not_found() => Err(error),
        _ => Ok(()),
    }
}
