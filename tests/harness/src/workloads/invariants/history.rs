//! Watches have no gaps or duplicates, and each revision identifies one change.
//!
//! The ledger workload's custom resources are watched on every server. A change is known once it is
//! acknowledged or delivered by any watch. Every watch that advances past a known change's revision must
//! deliver that change, so a lost write also shows up as a gap.

use std::{collections::BTreeMap, time::Duration};

use super::{Verdict, require};
use crate::workloads::object::Object;

#[derive(Default)]
pub(crate) struct History {
    changes: BTreeMap<u64, Change>,
    /// The revision ranges that each server's watch has covered, as (exclusive start, inclusive end). Each
    /// list starts a new range.
    covered: BTreeMap<usize, Vec<(u64, u64)>>,
    /// The send time of each acknowledged write, by revision.
    sent: BTreeMap<u64, Duration>,
}

struct Change {
    what: (String, u64),
    delivered_by: Vec<usize>,
}

impl History {
    pub fn acknowledged(&mut self, object: &Object, sent: Duration) -> Verdict {
        self.sent.insert(object.metadata.revision, sent);
        self.learn(object, None)
    }

    pub fn listed(&mut self, server: usize, revision: u64) {
        self.covered.entry(server).or_default().push((revision, revision));
    }

    pub fn delivered(&mut self, server: usize, object: &Object) -> Verdict {
        let (revision, position) = (object.metadata.revision, self.position(server));
        require(revision > position, || {
            format!("server {server} delivered {object} after revision {position}")
        })?;
        self.learn(object, Some(server)).and(self.passed(server, revision))
    }

    /// Records that a server's watch has reached `revision`, and checks that it skipped no known change.
    pub fn passed(&mut self, server: usize, revision: u64) -> Verdict {
        let Some((_, end)) = self.covered.get_mut(&server).and_then(|all| all.last_mut()) else {
            return Ok(());
        };
        if revision <= *end {
            return Ok(());
        }
        let begin = std::mem::replace(end, revision) + 1;
        self.changes.range(begin..=revision).try_for_each(|(at, change)| change.require_of(server, *at))
    }

    /// Returns a server whose watch has not reached the last known change.
    pub fn behind(&self) -> Option<usize> {
        let last = self.changes.keys().next_back()?;
        self.covered.keys().copied().find(|server| self.position(*server) < *last)
    }

    /// Returns a lower bound for the commit time of `revision`, for any resource.
    pub fn not_before(&self, revision: u64) -> Duration {
        self.sent.range(..revision).next_back().map_or(Duration::ZERO, |(_, sent)| *sent)
    }

    fn position(&self, server: usize) -> u64 {
        self.covered.get(&server).and_then(|all| all.last()).map_or(0, |(_, end)| *end)
    }

    fn learn(&mut self, object: &Object, server: Option<usize>) -> Verdict {
        let (revision, what) = (object.metadata.revision, (object.metadata.name.clone(), object.spec.count));
        let change = self
            .changes
            .entry(revision)
            .or_insert_with(|| Change { what: what.clone(), delivered_by: Vec::new() });
        change.delivered_by.extend(server);
        require(change.what == what, || {
            format!("revision {revision} is both {:?} and {what:?}", change.what)
        })?;
        for (server, covered) in &self.covered {
            if covered.iter().any(|(after, end)| (after + 1..=*end).contains(&revision)) {
                change.require_of(*server, revision)?;
            }
        }
        Ok(())
    }
}

impl Change {
    fn require_of(&self, server: usize, revision: u64) -> Verdict {
        require(self.delivered_by.contains(&server), || {
            let (name, others) = (&self.what.0, &self.delivered_by);
            format!(
                "the watch on server {server} skipped {name} at revision {revision}; servers {others:?} delivered it"
            )
        })
    }
}

/// Checks that an event is consistent with the object's previous event and is not older than the watch's
/// `position`.
pub(crate) fn follows(old: Option<&Object>, new: &Object, is_added: bool, position: u64) -> Verdict {
    let revision = new.metadata.revision;
    let is_newer = revision >= position && old.is_none_or(|old| old.metadata.revision < revision);
    require(is_newer, || format!("{new} was delivered after revision {position}"))?;
    require(old.is_none() == is_added, || match is_added {
        true => format!("{new} was added twice"),
        false => format!("{new} changed, but was never added"),
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::workloads::object::example;

    fn thing(name: &str, revision: u64) -> Object {
        example(name, revision, json!({}))
    }

    fn watched() -> History {
        let mut history = History::default();
        history.listed(0, 1);
        history.listed(1, 1);
        history
    }

    #[test]
    fn a_gap_is_found_whether_the_change_is_known_before_or_after() {
        let mut history = watched();
        history.acknowledged(&thing("a", 2), Duration::ZERO).unwrap();
        assert!(history.delivered(0, &thing("b", 3)).is_err());

        let mut history = watched();
        history.passed(0, 5).unwrap();
        assert!(history.delivered(1, &thing("a", 2)).is_err());
    }

    #[test]
    fn a_repeat_and_a_revision_with_two_meanings_are_found() {
        let mut history = watched();
        history.delivered(0, &thing("a", 2)).unwrap();
        assert!(history.delivered(0, &thing("a", 2)).is_err());
        assert!(history.delivered(1, &thing("b", 2)).is_err());
    }

    #[test]
    fn a_relist_may_skip_earlier_changes() {
        let mut history = watched();
        history.listed(0, 4);
        history.delivered(1, &thing("a", 3)).unwrap();
        history.delivered(0, &thing("b", 5)).unwrap();
        history.acknowledged(&thing("b", 5), Duration::from_secs(7)).unwrap();
        assert_eq!(history.behind(), Some(1));
        assert_eq!([5, 6].map(|revision| history.not_before(revision).as_secs()), [0, 7]);
    }

    #[test]
    fn an_event_must_follow_from_the_last_one() {
        let (old, new) = (thing("a", 2), thing("a", 4));
        assert!(follows(Some(&old), &new, false, 3).is_ok());
        assert!(follows(Some(&new), &new, false, 4).is_err());
        assert!(follows(Some(&old), &new, false, 5).is_err());
        assert!(follows(Some(&old), &new, true, 3).is_err());
        assert!(follows(None, &new, false, 3).is_err());
    }
}
