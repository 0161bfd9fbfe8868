//! Ours beside a peer: how the figures of several rounds become a row with a ratio, and whether its goal is met.

use std::collections::BTreeMap;

use crate::{
    samples::{median, number},
    table::Table,
};

/// What a figure is held against.
#[derive(Clone, Copy, Debug)]
pub enum Goal {
    /// Ours by the peer's, at most.
    AtMost(f64),
    /// Ours by the peer's, at least.
    AtLeast(f64),
    /// Ours alone, at most.
    OwnAtMost(f64),
    /// Ours alone, at least.
    OwnAtLeast(f64),
}

/// How a figure is printed.
pub struct Row<F> {
    /// Which one.
    pub figure: F,
    /// The target that it belongs to, such as `S1`.
    pub target: &'static str,
    /// What is measured.
    pub what: &'static str,
    /// Its unit.
    pub unit: &'static str,
    /// What it is held against.
    pub goal: Goal,
    /// What the machine allows, if that is known.
    pub floor: Option<f64>,
}

impl<F> Row<F> {
    /// A row without a floor.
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

/// Figures by program (ours first), one for each round.
#[derive(Debug)]
pub struct Figures<F> {
    measured: BTreeMap<(F, usize), Vec<f64>>,
    /// Why some are missing.
    absent: BTreeMap<&'static str, String>,
}

impl<F> Default for Figures<F> {
    fn default() -> Self {
        Self { measured: BTreeMap::new(), absent: BTreeMap::new() }
    }
}

impl<F: Copy + Ord> Figures<F> {
    /// Notes a figure of a program.
    pub fn note(&mut self, figure: F, program: usize, value: f64) {
        self.measured.entry((figure, program)).or_default().push(value);
    }

    /// Notes why the figures of a target are missing.
    pub fn skip(&mut self, target: &'static str, reason: impl Into<String>) {
        self.absent.insert(target, reason.into());
    }

    /// The last figure noted.
    pub fn last(&self, figure: F, program: usize) -> Option<f64> {
        self.measured.get(&(figure, program))?.last().copied()
    }

    fn of(&self, figure: F, program: usize) -> &[f64] {
        self.measured.get(&(figure, program)).map_or(&[], Vec::as_slice)
    }

    /// The table of those of these rows that were measured.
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
            let (met, said) = goal.judge(median(ours), ratio);
            table.row([
                format!("{target:<4} {what}"),
                with_unit(ours),
                with_unit(theirs),
                if floor.is_nan() { String::new() } else { number(floor) },
                if ratio.is_nan() { String::new() } else { format!("{ratio:.2} ({ends})") },
                said,
                met.map_or("", |met| if met { "yes" } else { "no" }).to_owned(),
            ]);
        }
        table
    }

    /// Targets without figures, and why.
    pub fn absent(&self) -> impl Iterator<Item = (&'static str, &str)> {
        self.absent.iter().map(|(target, reason)| (*target, reason.as_str()))
    }
}

/// Median of the ratios of rounds, and its ends; and how many rounds say something, if not all.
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
    /// Whether it is met, where that can be told, and how it is written.
    fn judge(self, own: f64, ratio: f64) -> (Option<bool>, String) {
        let told = |value: f64, met: bool| (!value.is_nan()).then_some(met);
        match self {
            Self::AtMost(goal) => (told(ratio, ratio <= goal), format!("<= {goal}")),
            Self::AtLeast(goal) => (told(ratio, ratio >= goal), format!(">= {goal}")),
            Self::OwnAtMost(goal) => (told(own, own <= goal), format!("own <= {goal}")),
            Self::OwnAtLeast(goal) => (told(own, own >= goal), format!("own >= {goal}")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_round_that_says_nothing_is_told_and_not_counted() {
        assert_eq!(pairs(&[1.0, f64::NAN, 3.0], &[2.0, 2.0, 2.0]), (1.0, "0.50-1.50, 2 of 3".to_owned()));
    }
}
