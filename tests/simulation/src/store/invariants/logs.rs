//! Log matching: if two logs share an entry, they are identical up to that entry.
//!
//! Each entry must have the same content and the same predecessor as every other entry with its index and
//! term. By induction, this covers the whole prefix.

use std::collections::{BTreeMap, HashMap};

use raft::ObservedEntry;

/// All entries ever appended, and each member's current log.
#[derive(Default)]
pub struct Logs {
    /// Maps (index, term) to the entry's digest and, if known, the previous entry's term.
    entries: HashMap<(u64, u64), (u32, Option<u64>)>,
    members: HashMap<usize, BTreeMap<u64, u64>>,
}

impl Logs {
    /// Records and checks an entry that a member appended.
    pub fn appended(&mut self, member: usize, entry: ObservedEntry) -> Result<(), String> {
        let (index, term) = (entry.index.0, entry.term.0);
        let log = self.members.entry(member).or_default();
        log.split_off(&index);
        let before = index.checked_sub(1).and_then(|before| log.get(&before)).copied();
        log.insert(index, term);
        let known = self.entries.entry((index, term)).or_insert((entry.digest, before));
        if known.0 != entry.digest {
            return Err(format!("entry {index} of term {term} has two contents"));
        }
        match (known.1, before) {
            (Some(known), Some(before)) if known != before => Err(format!(
                "entry {index} of term {term} follows an entry of term {known} and one of {before}"
            )),
            (None, Some(_)) => {
                known.1 = before;
                Ok(())
            }
            _ => Ok(()),
        }
    }

    /// Records that a member truncated its log at index `from`.
    pub fn truncated(&mut self, member: usize, from: u64) {
        self.members.entry(member).or_default().split_off(&from);
    }

    /// Forgets a member's log, because it may have lost some or all of its entries.
    pub fn forgotten(&mut self, member: usize) {
        // A crash leaves a prefix of the log, and the next append overwrites any recorded entries after that
        // prefix. However, the crash may also have undone a truncation, so the predecessor of the next
        // appended entry is unknown.
        self.members.remove(&member);
    }
}
