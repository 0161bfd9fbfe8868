//! A member whose durable Raft state was lost or corrupted never votes or accepts entries (invariant S7).

use std::collections::{HashMap, HashSet};

use raft::ObservedVote;

/// Tracks the members that must no longer participate in Raft, and why.
#[derive(Default)]
pub struct BarredMembers {
    /// The members that have voted or appended entries. Only they have durable Raft state to lose.
    promised: HashSet<usize>,
    because: HashMap<usize, &'static str>,
}

impl BarredMembers {
    /// Bars a member that lost its Raft state from voting or appending again, if it has ever done either.
    pub fn demand(&mut self, member: usize, because: &'static str) {
        if self.promised.contains(&member) {
            self.because.insert(member, because);
        }
    }

    /// Whether a member is barred from participating.
    pub fn is_demanded(&self, member: usize) -> bool {
        self.because.contains_key(&member)
    }

    /// Checks a vote. A member that lost its Raft state may campaign, but must not vote for another member or
    /// accept a leader.
    pub fn voted(&mut self, member: usize, id: u64, vote: ObservedVote) -> Result<(), String> {
        self.promised.insert(member);
        match self.because.get(&member) {
            Some(because) if vote.candidate != id || vote.leads => {
                Err(format!("m{member} {because} and voted for {:x} in term {}", vote.candidate, vote.term.0))
            }
            Some(_) | None => Ok(()),
        }
    }

    /// Checks a log append. A member that lost its Raft state may write only entry 0, which bootstraps a new
    /// Raft group.
    pub fn appended(&mut self, member: usize, index: u64) -> Result<(), String> {
        self.promised.insert(member);
        match self.because.get(&member) {
            Some(because) if index > 0 => Err(format!("m{member} {because} and appended entry {index}")),
            Some(_) | None => Ok(()),
        }
    }
}
