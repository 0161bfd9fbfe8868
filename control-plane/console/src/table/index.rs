//! A cache of the table cells of live objects, kept while clients sort or search them.
//!
//! An object is immutable at a given revision, so entries need no invalidation: an updated object has a new
//! key, and the unused old entry is evicted. All users share the index. Each request looks up only the
//! objects in its own authorized list.

use std::{
    collections::HashMap,
    hash::{BuildHasher as _, RandomState},
};

use super::columns::Cells;

/// Table cells, keyed by a hash of the object's identity and revision.
pub(super) struct Index {
    /// The cells of each object, with a flag that records whether they were used since the last eviction
    /// pass.
    entries: HashMap<u64, (Cells, bool)>,
    hasher: RandomState,
    bytes: usize,
    bytes_max: usize,
}

/// Counts of objects that are not indexed yet.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct UnindexedCounts {
    /// The number of objects left unindexed because the request ran out of time.
    pub(super) pending: usize,
    /// The number of objects left unindexed because the index is full.
    pub(super) skipped: usize,
}

impl Index {
    pub(super) fn new(bytes_max: usize) -> Self {
        Self { entries: HashMap::new(), hasher: RandomState::new(), bytes: 0, bytes_max }
    }

    /// Computes an entry key. The hash is randomly keyed, so an attacker cannot force a collision with
    /// another object.
    pub(super) fn key(&self, identity: impl std::hash::Hash) -> u64 {
        self.hasher.hash_one(identity)
    }

    /// Indexes missing entries while time and space remain. `read` receives a position in `keys`.
    pub(super) fn fill(
        &mut self,
        keys: &[u64],
        mut has_time: impl FnMut() -> bool,
        mut read: impl FnMut(usize) -> Cells,
    ) -> UnindexedCounts {
        let mut unread = UnindexedCounts::default();
        for (at, key) in keys.iter().enumerate() {
            if let Some((_, is_used)) = self.entries.get_mut(key) {
                *is_used = true;
            } else if self.bytes >= self.bytes_max {
                unread.skipped += 1;
            } else if unread.pending > 0 || !has_time() {
                unread.pending += 1;
            } else {
                let cells = read(at);
                self.bytes += cells.bytes();
                self.entries.insert(*key, (cells, true));
            }
        }
        unread
    }

    pub(super) fn get(&self, key: u64) -> Option<&Cells> {
        self.entries.get(&key).map(|(cells, _)| cells)
    }

    /// Evicts entries unused since the last sweep. Returns whether any remain.
    pub(super) fn sweep(&mut self) -> bool {
        self.entries.retain(|_, (_, is_used)| std::mem::take(is_used));
        self.entries.shrink_to_fit();
        self.bytes = self.entries.values().map(|(cells, _)| cells.bytes()).sum();
        !self.entries.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Fills the index with a time budget that allows reading two objects. Returns the positions of the
    /// objects read, and the numbers of pending and skipped objects.
    fn fill(index: &mut Index, keys: &[u64]) -> (Vec<usize>, usize, usize) {
        let (mut read, mut time) = (Vec::new(), 0..2);
        let record = |at| {
            read.push(at);
            Cells::default()
        };
        let UnindexedCounts { pending, skipped } = index.fill(keys, || time.next().is_some(), record);
        (read, pending, skipped)
    }

    #[test]
    fn only_changed_objects_are_reindexed_within_limits() {
        let mut index = Index::new(4 * Cells::default().bytes());
        assert_eq!(fill(&mut index, &[1, 2, 3]), (vec![0, 1], 1, 0));
        assert_eq!(fill(&mut index, &[1, 2, 3]), (vec![2], 0, 0));
        assert!(index.sweep());
        assert_eq!(fill(&mut index, &[1, 4, 5]), (vec![1], 0, 1));
        assert!(index.sweep());
        assert_eq!(fill(&mut index, &[1, 4, 5]), (vec![2], 0, 0), "2 and 3 have made room");
        assert!(index.sweep() && !index.sweep());
    }
}
