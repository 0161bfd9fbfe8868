//! Revision ages, measured in the member's running time.
//!
//! History expires by revision age rather than by [wall-clock time](super::times), so a wrong clock cannot
//! erase it. Ages are lower bounds: downtime does not count, and a crash loses the time since the last flush.
//! A member [recovers](Ages::catch_up) that time as far as the cluster was handling writes during it.
//! Like garbage collection progress, ages are local to a member and are copied with its state. No command
//! reads them, so applying stays deterministic (invariant S5).
//!
//! The record lists the samples, oldest first: varint revision, varint age in seconds.

use std::time::Duration;

use bytes::{Bytes, BytesMut};

use super::{Error, layout, meta, times};
use crate::engine::Reader;
use crate::limits::{AGE_PRECISION_DIVISOR, AGES_LAG_MAX, TIME_RECORD_INTERVAL_MIN};

/// Sampled revision ages, oldest first. Older samples are sparser, so a few hundred cover years.
#[derive(Debug, Default)]
pub struct Ages(Vec<(i64, Duration)>);

impl Ages {
    /// Reads the persisted revision ages.
    pub fn read(reader: &dyn Reader) -> Result<Self, Error> {
        let record = reader.get(&meta::ages_key())?.unwrap_or_default();
        Self::decode(&record).ok_or_else(|| Error::corrupt("ages", format!("{} bytes", record.len())))
    }

    /// The record to store at [`meta::ages_key`].
    pub fn encode(&self) -> Bytes {
        let mut record = BytesMut::new();
        for (revision, age) in &self.0 {
            layout::put_varint(revision.cast_unsigned(), &mut record);
            layout::put_varint(age.as_secs(), &mut record);
        }
        record.freeze()
    }

    /// Adds `elapsed` to the age of every sample and appends a sample for the newest revision.
    pub fn advance(&mut self, elapsed: Duration, newest: i64) {
        let older = std::mem::take(&mut self.0).into_iter();
        for (revision, age) in older.map(|(revision, age)| (revision, age.saturating_add(elapsed))) {
            if let [.., (_, before), _] = self.0[..]
                && before.saturating_sub(age) <= age / AGE_PRECISION_DIVISOR
            {
                self.0.pop();
            }
            self.0.push((revision, age));
        }
        if self.0.last().is_none_or(|(revision, _)| *revision < newest) {
            self.0.push((newest, Duration::ZERO));
        }
    }

    /// Raises the ages from the time index if the revisions after `sampled` arrived in bulk, through log
    /// replay or from the leader. Only then does it scan the whole index.
    pub fn catch_up(&mut self, reader: &dyn Reader, sampled: i64) -> Result<(), Error> {
        let (lower, upper) = layout::table(layout::TIMES);
        let (mut age, mut later_ms, mut sampled_age) = (Duration::ZERO, 0_u64, Duration::ZERO);
        let mut is_lagging = false;
        times::visit(reader, &lower, &upper, &mut |time| {
            // The leader paces time records with its monotonic clock. Capping each gap at that interval
            // excludes cluster downtime and jumps of the wall clock.
            age += Duration::from_millis(later_ms.saturating_sub(time.unix_ms)).min(TIME_RECORD_INTERVAL_MIN);
            later_ms = time.unix_ms;
            is_lagging |= time.revision > sampled && age > AGES_LAG_MAX;
            if is_lagging && age - sampled_age >= sampled_age / AGE_PRECISION_DIVISOR {
                self.raise(time.revision, age);
                sampled_age = age;
            }
            is_lagging || time.revision > sampled
        })
    }

    /// Records that `revision` is at least `age` old.
    fn raise(&mut self, revision: i64, age: Duration) {
        if self.revision_aged(age) < revision {
            self.0.retain(|(other, other_age)| *other > revision || *other_age > age);
            let at = self.0.partition_point(|(other, _)| *other < revision);
            self.0.insert(at, (revision, age));
        }
    }

    /// Returns the newest revision known to be at least `age_min` old, or 0 if there is none.
    pub fn revision_aged(&self, age_min: Duration) -> i64 {
        self.0.iter().rfind(|(_, age)| *age >= age_min).map_or(0, |(revision, _)| *revision)
    }

    fn decode(mut record: &[u8]) -> Option<Self> {
        let mut samples = Vec::new();
        while !record.is_empty() {
            let revision = i64::try_from(layout::take_varint(&mut record)?).ok()?;
            samples.push((revision, Duration::from_secs(layout::take_varint(&mut record)?)));
        }
        Some(Self(samples))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::engine::{Batch, Engine, memory::MemoryEngine};

    #[test]
    fn replayed_revisions_regain_their_age_without_trusting_the_clock() {
        const YEAR_MS: u64 = 365 * 86_400_000;
        let (engine, mut batch) = (MemoryEngine::new(), Batch::default());
        // One revision per second. The clock jumps ahead shortly before the end.
        for second in 1..=1000_u64 {
            let unix_ms = second * 1000 + if second > 990 { YEAR_MS } else { 0 };
            batch.put(times::time_key(unix_ms), times::record(second.cast_signed()));
        }
        engine.write(&batch).unwrap();
        // A member that crashed, and one that kept running while it was partitioned.
        for uptime in [0, 900] {
            let mut ages = Ages::default();
            (1..=100).for_each(|revision| ages.advance(Duration::from_secs(1), revision));
            ages.advance(Duration::from_secs(uptime), 1000);
            ages.catch_up(engine.reader().as_ref(), 100).unwrap();
            for seconds in [5, 60, 600, 920] {
                let actual = 1000 - ages.revision_aged(Duration::from_secs(seconds)).cast_unsigned();
                assert!((seconds..=seconds + seconds / 16).contains(&actual), "{actual} for {seconds}");
            }
            assert_eq!(ages.revision_aged(Duration::from_secs(1000)), 0);
        }
    }

    #[test]
    fn few_samples_give_ages_that_are_close_and_never_too_high() {
        let mut ages = Ages::default();
        for revision in 1..=10_000 {
            ages.advance(Duration::from_secs(1), revision);
        }
        assert!(ages.0.len() < 300, "{}", ages.0.len());
        let ages = Ages::decode(&ages.encode()).unwrap();
        for seconds in [0, 1, 60, 600, 9000] {
            let actual = 10_000 - ages.revision_aged(Duration::from_secs(seconds)).cast_unsigned();
            assert!((seconds..=seconds + seconds / 16).contains(&actual), "{actual} for {seconds}");
        }
        assert_eq!(ages.revision_aged(Duration::from_secs(10_000)), 0);
    }
}
