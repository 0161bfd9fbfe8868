//! Checks that each change gets one revision, assigned in log order and identical on every member (invariants
//! S1 and S5).

use std::collections::BTreeMap;

use harness::check::log::{Change, ChangeLog};

/// The changes that members reported, each with the time of its first report.
#[derive(Default)]
pub struct Revisions {
    reported: BTreeMap<i64, (Change, u64)>,
}

impl Revisions {
    /// Records a change that a member reported. Returns whether it is new, or an error if it conflicts.
    pub fn reported(&mut self, member: usize, change: Change, at_ms: u64) -> Result<bool, String> {
        let is_new = !self.reported.contains_key(&change.revision);
        let (known, _) = *self.reported.entry(change.revision).or_insert((change, at_ms));
        if known != change {
            return Err(format!("m{member} reports {change:?}, but another member reported {known:?}"));
        }
        Ok(is_new)
    }

    /// Returns when a revision was first reported, in milliseconds.
    pub fn reported_at(&self, revision: i64) -> Option<u64> {
        self.reported.get(&revision).map(|(_, at)| *at)
    }

    /// Returns the highest reported revision.
    pub fn newest(&self) -> i64 {
        self.reported.last_key_value().map_or(1, |(revision, _)| *revision)
    }

    /// Returns the complete change log, or an error if it has gaps.
    pub fn log(&self) -> Result<ChangeLog, String> {
        ChangeLog::new(1, self.reported.values().map(|(change, _)| *change))
            .map_err(|fault| fault.to_string())
    }
}
