//! Controller expectations.
//!
//! Protection against a cache that lags behind our own writes.
//!
//! Upstream counts expected additions and deletions. Here the API's revisions do: after writes up to a
//! revision, an owner waits until the cache has seen that revision and no longer shows what was deleted.

use std::collections::HashMap;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::{Informer, ObjectKey, informer::Cached, limits, refs};

/// The creations and deletions of children that the cache has yet to show, by owner. A controller that counts its children
/// must not act while they are not [`satisfied`](Self::satisfied). See [`crate::driver`] for an example.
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
    /// The owner's children were created: the cache must have seen the newest.
    pub fn created<'a, K: Cached>(&self, owner: &ObjectKey, children: impl Iterator<Item = &'a K>) {
        let Some(newest) = children.map(|child| refs::revision(child.meta())).max() else { return };
        let mut owners = self.owners.lock();
        let expected = owners.entry(owner.clone()).or_insert_with(Expected::now);
        expected.revision = expected.revision.max(newest);
    }

    /// The owner's children were deleted: the cache must show them ending or gone.
    pub fn deleted<'a, K: Cached>(&self, owner: &ObjectKey, children: impl Iterator<Item = &'a K>) {
        let gone: Vec<_> =
            children.map(|child| (ObjectKey::of(child.meta()), child.meta().uid.clone())).collect();
        if !gone.is_empty() {
            self.owners.lock().entry(owner.clone()).or_insert_with(Expected::now).gone.extend(gone);
        }
    }

    /// The owner is gone.
    pub fn forget(&self, owner: &ObjectKey) {
        self.owners.lock().remove(owner);
    }

    /// Whether the cache shows the owner all of its own writes.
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
