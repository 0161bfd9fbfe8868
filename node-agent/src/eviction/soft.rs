//! Soft eviction thresholds. Pods are evicted, gracefully, only after a threshold stays crossed for its
//! entire grace period.

use std::{collections::BTreeMap, time::Duration};

use jiff::Timestamp;

use super::signal::{self, Observations, Signal, Threshold};
use crate::{Error, limits, sys::clock::after};

/// A node's soft thresholds and the time at which each was crossed.
#[derive(Clone, Debug, Default)]
pub struct SoftThresholds {
    thresholds: Vec<Threshold>,
    grace: BTreeMap<Signal, Duration>,
    since: BTreeMap<Signal, Timestamp>,
}

impl SoftThresholds {
    /// Reads the options. Each threshold needs a grace period, such as `1m30s`.
    pub fn parse(
        thresholds: &BTreeMap<String, String>,
        grace: &BTreeMap<String, String>,
    ) -> Result<Self, Error> {
        let thresholds = Threshold::parse(thresholds)?;
        let period = |threshold: &Threshold| {
            let name = threshold.signal.name();
            let text = grace.get(name).ok_or_else(|| {
                Error::Options(format!("the soft eviction threshold {name} has no grace period"))
            })?;
            let period = go_duration::parse(text).ok();
            Ok((
                threshold.signal,
                period.ok_or_else(|| {
                    Error::Options(format!("the grace period {text:?} of {name} is not a valid duration"))
                })?,
            ))
        };
        let grace = thresholds.iter().map(period).collect::<Result<_, Error>>()?;
        Ok(Self { thresholds, grace, since: BTreeMap::new() })
    }

    /// Keeps only the thresholds that satisfy `keep`.
    pub(super) fn retain(&mut self, keep: impl FnMut(&Threshold) -> bool) {
        self.thresholds.retain(keep);
    }

    /// Keeps the thresholds that are due crossed until their minimum reclaim is available too.
    pub(super) fn reclaim_at_least(&mut self, minimums: &[Threshold], now: Timestamp) {
        let due = self.due(now);
        signal::reclaim_at_least(&mut self.thresholds, &due, minimums);
    }

    /// Records an observation and returns the crossed thresholds. Resets the grace period of the others.
    pub fn observe(&mut self, observed: &Observations, now: Timestamp) -> Vec<Threshold> {
        let crossed = signal::crossed_thresholds(&self.thresholds, observed);
        let since = |signal: Signal| (signal, self.since.get(&signal).copied().unwrap_or(now));
        self.since = crossed.iter().map(|threshold| since(threshold.signal)).collect();
        crossed
    }

    /// Returns the grace period of a pod that is evicted for `signal`, given the configured maximum. A
    /// threshold without a grace period of its own is a hard one.
    pub(super) fn pod_grace_s(&self, signal: Signal, max_s: u32) -> i64 {
        let is_hard = self.grace.get(&signal).is_none_or(Duration::is_zero);
        if is_hard { limits::EVICTION_GRACE_S } else { i64::from(max_s).max(limits::EVICTION_GRACE_S) }
    }

    /// Returns the thresholds that have been crossed for their entire grace period, most urgent first.
    pub fn due(&self, now: Timestamp) -> Vec<Threshold> {
        let is_due =
            |signal| self.since.get(&signal).is_some_and(|since| after(*since, self.grace[&signal]) <= now);
        self.thresholds.iter().filter(|threshold| is_due(threshold.signal)).copied().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::{signal::Observation, *};

    fn parse(grace: &[(&str, &str)]) -> Result<SoftThresholds, Error> {
        let grace = grace.iter().map(|(name, text)| ((*name).into(), (*text).into())).collect();
        SoftThresholds::parse(&[("memory.available".into(), "100".into())].into(), &grace)
    }

    #[test]
    fn a_threshold_fires_only_if_continuously_exceeded() {
        let mut soft = parse(&[("memory.available", "1m30s")]).unwrap();
        for (second, available, expected) in [
            (0, 50, (1, 0)),
            (80, 50, (1, 0)),
            (85, 100, (0, 0)),
            (90, 50, (1, 0)),
            (179, 50, (1, 0)),
            (180, 50, (1, 1)),
        ] {
            let now = Timestamp::from_second(second).unwrap();
            let crossed =
                soft.observe(&[(Signal::Memory, Observation { available, capacity: 1_000 })].into(), now);
            assert_eq!((crossed.len(), soft.due(now).len()), expected, "at {second}");
        }
    }

    #[test]
    fn a_threshold_with_a_grace_period_of_zero_is_hard() {
        for (period, expected) in [("1s", 60), ("0s", limits::EVICTION_GRACE_S)] {
            assert_eq!(
                parse(&[("memory.available", period)]).unwrap().pod_grace_s(Signal::Memory, 60),
                expected
            );
        }
    }

    #[test]
    fn each_threshold_needs_a_grace_period() {
        assert!(
            parse(&[("nodefs.available", "1m")]).unwrap_err().to_string().contains("has no grace period")
        );
        assert!(
            parse(&[("memory.available", "soon")]).is_err() && parse(&[("memory.available", "-1s")]).is_err()
        );
    }
}
