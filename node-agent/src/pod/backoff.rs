//! Back-off.
//!
//! Exponential backoff per key: 10 s, 20 s, ... 300 s. Resets after twice the maximum delay passes without a
//! failure. Matches client-go's `flowcontrol.Backoff`, so the delays are familiar to users.

use std::{collections::HashMap, time::Duration};

use jiff::Timestamp;
use retry::Policy;

use crate::{limits, sys::clock::after};

/// Tracks consecutive failures and backoff delays by key. The caller supplies the time.
#[derive(Clone, Debug)]
pub struct Retries {
    backoff: Policy,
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
        Self::new(limits::RESTART_BACKOFF)
    }
}

impl Retries {
    /// Creates an empty table. `backoff` must have no jitter, because each delay is computed more than once.
    pub fn new(backoff: Policy) -> Self {
        Self { backoff, entries: HashMap::new() }
    }

    /// Returns the time at which the backoff for a failure at time `event` expires, or `None` if there is no
    /// backoff.
    pub fn until(&self, key: &str, event: Timestamp) -> Option<Timestamp> {
        let entry = self.entries.get(key)?;
        if self.is_stale(entry, event) {
            None
        } else {
            Some(after(event, self.backoff.delay(entry.failures)))
        }
    }

    /// Returns the current delay, for use in messages.
    pub fn delay(&self, key: &str) -> Duration {
        self.backoff.delay(self.entries.get(key).map_or(1, |entry| entry.failures))
    }

    /// Records a retry of the failure that occurred at time `event`, which increases the next delay.
    pub fn next(&mut self, key: &str, event: Timestamp) {
        let failures = match self.entries.get(key) {
            Some(entry) if !self.is_stale(entry, event) => entry.failures.saturating_add(1),
            _ => 1,
        };
        self.entries.insert(key.to_owned(), Entry { failures, updated: event });
    }

    /// Resets the backoff for `key`.
    pub fn reset(&mut self, key: &str) {
        self.entries.remove(key);
    }

    fn is_stale(&self, entry: &Entry, event: Timestamp) -> bool {
        event > after(entry.updated, self.backoff.max() * 2)
    }
}

#[cfg(test)]
mod tests {
    use super::{Duration, Retries, Timestamp, after};

    fn at(seconds: u64) -> Timestamp {
        after(Timestamp::UNIX_EPOCH, Duration::from_secs(seconds))
    }

    #[test]
    fn the_first_retry_is_immediate_then_backoff_doubles() {
        let mut backoff = Retries::default();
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
    fn backoff_resets_after_ten_minutes() {
        let mut backoff = Retries::default();
        backoff.next("web", at(0));
        backoff.next("web", at(0));
        assert_eq!(backoff.until("web", at(600)), Some(at(620)));
        assert_eq!(backoff.until("web", at(601)), None);
        backoff.next("web", at(601));
        assert_eq!(backoff.delay("web").as_secs(), 10);
    }
}
