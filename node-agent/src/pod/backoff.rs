//! Back-off.
//!
//! Growing waits per key: 10 s, 20 s, ... 300 s; forgotten after twice the longest wait without a failure.
//! The rules are upstream's (client-go `flowcontrol.Backoff`), so users see the waits they know.

use std::{collections::HashMap, time::Duration};

use client::backoff::Backoff;
use jiff::Timestamp;

use crate::{limits, sys::clock::after};

/// Consecutive failures by key, and the waits that follow from them. Knows no clock: times are passed in.
#[derive(Clone, Debug)]
pub struct Retries {
    backoff: Backoff,
    entries: HashMap<String, Entry>,
}

#[derive(Clone, Copy, Debug)]
struct Entry {
    failures: u32,
    updated: Timestamp,
}

impl Default for Retries {
    /// The backoff of container restarts and image pulls.
    fn default() -> Self {
        Self::new(limits::RESTART_BACKOFF_MIN, limits::RESTART_BACKOFF_MAX)
    }
}

impl Retries {
    /// Waits from `min`, doubling to `max`.
    pub fn new(min: Duration, max: Duration) -> Self {
        Self { backoff: Backoff { first: min, max }, entries: HashMap::new() }
    }

    /// Until when to wait after something that happened at `event`; `None` when no wait is due.
    pub fn until(&self, key: &str, event: Timestamp) -> Option<Timestamp> {
        let entry = self.entries.get(key)?;
        if self.is_stale(entry, event) {
            None
        } else {
            Some(after(event, self.backoff.after(entry.failures)))
        }
    }

    /// How long the wait is, for messages.
    pub fn delay(&self, key: &str) -> Duration {
        self.backoff.after(self.entries.get(key).map_or(1, |entry| entry.failures))
    }

    /// Takes note of an attempt after something that happened at `event`: the next wait is longer.
    pub fn next(&mut self, key: &str, event: Timestamp) {
        let failures = match self.entries.get(key) {
            Some(entry) if !self.is_stale(entry, event) => entry.failures.saturating_add(1),
            _ => 1,
        };
        self.entries.insert(key.to_owned(), Entry { failures, updated: event });
    }

    /// Forgets a key.
    pub fn reset(&mut self, key: &str) {
        self.entries.remove(key);
    }

    fn is_stale(&self, entry: &Entry, event: Timestamp) -> bool {
        event > after(entry.updated, self.backoff.max * 2)
    }
}

#[cfg(test)]
mod tests {
    use super::{Duration, Retries, Timestamp, after};

    fn at(seconds: u64) -> Timestamp {
        after(Timestamp::UNIX_EPOCH, Duration::from_secs(seconds))
    }

    #[test]
    fn the_first_failure_waits_for_nothing_and_then_waits_double() {
        let mut backoff = Retries::new(Duration::from_secs(10), Duration::from_secs(300));
        assert_eq!(backoff.until("web", at(0)), None);
        let mut waits = Vec::new();
        for _ in 0..7 {
            backoff.next("web", at(0));
            waits.push(backoff.delay("web").as_secs());
        }
        assert_eq!(waits, [10, 20, 40, 80, 160, 300, 300]);
        assert_eq!(backoff.until("web", at(5)), Some(at(305)));
    }

    #[test]
    fn ten_quiet_minutes_are_forgiven() {
        let mut backoff = Retries::new(Duration::from_secs(10), Duration::from_secs(300));
        backoff.next("web", at(0));
        backoff.next("web", at(0));
        assert_eq!(backoff.until("web", at(600)), Some(at(620)));
        assert_eq!(backoff.until("web", at(601)), None);
        backoff.next("web", at(601));
        assert_eq!(backoff.delay("web").as_secs(), 10);
    }
}
