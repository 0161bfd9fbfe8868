//! Duration histograms and a record of recent timing intervals.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::limits::SPANS_REMEMBERED;

/// The number of buckets in a [`Histogram`], including the final unbounded one.
const BUCKETS: usize = 17;

/// A duration histogram whose bucket bounds double at each step.
#[derive(Debug)]
pub struct Histogram {
    first_ns: u64,
    counts: [AtomicU64; BUCKETS],
    sum_ns: AtomicU64,
}

/// A point-in-time copy of a [`Histogram`].
#[derive(Clone, Debug, PartialEq)]
pub struct Distribution {
    /// The sum of all observations, in seconds.
    pub sum_s: f64,
    /// The number of observations.
    pub count: u64,
    /// The (upper bound in seconds, count) pair for each bucket. The last bound is infinite.
    pub buckets: Vec<(f64, u64)>,
}

impl Histogram {
    /// Creates a histogram whose first bucket has the upper bound `first`.
    pub fn new(first: Duration) -> Self {
        let first_ns = u64::try_from(first.as_nanos()).unwrap_or(u64::MAX).max(1);
        Self { first_ns, counts: Default::default(), sum_ns: AtomicU64::new(0) }
    }

    /// Records one observation.
    pub fn observe(&self, duration: Duration) {
        self.observe_all(duration, 1);
    }

    /// Records `count` observations of the same duration.
    pub fn observe_all(&self, duration: Duration, count: u64) {
        let ns = u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
        let times = ns.saturating_sub(1) / self.first_ns;
        let bucket = times.checked_ilog2().map_or(0, |log| log as usize + 1);
        self.counts[bucket.min(BUCKETS - 1)].fetch_add(count, Ordering::Relaxed);
        self.sum_ns.fetch_add(ns.saturating_mul(count), Ordering::Relaxed);
    }

    /// Returns the current bucket counts.
    pub fn distribution(&self) -> Distribution {
        let counts = self.counts.iter().map(|count| count.load(Ordering::Relaxed));
        let bound = |bucket: usize| match bucket {
            last if last == BUCKETS - 1 => f64::INFINITY,
            bucket => (self.first_ns << bucket) as f64 / 1e9,
        };
        let buckets: Vec<_> = counts.enumerate().map(|(bucket, count)| (bound(bucket), count)).collect();
        let count = buckets.iter().map(|(_, count)| count).sum();
        Distribution { sum_s: self.sum_ns.load(Ordering::Relaxed) as f64 / 1e9, count, buckets }
    }
}

/// The start and end times of an operation's last `SPANS_REMEMBERED` runs, used to explain the latency of
/// slow requests.
#[derive(Debug, Default)]
pub struct Recent {
    spans: Mutex<VecDeque<(Instant, Instant)>>,
}

impl Recent {
    /// Adds an interval.
    pub fn note(&self, begin: Instant, end: Instant) {
        let mut spans = self.spans.lock();
        if spans.len() == SPANS_REMEMBERED {
            spans.pop_front();
        }
        spans.push_back((begin, end));
    }

    /// Returns the total overlap of the recorded intervals with `begin..end`.
    pub fn within(&self, begin: Instant, end: Instant) -> Duration {
        let spans = self.spans.lock();
        spans.iter().map(|(from, to)| (*to).min(end).saturating_duration_since((*from).max(begin))).sum()
    }
}

/// The duration histogram and recent intervals of one operation.
#[derive(Debug)]
pub struct Timed {
    /// The distribution of durations.
    pub histogram: Histogram,
    /// The start and end times of the operation's most recent runs.
    pub recent: Recent,
}

impl Timed {
    /// Creates a timer whose first histogram bucket has the upper bound `first`.
    pub fn new(first: Duration) -> Self {
        Self { histogram: Histogram::new(first), recent: Recent::default() }
    }

    /// Calls `run` and records its duration.
    pub fn time<T>(&self, run: impl FnOnce() -> T) -> T {
        let begin = Instant::now();
        let done = run();
        self.ends(begin);
        done
    }

    /// Records an interval from `begin` until now, and returns its duration.
    pub fn ends(&self, begin: Instant) -> Duration {
        let end = Instant::now();
        let duration = end.saturating_duration_since(begin);
        self.histogram.observe(duration);
        self.recent.note(begin, end);
        duration
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_counted_by_size() {
        let histogram = Histogram::new(Duration::from_millis(1));
        for micros in [0, 1000, 1001, 2000, 2001, 4000, 4001] {
            histogram.observe(Duration::from_micros(micros));
        }
        histogram.observe(Duration::from_secs(1000));
        let seen = histogram.distribution();
        assert_eq!(seen.buckets[..4], [(0.001, 2), (0.002, 2), (0.004, 2), (0.008, 1)]);
        assert_eq!((seen.count, seen.buckets[BUCKETS - 1]), (8, (f64::INFINITY, 1)));
        assert!((seen.sum_s - 1_000.014_003).abs() < 1e-6);
    }

    #[test]
    fn recent_intervals_report_their_overlap() {
        let (recent, zero) = (Recent::default(), Instant::now());
        let at = |seconds| zero + Duration::from_secs(seconds);
        recent.note(at(1), at(3));
        recent.note(at(5), at(9));
        assert_eq!(recent.within(at(2), at(6)), Duration::from_secs(2));
        assert_eq!(recent.within(at(3), at(5)), Duration::ZERO);
        assert_eq!(recent.within(at(0), at(10)), Duration::from_secs(6));
        for number in 0..SPANS_REMEMBERED as u64 {
            recent.note(at(20 + number), at(21 + number));
        }
        assert_eq!(recent.within(at(0), at(10)), Duration::ZERO, "not for ever");
    }
}
