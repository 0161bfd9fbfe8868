//! The changes of one transaction, which share a revision and are delivered to watches together.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use store_client::{Change, KeyValue, Revision};

/// All changes of one revision.
#[derive(Debug)]
pub struct ChangeSet {
    /// The revision.
    pub revision: Revision,
    /// The changes in the order in which they were made.
    pub changes: Vec<Change>,
    /// The wire encoding of each change, computed for the first watcher and reused for the others.
    encoded: OnceLock<Box<[OnceLock<Bytes>]>>,
    _counted: Option<CountedBytes>,
}

/// A guard that subtracts its bytes from a shared total on drop.
#[derive(Debug)]
struct CountedBytes {
    total: Arc<AtomicUsize>,
    bytes: usize,
}

impl Drop for CountedBytes {
    fn drop(&mut self) {
        self.total.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

impl ChangeSet {
    /// Creates the change set for a revision.
    pub fn new(revision: Revision, changes: Vec<Change>) -> Self {
        Self { revision, changes, encoded: OnceLock::new(), _counted: None }
    }

    /// Returns the total size of the keys and values in bytes.
    pub fn bytes(&self) -> usize {
        self.changes.iter().map(|change| change.kv.key.len() + change.kv.value.len()).sum()
    }

    /// Returns a deep copy whose size counts toward `total` until it is dropped. Keys and values received
    /// from a peer are slices of a larger message, which a slow watcher would otherwise keep in memory.
    pub fn copy_counted(&self, total: &Arc<AtomicUsize>) -> Self {
        let copy = |change: &Change| {
            let kv = &change.kv;
            let (key, value) = (Bytes::copy_from_slice(&kv.key), Bytes::copy_from_slice(&kv.value));
            Change { kv: KeyValue { key, value, ..kv.clone() }, ..change.clone() }
        };
        let counted = CountedBytes { total: total.clone(), bytes: self.bytes() };
        total.fetch_add(counted.bytes, Ordering::Relaxed);
        Self { _counted: Some(counted), ..Self::new(self.revision, self.changes.iter().map(copy).collect()) }
    }

    /// Returns the encoded change at index `at`. `encode` runs only once, and all watchers share the result.
    pub fn encoded(&self, at: usize, encode: impl FnOnce(&Change) -> Bytes) -> &Bytes {
        let encoded = self.encoded.get_or_init(|| self.changes.iter().map(|_| OnceLock::new()).collect());
        encoded[at].get_or_init(|| encode(&self.changes[at]))
    }
}
