//! Uses revisions to track whether a cache reflects a controller's own writes.

use std::collections::HashMap;

use parking_lot::Mutex;

use crate::ObjectKey;

/// Tracks the latest revision written for each key that is still being reconciled. A controller can skip
/// reconciling until its cache reflects that write, to avoid repeating an action such as creating a child
/// with a generated name.
///
/// ```
/// use kontiki_client::{ObjectKey, Written};
///
/// let (written, key) = (Written::default(), ObjectKey::new("default", "web"));
/// written.note(&key, 42); // The resource version that the write returned.
/// assert!(!written.is_seen(&key, 41)); // The informer's `revision()`.
/// assert!(written.is_seen(&key, 42));
/// ```
#[derive(Default)]
pub struct Written {
    revisions: Mutex<HashMap<ObjectKey, PendingWrite>>,
}

#[derive(Default)]
struct PendingWrite {
    revision: u64,
    /// Whether a reconcile was deferred until the cache reaches `revision`.
    is_awaited: bool,
}

impl Written {
    /// Records a write for `key` at `revision`.
    pub fn note(&self, key: &ObjectKey, revision: u64) {
        let mut revisions = self.revisions.lock();
        let newest = revisions.entry(key.clone()).or_default();
        newest.revision = newest.revision.max(revision);
    }

    /// Drops the record of a deleted key.
    pub fn forget(&self, key: &ObjectKey) {
        self.revisions.lock().remove(key);
    }

    /// Whether a cache at revision `cached` reflects all writes recorded for `key`.
    pub fn is_seen(&self, key: &ObjectKey, cached: u64) -> bool {
        let mut revisions = self.revisions.lock();
        if let Some(unseen) = revisions.get_mut(key).filter(|unseen| unseen.revision > cached) {
            unseen.is_awaited = true;
            return false;
        }
        revisions.remove(key);
        true
    }

    /// Whether the last call to [`Self::is_seen`] for this key returned `false`.
    pub fn is_awaited(&self, key: &ObjectKey) -> bool {
        self.revisions.lock().get(key).is_some_and(|unseen| unseen.is_awaited)
    }
}
