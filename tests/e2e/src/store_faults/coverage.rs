//! Counts the events of a run, to verify that each injected fault took effect.

use std::collections::BTreeMap;
use std::fmt;

use anyhow::ensure;

/// Named event counters.
#[derive(Clone, Default)]
pub struct Coverage {
    counters: BTreeMap<&'static str, u64>,
}

impl Coverage {
    /// Adds `times` to a counter.
    pub fn add(&mut self, what: &'static str, times: u64) {
        *self.counters.entry(what).or_default() += times;
    }

    /// Like [`add`](Self::add), but fails the run as invalid if `times` is zero.
    pub fn add_required(&mut self, what: &'static str, times: u64) -> anyhow::Result<()> {
        self.add(what, times);
        ensure!(times > 0, "invalid run: no {what}");
        Ok(())
    }

    /// Returns a counter's value.
    pub fn count(&self, what: &'static str) -> u64 {
        self.counters.get(what).copied().unwrap_or(0)
    }

    /// Adds the counters of another run.
    pub fn merge(&mut self, other: &Self) {
        other.counters.iter().for_each(|(what, times)| self.add(what, *times));
    }
}

impl fmt::Debug for Coverage {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let words = self.counters.iter().map(|(what, times)| format!("{times} {what}"));
        out.write_str(&words.collect::<Vec<_>>().join(", "))
    }
}
