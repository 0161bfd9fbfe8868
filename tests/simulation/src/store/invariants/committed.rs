//! State machine safety: all members apply the same command at each index, in order and once per process
//! lifetime.

use std::collections::{BTreeMap, HashMap};

use raft::ObservedEntry;

/// The commands that any member has applied.
#[derive(Default)]
pub struct Committed {
    commands: BTreeMap<u64, (u64, u32)>,
    reached: HashMap<usize, u64>,
}

impl Committed {
    /// Records and checks a command that a member applied.
    pub fn applied(&mut self, member: usize, command: ObservedEntry) -> Result<(), String> {
        let index = command.index.0;
        let found = (command.term.0, command.digest);
        let known = *self.commands.entry(index).or_insert(found);
        if known != found {
            return Err(format!("index {index} was applied as {known:x?} and as {found:x?}"));
        }
        let reached = self.reached.insert(member, index).unwrap_or(0);
        if index <= reached && reached > 0 {
            return Err(format!("index {index} was applied after {reached}"));
        }
        Ok(())
    }

    /// Records a restart, after which the member may reapply commands.
    pub fn restarted(&mut self, member: usize) {
        self.reached.remove(&member);
    }

    /// Returns the number of distinct applied commands.
    pub fn count(&self) -> u64 {
        self.commands.len() as u64
    }
}
