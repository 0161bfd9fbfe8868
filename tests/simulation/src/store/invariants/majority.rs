//! A majority has appended an entry before any member applies it.
//!
//! The check requires a majority of the initial cluster size. Although membership can change, no quorum is
//! smaller than that, because the initial size is odd and members leave one at a time. To avoid false
//! positives, an entry counts as appended until it is truncated or overwritten, even if a crash lost it.

use std::collections::{BTreeMap, HashMap};

use raft::ObservedEntry;

/// The entries that each member has appended.
pub struct Majority {
    founders: usize,
    /// For each member, the term at each index.
    taken: HashMap<usize, BTreeMap<u64, u64>>,
    /// The highest index that any member has applied.
    applied: u64,
}

impl Majority {
    /// Creates the checker for a cluster with `founders` initial members.
    pub fn new(founders: usize) -> Self {
        Self { founders, taken: HashMap::new(), applied: 0 }
    }

    /// Records an entry that a member appended.
    pub fn appended(&mut self, member: usize, entry: ObservedEntry) {
        self.truncated(member, entry.index.0);
        self.taken.entry(member).or_default().insert(entry.index.0, entry.term.0);
    }

    /// Records that a member truncated its log at index `from`.
    pub fn truncated(&mut self, member: usize, from: u64) {
        self.taken.entry(member).or_default().split_off(&from);
    }

    /// Checks that a majority has appended a command that a member applied.
    pub fn applied(&mut self, member: usize, command: ObservedEntry) -> Result<(), String> {
        let (index, term) = (command.index.0, command.term.0);
        if index <= self.applied {
            return Ok(());
        }
        self.applied = index;
        let takers = self.taken.values().filter(|taken| taken.get(&index) == Some(&term)).count();
        match takers > self.founders / 2 {
            true => Ok(()),
            false => Err(format!(
                "m{member} applies entry {index} of term {term}, which only {takers} of {} appended",
                self.founders
            )),
        }
    }
}
