//! Controller expectations.
//!
//! Keeps a controller from acting on a cache that does not yet reflect its own writes.
//!
//! Upstream counts expected creations and deletions. This module uses revisions instead: an owner object is
//! not reconciled until the cache has reached the revision of the children created for it and reflects the
//! children deleted for it.

use std::collections::HashMap;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::{Informer, ObjectKey, informer::Cached, limits, refs};

/// Tracks, per owner, child creations and deletions that the cache has not observed yet. A controller that
/// counts its children must wait until its expectations are [`satisfied`](Self::satisfied).
///
/// ```
/// # #[tokio::main] async fn main() -> Result<(), Box<dyn std::error::Error>> {
/// # use k8s_openapi::api::core::v1::ConfigMap;
/// # use kontiki_client::{Expectations, ObjectKey};
/// # let server = std::sync::Arc::new(kontiki_client::fake::Objects::new());
/// # let context = kontiki_client::Context::new(server.clone(), "test", Default::default());
/// # let map: ConfigMap = serde_json::from_str(r#"{"metadata": {"namespace": "shop", "name": "prices"}}"#)?;
/// let (expectations, owner) = (Expectations::default(), ObjectKey::new("shop", "catalog"));
/// let children = context.informers.get::<ConfigMap>();
/// expectations.created(&owner, [context.client.create(&map).await?].iter());
/// children.changes().next().await;
/// assert!(expectations.satisfied(&owner, &children));
/// # Ok(()) }
/// ```
#[derive(Default)]
pub struct Expectations {
    owners: Mutex<HashMap<ObjectKey, Expected>>,
}

struct Expected {
    revision: u64,
    gone: Vec<(ObjectKey, Option<String>)>,
    since: Instant,
}

impl Expectations {
    /// Records created children. The cache must reach the newest one's revision.
    pub fn created<'a, K: Cached>(&self, owner: &ObjectKey, children: impl Iterator<Item = &'a K>) {
        let Some(newest) = children.map(|child| refs::revision(child.meta())).max() else { return };
        let mut owners = self.owners.lock();
        let expected = owners.entry(owner.clone()).or_insert_with(Expected::now);
        expected.revision = expected.revision.max(newest);
    }

    /// Records deleted children. The cache must show them as terminating or removed.
    pub fn deleted<'a, K: Cached>(&self, owner: &ObjectKey, children: impl Iterator<Item = &'a K>) {
        let gone: Vec<_> =
            children.map(|child| (ObjectKey::of(child.meta()), child.meta().uid.clone())).collect();
        if !gone.is_empty() {
            self.owners.lock().entry(owner.clone()).or_insert_with(Expected::now).gone.extend(gone);
        }
    }

    /// Drops the expectations of a deleted owner.
    pub fn forget(&self, owner: &ObjectKey) {
        self.owners.lock().remove(owner);
    }

    /// Whether the cache reflects all writes made for the owner, or the expectations have timed out.
    pub fn satisfied<K: Cached>(&self, owner: &ObjectKey, children: &Informer<K>) -> bool {
        let mut owners = self.owners.lock();
        let Some(expected) = owners.get(owner) else { return true };
        let ended = |(key, uid): &(ObjectKey, Option<String>)| {
            children
                .get(key)
                .is_none_or(|child| child.meta().uid != *uid || child.meta().deletion_timestamp.is_some())
        };
        let satisfied = children.revision() >= expected.revision && expected.gone.iter().all(ended)
            || expected.since.elapsed() > limits::EXPECTATION_TIMEOUT;
        if satisfied {
            owners.remove(owner);
        }
        satisfied
    }
}

impl Expected {
    fn now() -> Self {
        Self { revision: 0, gone: Vec::new(), since: Instant::now() }
    }
}
