//! Aggregates measurements across rounds, compares them with a peer implementation, and checks the goals.

use std::collections::BTreeMap;

use crate::{
    results::{Metric, Results},
    samples::{median, number},
    table::Table,
};

/// The goal for a metric.
#[derive(Clone, Copy, Debug)]
pub enum Goal {
    /// The metric has no goal.
    None,
    /// The maximum ratio of Kontiki's value to the reference implementation's.
    AtMost(f64),
    /// The minimum ratio of Kontiki's value to the reference implementation's.
    AtLeast(f64),
    /// The maximum absolute value.
    OwnAtMost(f64),
    /// The minimum absolute value.
    OwnAtLeast(f64),
}

/// The description of a metric in the result table.
pub struct Row<F> {
    /// The metric.
    pub figure: F,
    /// The name of the performance target, such as `put-cpu`.
    pub target: &'static str,
    /// The row label.
    pub what: &'static str,
    /// The unit of the value.
    pub unit: &'static str,
    /// The goal for the value.
    pub goal: Goal,
    /// The best value that the machine can achieve, if known.
    pub floor: Option<f64>,
}

impl<F> Row<F> {
    /// Creates a result table row without a hardware baseline (`floor`).
    pub const fn new(
        figure: F,
        target: &'static str,
        what: &'static str,
        unit: &'static str,
        goal: Goal,
    ) -> Self {
        Self { figure, target, what, unit, goal, floor: None }
    }
}

/// One value per round for each metric and implementation. Implementation 0 is Kontiki.
#[derive(Debug)]
pub struct Figures<F> {
    measured: BTreeMap<(F, usize), Vec<f64>>,
    /// Maps each skipped performance target to the reason for skipping it.
    absent: BTreeMap<&'static str, String>,
}

impl<F> Default for Figures<F> {
    fn default() -> Self {
        Self { measured: BTreeMap::new(), absent: BTreeMap::new() }
    }
}

impl<F: Copy + Ord> Figures<F> {
    /// Records a value for implementation `program`.
    pub fn note(&mut self, figure: F, program: usize, value: f64) {
        self.measured.entry((figure, program)).or_default().push(value);
    }

    /// Records why a target was skipped.
    pub fn skip(&mut self, target: &'static str, reason: impl Into<String>) {
        self.absent.insert(target, reason.into());
    }

    /// Returns the most recently recorded value.
    pub fn last(&self, figure: F, program: usize) -> Option<f64> {
        self.measured.get(&(figure, program))?.last().copied()
    }

    fn of(&self, figure: F, program: usize) -> &[f64] {
        self.measured.get(&(figure, program)).map_or(&[], Vec::as_slice)
    }

    /// Prints the table, and returns its values. `peer` has the names and versions of the peer's programs.
    pub fn publish(&self, peer: Option<String>, rows: &[Row<F>]) -> Results {
        println!("  peer      {}\n\n{}", peer.as_deref().unwrap_or("none"), self.table_of(None, rows));
        let metric = |row: &Row<F>| {
            let measured = |value: &f64| value.is_finite().then_some(*value);
            let [kontiki, peer] =
                [0, 1].map(|program| self.of(row.figure, program).iter().map(measured).collect());
            let higher_is_better =
                row.unit == "/s" || matches!(row.goal, Goal::AtLeast(_) | Goal::OwnAtLeast(_));
            Metric { what: row.what.into(), unit: row.unit.into(), higher_is_better, kontiki, peer }
        };
        Results {
            peer,
            metrics: rows.iter().map(metric).filter(|metric| !metric.kontiki.is_empty()).collect(),
        }
    }

    /// Builds a table of the rows that have measurements.
    pub fn table_of(&self, peer: Option<&str>, rows: &[Row<F>]) -> Table {
        let over_floor = if rows.iter().any(|row| row.floor.is_some()) { "/floor" } else { "" };
        let mut table = Table::new([
            "target",
            "kontiki",
            peer.unwrap_or("peer"),
            over_floor,
            "ratio (min-max)",
            "goal",
            "met",
        ]);
        for &Row { figure, target, what, unit, goal, floor } in rows {
            let (ours, theirs) = (self.of(figure, 0), self.of(figure, 1));
            if ours.is_empty() && theirs.is_empty() {
                continue;
            }
            let with_unit = |values: &[f64]| match values {
                [] => String::from("-"),
                values => format!("{} {unit}", number(median(values))).trim_end().to_owned(),
            };
            let floor = floor.map_or(f64::NAN, |floor| median(ours) / floor);
            let (ratio, ends) = pairs(ours, theirs);
            let (met, printed) = goal.evaluate(median(ours), ratio);
            table.row([
                format!("{target}: {what}"),
                with_unit(ours),
                with_unit(theirs),
                if floor.is_nan() { String::new() } else { number(floor) },
                if ratio.is_nan() { String::new() } else { format!("{ratio:.2} ({ends})") },
                printed,
                met.map_or("", |met| if met { "yes" } else { "no" }).to_owned(),
            ]);
        }
        table
    }

    /// Returns the skipped targets with their reasons.
    pub fn absent(&self) -> impl Iterator<Item = (&'static str, &str)> {
        self.absent.iter().map(|(target, reason)| (*target, reason.as_str()))
    }
}

/// Returns the median of the per-round ratios and their formatted range. If some ratios are NaN, the text
/// includes the number of valid rounds.
fn pairs(ours: &[f64], theirs: &[f64]) -> (f64, String) {
    let ratios = ours.iter().zip(theirs).map(|(ours, theirs)| ours / theirs);
    let mut all: Vec<f64> = ratios.clone().filter(|ratio| !ratio.is_nan()).collect();
    all.sort_unstable_by(f64::total_cmp);
    let ends = all.first().zip(all.last()).map(|(min, max)| format!("{min:.2}-{max:.2}"));
    let mut ends = ends.unwrap_or_default();
    if all.len() < ratios.len() {
        ends += &format!(", {} of {}", all.len(), ratios.len());
    }
    (median(&all), ends)
}

impl Goal {
    /// Returns whether the goal is met (`None` without a value), and its display text.
    fn evaluate(self, own: f64, ratio: f64) -> (Option<bool>, String) {
        let reported = |value: f64, met: bool| (!value.is_nan()).then_some(met);
        match self {
            Self::None => (None, String::new()),
            Self::AtMost(goal) => (reported(ratio, ratio <= goal), format!("<= {goal}")),
            Self::AtLeast(goal) => (reported(ratio, ratio >= goal), format!(">= {goal}")),
            Self::OwnAtMost(goal) => (reported(own, own <= goal), format!("own <= {goal}")),
            Self::OwnAtLeast(goal) => (reported(own, own >= goal), format!("own >= {goal}")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_nan_round_is_reported_and_excluded() {
        assert_eq!(pairs(&[1.0, f64::NAN, 3.0], &[2.0, 2.0, 2.0]), (1.0, "0.50-1.50, 2 of 3".to_owned()));
    }
}
