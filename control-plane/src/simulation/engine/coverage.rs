//! Counts the events that actually occurred in runs. A planned fault that had no effect is not counted.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::fmt;

use serde::{Deserialize, Serialize};

/// Event counters by name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Coverage {
    counts: BTreeMap<Cow<'static, str>, u64>,
}

impl Coverage {
    /// Increments the named counter.
    pub fn hit(&mut self, name: &'static str) {
        self.add(name, 1);
    }

    /// Adds `count` to the named counter.
    pub fn add(&mut self, name: impl Into<Cow<'static, str>>, count: u64) {
        *self.counts.entry(name.into()).or_default() += count;
    }

    /// Returns the value of the named counter.
    pub fn of(&self, name: &str) -> u64 {
        self.counts.get(name).copied().unwrap_or(0)
    }

    /// Adds the counts of another run.
    pub fn merge(&mut self, other: &Self) {
        for (name, count) in &other.counts {
            self.add(name.clone(), *count);
        }
    }
}

impl fmt::Display for Coverage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (name, count) in &self.counts {
            writeln!(f, "  {name:<44} {count:>9}")?;
        }
        Ok(())
    }
}
