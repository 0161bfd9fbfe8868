//! Back-off: when a pod's actions are due, and how long a container waits before it restarts. The caller
//! supplies the time.

use std::{collections::BTreeMap, time::Duration};

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Container;
use retry::Policy;

use super::plan::Key;
use crate::{limits, sys::clock::after};

/// The earliest time of each delayed action, and its consecutive failures.
#[derive(Clone, Debug, Default)]
pub struct Schedule(BTreeMap<Key, (Option<Timestamp>, u32)>);

impl Schedule {
    /// Returns when the action is due, if a time is set.
    pub fn at(&self, key: &Key) -> Option<Timestamp> {
        self.0.get(key)?.0
    }

    /// Returns how many times in a row the action has failed.
    pub fn failures(&self, key: &Key) -> u32 {
        self.0.get(key).map_or(0, |(_, failures)| *failures)
    }

    /// Sets or unsets the time, and keeps the number of failures.
    pub fn set(&mut self, key: Key, at: Option<Timestamp>) {
        self.0.entry(key).or_default().0 = at;
    }

    /// Records a failure, and delays the action accordingly.
    pub fn fail(&mut self, key: Key, backoff: Policy, now: Timestamp) {
        let failures = self.failures(&key).saturating_add(1);
        self.0.insert(key, (Some(after(now, backoff.delay(failures))), failures));
    }

    /// Forgets the action's time and failures.
    pub fn clear(&mut self, key: &Key) {
        self.0.remove(key);
    }

    /// Makes all delayed actions due. A backward clock jump would otherwise delay them by the size of the jump.
    pub fn end_waits(&mut self, now: Timestamp) {
        self.0.values_mut().filter_map(|(at, _)| at.as_mut()).for_each(|at| *at = now);
    }

    pub(super) fn retain(&mut self, keeps: impl Fn(&Key) -> bool) {
        self.0.retain(|key, _| keeps(key));
    }
}

/// A container's restart backoff: none, 10 s, 20 s, ... 300 s. It starts over when the container has run for
/// ten minutes, and when its image or resources change.
#[derive(Clone, Debug, Default)]
pub struct Restarts {
    count: u32,
    restarted_at: Timestamp,
    definition: String,
}

impl Restarts {
    /// Returns the delay that follows an exit at `ended`.
    pub fn delay(&self, container: &Container, ended: Timestamp) -> Option<Duration> {
        let is_recent = ended <= after(self.restarted_at, limits::RESTART_BACKOFF.max() * 2);
        let applies = self.count > 0 && is_recent && self.definition == definition(container);
        applies.then(|| limits::RESTART_BACKOFF.delay(self.count))
    }

    /// Records the restart that follows an exit at `ended`.
    pub fn record(&mut self, container: &Container, ended: Timestamp, now: Timestamp) {
        let count = self.delay(container, ended).map_or(1, |_| self.count.saturating_add(1));
        *self = Self { count, restarted_at: now, definition: definition(container) };
    }
}

fn definition(container: &Container) -> String {
    format!("{:?} {:?}", container.image, container.resources)
}

#[cfg(test)]
mod tests {
    use super::{Container, Duration, Restarts, Timestamp, after};

    fn at(seconds: u64) -> Timestamp {
        after(Timestamp::UNIX_EPOCH, Duration::from_secs(seconds))
    }

    #[test]
    fn the_first_restart_is_immediate_then_backoff_doubles() {
        let (mut restarts, web) = (Restarts::default(), Container::default());
        let mut waits = Vec::new();
        for _ in 0..8 {
            waits.push(restarts.delay(&web, at(0)).unwrap_or_default().as_secs());
            restarts.record(&web, at(0), at(0));
        }
        assert_eq!(waits, [0, 10, 20, 40, 80, 160, 300, 300]);
    }

    #[test]
    fn backoff_resets_ten_minutes_after_the_restart_or_with_a_new_definition() {
        let (mut restarts, web) = (Restarts::default(), Container::default());
        restarts.record(&web, at(0), at(0));
        restarts.record(&web, at(0), at(300));
        assert_eq!(restarts.delay(&web, at(900)), Some(Duration::from_secs(20)));
        assert_eq!(restarts.delay(&web, at(901)), None);
        assert_eq!(restarts.delay(&Container { image: Some("new".into()), ..web.clone() }, at(301)), None);
        let resized = Container { resources: Some(Default::default()), ..web.clone() };
        assert_eq!(restarts.delay(&resized, at(301)), None);
        restarts.record(&web, at(901), at(901));
        assert_eq!(restarts.delay(&web, at(902)), Some(Duration::from_secs(10)));
    }
}
