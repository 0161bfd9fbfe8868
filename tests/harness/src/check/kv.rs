//! A sequential model of the store: a fixed set of keys, one revision per change, and responses that carry
//! revisions.

use crate::check::linear::{Model, Timed};
use crate::check::log::ChangeLog;

/// A client request. Values are unique within a history, so each identifies its write.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Action {
    /// Write a value.
    Put {
        /// The key's number.
        key: usize,
        /// The value.
        value: u64,
    },
    /// Delete a key.
    Delete {
        /// The key's number.
        key: usize,
    },
    /// Compare-and-swap: writes a value if the key's mod revision matches, and otherwise reads the key.
    Swap {
        /// The key's number.
        key: usize,
        /// The expected mod revision, or 0 for an absent key.
        expected: i64,
        /// The value.
        value: u64,
    },
    /// Read a key.
    Get {
        /// The key's number.
        key: usize,
    },
}

/// A value and the revision that wrote it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Cell {
    /// The value.
    pub value: u64,
    /// The revision of the write.
    pub revision: i64,
}

/// The store's response. `revision` is taken from the response header.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reply {
    /// The request changed the key.
    Changed {
        /// The revision of the change.
        revision: i64,
    },
    /// The request changed nothing and returned the key's state.
    Unchanged {
        /// The newest revision.
        revision: i64,
        /// The key's value, or `None` if it is absent.
        cell: Option<Cell>,
    },
}

/// A request and its response.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Call {
    /// The request.
    pub action: Action,
    /// The response, or `None` if the outcome is unknown.
    pub reply: Option<Reply>,
}

/// The state of the modeled store.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct State {
    revision: i64,
    cells: Vec<Option<Cell>>,
}

/// The model of an initially empty store.
#[derive(Clone, Debug)]
pub struct Store {
    /// The number of keys.
    pub keys: usize,
    /// The revision before the first call.
    pub revision: i64,
}

impl Action {
    pub(super) fn key(&self) -> usize {
        match self {
            Self::Put { key, .. } | Self::Delete { key } | Self::Swap { key, .. } | Self::Get { key } => *key,
        }
    }

    /// Returns the value that the request writes, if any.
    pub fn value(&self) -> Option<u64> {
        match self {
            Self::Put { value, .. } | Self::Swap { value, .. } => Some(*value),
            Self::Delete { .. } | Self::Get { .. } => None,
        }
    }

    /// Returns the request's effect on a key: `None` for no change, or `Some(None)` for a deletion.
    fn effect(&self, cell: Option<Cell>) -> Option<Option<u64>> {
        match self {
            Self::Put { value, .. } => Some(Some(*value)),
            Self::Delete { .. } => cell.map(|_| None),
            Self::Swap { expected, value, .. } => {
                (cell.map_or(0, |cell| cell.revision) == *expected).then_some(Some(*value))
            }
            Self::Get { .. } => None,
        }
    }
}

impl Model for Store {
    type State = State;
    type Call = Call;

    fn initial(&self) -> State {
        State { revision: self.revision, cells: vec![None; self.keys] }
    }

    fn step(&self, state: &State, call: &Call) -> Option<State> {
        let key = call.action.key();
        let cell = *state.cells.get(key)?;
        let effect = call.action.effect(cell);
        let fits = match (call.reply, effect) {
            (None, _) => true,
            (Some(Reply::Changed { revision }), Some(_)) => revision == state.revision + 1,
            (Some(Reply::Unchanged { revision, cell: held }), None) => {
                revision == state.revision && held == cell
            }
            (Some(Reply::Changed { .. }), None) | (Some(Reply::Unchanged { .. }), Some(_)) => false,
        };
        if !fits {
            return None;
        }
        let mut after = state.clone();
        if let Some(left) = effect {
            after.revision += 1;
            after.cells[key] = left.map(|value| Cell { value, revision: after.revision });
        }
        Some(after)
    }
}

/// Resolves operations with an unknown outcome by using the complete change log. A write whose value is in
/// the log was committed at that revision, at some time after its invocation. Other writes and all reads are
/// dropped. Deletions remain unknown.
pub fn tighten(history: Vec<Timed<Call>>, log: &ChangeLog) -> Vec<Timed<Call>> {
    let settle = |mut timed: Timed<Call>| {
        if timed.call.reply.is_some() {
            return Some(timed);
        }
        match timed.call.action {
            Action::Put { value, .. } | Action::Swap { value, .. } => {
                let revision = log.written_at(value)?;
                timed.call.reply = Some(Reply::Changed { revision });
                Some(timed)
            }
            Action::Delete { .. } => Some(timed),
            Action::Get { .. } => None,
        }
    };
    history.into_iter().filter_map(settle).collect()
}
