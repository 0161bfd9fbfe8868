//! Injects the known bugs M1 and M2, in which the leader counts entries as replicated to a member that does
//! not have them.
//!
//! The original bugs were inside openraft, whose code cannot be modified here. Altering acknowledgments
//! before they reach openraft has the same effect.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use parking_lot::Mutex;

use crate::bugs::{Bug, is_on};
use crate::record::{Append, Appended, LogId};

/// The injected bug M1 miscounts the quorum only with at least this many followers, that is, in a group of
/// four or more.
const OTHERS_MIN: usize = 3;

/// The acknowledgments of all members. Clones share the same state.
#[derive(Clone, Default)]
pub(super) struct OvercountedAcks {
    state: Arc<Mutex<State>>,
}

#[derive(Default)]
struct State {
    /// The newest entry that each member acknowledged.
    acknowledged: HashMap<u64, LogId>,
    /// The members that rejected entries with a log conflict.
    reverted: HashSet<u64>,
}

/// A replication stream to one member.
#[derive(Clone)]
pub(super) struct Stream {
    overcounted: OvercountedAcks,
    target: u64,
    /// The newest entry that was sent.
    sent: Arc<Mutex<Option<LogId>>>,
}

impl OvercountedAcks {
    /// Starts tracking a stream to a member.
    pub(super) fn stream(&self, target: u64) -> Stream {
        Stream { overcounted: self.clone(), target, sent: Arc::default() }
    }
}

impl Stream {
    /// Records the last entry sent.
    pub(super) fn sent(&self, append: &Append<'_>) {
        if let Some(entry) = append.entries.last() {
            *self.sent.lock() = Some(entry.id);
        }
    }

    /// Falsifies a response. The result never acknowledges more entries than were sent, because openraft
    /// would detect that.
    pub(super) fn received(&self, response: Appended) -> Appended {
        let mut state = self.overcounted.state.lock();
        let matched = match response {
            Appended::Matched(Some(matched)) => matched,
            Appended::Conflict(_) => {
                state.reverted.insert(self.target);
                return response;
            }
            Appended::Matched(None) | Appended::HigherVote(_) => return response,
        };
        state.acknowledged.insert(self.target, matched);
        let Some(sent) = *self.sent.lock() else { return response };
        if is_on(Bug::M2) && state.reverted.contains(&self.target) {
            return Appended::Matched(Some(matched.max(sent)));
        }
        let of_this_term: Vec<LogId> =
            state.acknowledged.values().copied().filter(|id| id.term == sent.term).collect();
        match of_this_term.iter().max() {
            Some(best) if is_on(Bug::M1) && of_this_term.len() >= OTHERS_MIN => {
                Appended::Matched(Some(matched.max(sent.min(*best))))
            }
            Some(_) | None => response,
        }
    }
}
