//! Rolling upgrades: which formats and commands the members of a cluster may use, while they run different versions of
//! this program.
//!
//! A new version may write or send something that older versions do not understand. Each such thing belongs to a level,
//! and is used only once the cluster is at that level. This is like the cluster version of etcd.
//!
//! The leader raises the level by a command in the log, after all members have run a version that knows it for a while.
//! Until then each member can go back to its old version. From then on older versions refuse to start, and say why.
//!
//! | level | what is used from there on |
//! |---|---|
//! | 1 | everything that is not named below |
//! | 2 | the servers above the store serve the API of Kubernetes 1.36; tests use it as the previous version |
//! | 3 | they serve the API of Kubernetes 1.37 |
//!
//! A new kind of command, table or record needs a new row here, and a check of
//! [`Machine::level`](crate::machine::Machine::level) before it is used. This module only decides when to raise the
//! level; the members are asked in `background`.

use std::fmt;
use std::time::Duration;

use tokio::time::Instant;

/// A level. Higher levels include the lower ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Level(pub u32);

impl Level {
    /// The level of a new cluster.
    pub const FIRST: Self = Self(1);
    /// The highest level that this program knows.
    pub const KNOWN: Self = Self(3);
}

impl fmt::Display for Level {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// Decides when to raise the level of a cluster.
#[derive(Debug, Default)]
pub struct Rise {
    /// The highest level that all members know, and since when they do.
    common: Option<(Level, Instant)>,
}

impl Rise {
    /// Takes the levels that the members know now, with `None` for a member that did not answer. Returns the level to
    /// which the cluster is to be raised from the level `at`: one that all members have known for `delay`.
    pub fn consider(
        &mut self,
        at: Level,
        known: &[Option<Level>],
        delay: Duration,
        now: Instant,
    ) -> Option<Level> {
        let all_said = known.iter().all(Option::is_some);
        let common = known.iter().flatten().min().copied().filter(|common| *common > at);
        self.common = common.and_then(|common| match self.common {
            Some((level, since)) if level == common => Some((common, since)),
            // A member that does not answer may run an older version than before.
            Some(_) | None => all_said.then_some((common, now)),
        });
        let (level, since) = self.common?;
        (all_said && now.duration_since(since) >= delay).then_some(level)
    }

    /// The level that all members know and that the cluster has not reached yet.
    pub fn awaited(&self) -> Option<Level> {
        self.common.map(|(level, _)| level)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cluster_rises_once_all_members_have_known_a_level_for_a_while() {
        const DELAY: u64 = 10;
        let begin = Instant::now();
        let check = |rounds: &[(u64, &[u32], Option<u32>)]| {
            let mut rise = Rise::default();
            for (at_s, known, expected) in rounds {
                // 0 stands for silence.
                let known: Vec<_> = known.iter().map(|level| (*level > 0).then_some(Level(*level))).collect();
                let now = begin + Duration::from_secs(*at_s);
                let risen = rise.consider(Level(1), &known, Duration::from_secs(DELAY), now);
                assert_eq!(risen, expected.map(Level), "{at_s} s, {known:?}");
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
