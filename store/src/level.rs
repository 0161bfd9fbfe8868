//! Rolling upgrades: the formats and commands that a mixed-version cluster may use.
//!
//! A new version may write or send data that older versions do not understand. Each such feature belongs to a
//! level and is used only once the cluster has reached it, like etcd's cluster version.
//!
//! The leader raises the level with a log command after all members have supported the new level for some
//! time. Until then, any member can be downgraded. Afterward, older versions refuse to start and report the
//! reason.
//!
//! | level | enables |
//! |---|---|
//! | 1 | everything that is not named below |
//! | 2 | the servers above the store serve the API of Kubernetes 1.36 |
//! | 3 | they serve the API of Kubernetes 1.37 |
//! | 4 | the Raft log and backups are compressed |
//!
//! A new command, table or record type needs a new row here and a check of
//! [`Machine::level`](crate::machine::Machine::level) before use. This module only decides when to raise the
//! level; `background` polls the members.

use std::fmt;
use std::time::Duration;

use tokio::time::Instant;

/// A cluster feature level. Higher levels include the lower ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Level(pub u32);

impl Level {
    /// The initial feature level of a new cluster.
    pub const FIRST: Self = Self(1);
    /// The level from which the Raft log and backups are compressed.
    pub const COMPRESSION: Self = Self(4);
    /// The highest level that this binary supports.
    pub const KNOWN: Self = Self(4);
}

impl fmt::Display for Level {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Decides when to raise the cluster's feature level.
#[derive(Debug, Default)]
pub struct UpgradeTracker {
    /// The highest level that all members support, and the time at which that was first observed.
    common: Option<(Level, Instant)>,
}

impl UpgradeTracker {
    /// Records the feature level that each member supports (`None` if it did not respond). Returns a level
    /// above the current level `at` once all members have supported it for `delay`.
    pub fn consider(
        &mut self,
        at: Level,
        known: &[Option<Level>],
        delay: Duration,
        now: Instant,
    ) -> Option<Level> {
        let all_responded = known.iter().all(Option::is_some);
        let common = known.iter().flatten().min().copied().filter(|common| *common > at);
        self.common = common.and_then(|common| match self.common {
            Some((level, since)) if level == common => Some((common, since)),
            // Start the delay only if all members responded, because an unresponsive member may have been
            // downgraded.
            Some(_) | None => all_responded.then_some((common, now)),
        });
        let (level, since) = self.common?;
        (all_responded && now.duration_since(since) >= delay).then_some(level)
    }

    /// Returns the pending level: supported by all members but not yet enabled.
    pub fn awaited(&self) -> Option<Level> {
        self.common.map(|(level, _)| level)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_level_is_raised_after_all_members_support_it_for_the_delay() {
        const DELAY: u64 = 10;
        let begin = Instant::now();
        let check = |rounds: &[(u64, &[u32], Option<u32>)]| {
            let mut tracker = UpgradeTracker::default();
            for (at_s, known, expected) in rounds {
                // Level 0 stands for a member that did not respond.
                let known: Vec<_> = known.iter().map(|level| (*level > 0).then_some(Level(*level))).collect();
                let now = begin + Duration::from_secs(*at_s);
                let upgrade = tracker.consider(Level(1), &known, Duration::from_secs(DELAY), now);
                assert_eq!(upgrade, expected.map(Level), "{at_s} s, {known:?}");
            }
        };
        check(&[(0, &[2, 2, 2], None), (9, &[2, 2, 2], None), (10, &[2, 2, 2], Some(2))]);
        check(&[
            (0, &[1, 2, 2], None),
            (20, &[1, 2, 2], None),
            (21, &[2, 2, 2], None),
            (31, &[2, 2, 2], Some(2)),
        ]);
        check(&[(0, &[2, 2, 2], None), (5, &[2, 1, 2], None), (6, &[2, 2, 2], None), (12, &[2, 2, 2], None)]);
        check(&[
            (0, &[2, 2, 0], None),
            (20, &[2, 2, 2], None),
            (25, &[2, 0, 2], None),
            (30, &[2, 2, 2], Some(2)),
        ]);
        check(&[(0, &[3, 2], None), (5, &[3, 3], None), (10, &[3, 3], None), (15, &[3, 3], Some(3))]);
        check(&[(0, &[1], None), (50, &[1], None)]);
    }
}
