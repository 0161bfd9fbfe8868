//! Revision ages, measured in the member's running time.
//!
//! History expires by revision age rather than by [wall-clock time](super::times), so a wrong clock cannot
//! erase it. Ages are lower bounds: downtime does not count, and a crash loses the time since the last flush.
//! Like garbage collection progress, ages are local to a member and are copied with its state. No command
//! reads them, so applying stays deterministic (invariant S5).
//!
//! The record lists the samples, oldest first: varint revision, varint age in seconds.

use std::time::Duration;

use bytes::{Bytes, BytesMut};

use super::{Error, layout, meta};
use crate::engine::Reader;
use crate::limits::AGE_PRECISION_DIVISOR;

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
