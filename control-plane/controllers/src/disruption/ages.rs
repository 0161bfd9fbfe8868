//! Tracks the age of each `disruptedPods` entry on the local clock.
//!
//! The timestamp in a `disruptedPods` entry is not used, because it comes from an API server's clock. If that
//! clock were two minutes behind, an eviction in progress would appear abandoned, and its share of the
//! disruption budget would be spent twice.

use std::{collections::BTreeMap, time::Duration};

use client::ObjectKey;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use parking_lot::Mutex;
use tokio::time::Instant;

/// Each entry's timestamp and the time it was first observed, by pod name.
type Entries = BTreeMap<String, (Time, Instant)>;

#[derive(Default)]
pub(super) struct Ages(Mutex<BTreeMap<ObjectKey, Entries>>);

impl Ages {
    /// Returns the ages of the budget's current entries, and forgets removed entries.
    pub(super) fn observe(
        &self,
        budget: &ObjectKey,
        disrupted: Option<&BTreeMap<String, Time>>,
    ) -> BTreeMap<String, Duration> {
        let (mut budgets, now) = (self.0.lock(), Instant::now());
        let before = budgets.remove(budget).unwrap_or_default();
        let (mut entries, mut ages) = (Entries::new(), BTreeMap::new());
        for (pod, time) in disrupted.into_iter().flatten() {
            let since = before.get(pod).filter(|(known, _)| known == time).map_or(now, |(_, since)| *since);
            entries.insert(pod.clone(), (time.clone(), since));
            ages.insert(pod.clone(), now - since);
        }
        if !entries.is_empty() {
            budgets.insert(budget.clone(), entries);
        }
        ages
    }
}

#[cfg(test)]
mod tests {
    use jiff::Timestamp;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_entry_ages_from_when_it_was_first_seen_and_a_new_eviction_starts_again() {
        let (ages, budget) = (Ages::default(), ObjectKey::new("d", "b"));
        let age_s = |second| {
            let entry = [("p".to_owned(), Time(Timestamp::from_second(second).unwrap()))].into();
            ages.observe(&budget, Some(&entry))["p"].as_secs()
        };
        assert_eq!(age_s(0), 0);
        tokio::time::advance(Duration::from_secs(30)).await;
        assert_eq!((age_s(0), age_s(1)), (30, 0));
        ages.observe(&budget, None);
        assert!(ages.0.lock().is_empty());
    }
}
