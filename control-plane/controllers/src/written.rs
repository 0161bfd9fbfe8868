//! Waits for a cache to have seen our own writes, by the API's revisions.

use std::collections::HashMap;

use client::ObjectKey;
use parking_lot::Mutex;

/// The newest revision written for each key that is still worked on.
#[derive(Default)]
pub(crate) struct Written {
    revisions: Mutex<HashMap<ObjectKey, Unseen>>,
}

#[derive(Default)]
struct Unseen {
    revision: u64,
    /// A pass was put off until the cache shows it.
    is_awaited: bool,
}

impl Written {
    /// Something was written for the key at this revision.
    pub(crate) fn note(&self, key: &ObjectKey, revision: u64) {
        let mut revisions = self.revisions.lock();
        let newest = revisions.entry(key.clone()).or_default();
        newest.revision = newest.revision.max(revision);
    }

    /// The key is gone.
    pub(crate) fn forget(&self, key: &ObjectKey) {
        self.revisions.lock().remove(key);
    }

    /// Whether a cache at this revision shows all of it.
    pub(crate) fn is_seen(&self, key: &ObjectKey, cached: u64) -> bool {
        let mut revisions = self.revisions.lock();
        if let Some(unseen) = revisions.get_mut(key).filter(|unseen| unseen.revision > cached) {
            unseen.is_awaited = true;
            return false;
        }
        revisions.remove(key);
        true
    }

    /// Whether [`Self::is_seen`] has said no since it last said yes.
    pub(crate) fn is_awaited(&self, key: &ObjectKey) -> bool {
        self.revisions.lock().get(key).is_some_and(|unseen| unseen.is_awaited)
    }
}
