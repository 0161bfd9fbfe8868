//! The results of one benchmark, as `--json` saves them for the [report](crate::report).

use serde::{Deserialize, Serialize};

use crate::samples::median;

/// Every value that a benchmark has measured.
#[derive(Debug, Default, Deserialize, Serialize)]
pub struct Results {
    /// The names and versions of the peer's programs, if they ran.
    pub peer: Option<String>,
    /// The metrics, in display order.
    pub metrics: Vec<Metric>,
}

/// A metric with one value per round and side. A value that was too small to measure is `None`.
#[derive(Debug, Deserialize, Serialize)]
pub struct Metric {
    /// The row label.
    pub what: String,
    /// The unit of the values.
    pub unit: String,
    /// Whether the metric is a rate rather than a cost.
    pub higher_is_better: bool,
    /// Kontiki's values.
    pub kontiki: Vec<Option<f64>>,
    /// The peer's values.
    pub peer: Vec<Option<f64>>,
}

impl Metric {
    /// Summarizes Kontiki's values and the peer's.
    pub(crate) fn sides(&self) -> [Option<Spread>; 2] {
        [&self.kontiki, &self.peer].map(|values| Spread::of(values.iter().flatten().copied()))
    }

    /// Summarizes the rounds' ratios. A ratio below 1 favors Kontiki, so it is inverted for rates.
    pub(crate) fn ratio(&self) -> Option<Spread> {
        let rounds = self.kontiki.iter().zip(&self.peer).filter_map(|(ours, theirs)| ours.zip(*theirs));
        Spread::of(
            rounds.map(|(ours, theirs)| if self.higher_is_better { theirs / ours } else { ours / theirs }),
        )
    }
}

/// The median and the range of the rounds.
#[derive(Clone, Copy)]
pub(crate) struct Spread {
    pub(crate) median: f64,
    pub(crate) min: f64,
    pub(crate) max: f64,
    pub(crate) rounds: usize,
}

impl Spread {
    fn of(values: impl Iterator<Item = f64>) -> Option<Self> {
        let mut values: Vec<f64> = values.filter(|value| !value.is_nan()).collect();
        values.sort_unstable_by(f64::total_cmp);
        Some(Self {
            median: median(&values),
            min: *values.first()?,
            max: *values.last()?,
            rounds: values.len(),
        })
    }
}
