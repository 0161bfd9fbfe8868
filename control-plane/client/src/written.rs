//! Waits for a cache to have seen our own writes, by the API's revisions.

use std::collections::HashMap;

use parking_lot::Mutex;

use crate::ObjectKey;

/// The newest revision written for each key that is still worked on. A controller that must not act twice, for
/// example create a second child with a generated name, skips its pass until the cache shows its last write.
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
    pub fn note(&self, key: &ObjectKey, revision: u64) {
        let mut revisions = self.revisions.lock();
        let newest = revisions.entry(key.clone()).or_default();
        newest.revision = newest.revision.max(revision);
    }

    /// The key is gone.
    pub fn forget(&self, key: &ObjectKey) {
        self.revisions.lock().remove(key);
    }

    /// Whether a cache at this revision shows all of it.
    pub fn is_seen(&self, key: &ObjectKey, cached: u64) -> bool {
        let mut revisions = self.revisions.lock();
        if let Some(unseen) = revisions.get_mut(key).filter(|unseen| unseen.revision > cached) {
            unseen.is_awaited = true;
            return false;
        }
        revisions.remove(key);
        true
    }

    /// Whether [`Self::is_seen`] has said no since it last said yes.
    pub fn is_awaited(&self, key: &ObjectKey) -> bool {
        self.revisions.lock().get(key).is_some_and(|unseen| unseen.is_awaited)
    }
}
