//! The cells of present objects, for as long as somebody sorts or searches them.
//!
//! An object at a revision never changes, so an entry is never wrong and follows nothing: a changed object has another key, and the
//! old entry goes because nobody asks for it. All users share the index; what a user sees is decided by the list that is looked up.

use std::{
    collections::HashMap,
    hash::{BuildHasher as _, RandomState},
};

use super::columns::Cells;

/// See the module.
pub(super) struct Index {
    /// With whether each was asked for since the last sweep.
    entries: HashMap<u64, (Cells, bool)>,
    hasher: RandomState,
    bytes: usize,
    bytes_max: usize,
}

/// How many objects have no cells yet.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Unread {
    /// For lack of time.
    pub(super) pending: usize,
    /// For lack of room.
    pub(super) skipped: usize,
}

impl Index {
    pub(super) fn new(bytes_max: usize) -> Self {
        Self { entries: HashMap::new(), hasher: RandomState::new(), bytes: 0, bytes_max }
    }

    /// The hash has a secret key, so nobody can aim for the entry of another object.
    pub(super) fn key(&self, identity: impl std::hash::Hash) -> u64 {
        self.hasher.hash_one(identity)
    }

    /// Has `read` make the cells that are missing, by their position in `keys`, while there is time and room.
    pub(super) fn fill(
        &mut self,
        keys: &[u64],
        mut has_time: impl FnMut() -> bool,
        mut read: impl FnMut(usize) -> Cells,
    ) -> Unread {
        let mut unread = Unread::default();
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

    /// Forgets what nobody has asked for since the last call, and says whether anything is left.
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

    /// Has time for two objects; answers the positions that were read.
    fn fill(index: &mut Index, keys: &[u64]) -> (Vec<usize>, usize, usize) {
        let (mut read, mut time) = (Vec::new(), 0..2);
        let record = |at| {
            read.push(at);
            Cells::default()
        };
        let Unread { pending, skipped } = index.fill(keys, || time.next().is_some(), record);
        (read, pending, skipped)
    }

    #[test]
    fn only_what_changed_is_read_again_within_time_and_room() {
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
