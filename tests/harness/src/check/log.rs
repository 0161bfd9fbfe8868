//! The ordered log of all changes, as delivered by one complete watch from the first revision.

use std::collections::{BTreeMap, HashMap};

use crate::check::kv::{Call, Cell, Reply};
use crate::check::linear::Timed;

/// A change of one key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Change {
    /// The revision of the change.
    pub revision: i64,
    /// The key's number.
    pub key: usize,
    /// The new value, or `None` for a deletion.
    pub value: Option<u64>,
    /// The previous value, if the watch requested it.
    pub before: Option<Option<u64>>,
}

/// A violation in the change log, or in a client's observations.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Fault {
    /// Revisions are not consecutive.
    #[error("revision {after} is followed by {revision}")]
    Gap {
        /// The last revision before the gap.
        after: i64,
        /// The first revision after the gap.
        revision: i64,
    },
    /// An acknowledged change is missing or differs.
    #[error("{call:?} was acknowledged, and the log has {found:?} at its revision")]
    Lost {
        /// The request and its response.
        call: Box<Call>,
        /// The change that the log has at the acknowledged revision, if any.
        found: Option<Change>,
    },
    /// A read returned a state that never existed.
    #[error("at revision {revision} key {key} held {truth:?}, a read saw {seen:?}")]
    NeverWas {
        /// The revision of the read.
        revision: i64,
        /// The key's number.
        key: usize,
        /// The value according to the log.
        truth: Option<Cell>,
        /// The value that the read returned.
        seen: Option<Cell>,
    },
}

/// All changes in order; one for each revision.
#[derive(Clone, Debug, Default)]
pub struct ChangeLog {
    changes: BTreeMap<i64, Change>,
    values: HashMap<u64, i64>,
    first: i64,
}

impl ChangeLog {
    /// Builds the log from changes whose revisions must be consecutive from `first + 1`.
    pub fn new(first: i64, changes: impl IntoIterator<Item = Change>) -> Result<Self, Fault> {
        let mut log = Self { first, ..Self::default() };
        let mut after = first;
        for change in changes {
            if change.revision != after + 1 {
                return Err(Fault::Gap { after, revision: change.revision });
            }
            after = change.revision;
            log.values.extend(change.value.map(|value| (value, change.revision)));
            log.changes.insert(change.revision, change);
        }
        Ok(log)
    }

    /// The newest revision.
    pub fn newest(&self) -> i64 {
        self.changes.last_key_value().map_or(self.first, |(revision, _)| *revision)
    }

    /// Returns the number of changes.
    pub fn len(&self) -> usize {
        self.changes.len()
    }

    /// Whether nothing was changed.
    pub fn is_empty(&self) -> bool {
        self.changes.is_empty()
    }

    /// Returns the change made at `revision`.
    pub fn at(&self, revision: i64) -> Option<&Change> {
        self.changes.get(&revision)
    }

    /// Returns the changes with revisions in `from..=upto`.
    pub fn between(&self, from: i64, upto: i64) -> impl Iterator<Item = &Change> {
        self.changes.range(from..).map(|(_, change)| change).take_while(move |change| change.revision <= upto)
    }

    /// Returns the revision that wrote `value`.
    pub fn written_at(&self, value: u64) -> Option<i64> {
        self.values.get(&value).copied()
    }

    /// Returns a key's value at a revision.
    pub fn held(&self, key: usize, revision: i64) -> Option<Cell> {
        let before = self.changes.range(..=revision).rev().map(|(_, change)| change);
        let last = before.into_iter().find(|change| change.key == key)?;
        last.value.map(|value| Cell { value, revision: last.revision })
    }

    /// Checks that the log contains every acknowledged change at its revision.
    pub fn holds_all(&self, history: &[Timed<Call>]) -> Result<(), Fault> {
        for timed in history {
            let Some(Reply::Changed { revision }) = timed.call.reply else { continue };
            let (key, value) = (timed.call.action.key(), timed.call.action.value());
            let found = self.at(revision);
            if !found.is_some_and(|change| change.key == key && change.value == value) {
                return Err(Fault::Lost { call: Box::new(timed.call.clone()), found: found.copied() });
            }
        }
        Ok(())
    }

    /// Checks that a serializable read matches the state at its revision.
    pub fn is_past(&self, key: usize, revision: i64, seen: Option<Cell>) -> Result<(), Fault> {
        let truth = self.held(key, revision);
        if truth != seen || revision > self.newest() {
            return Err(Fault::NeverWas { revision, key, truth, seen });
        }
        Ok(())
    }
}
