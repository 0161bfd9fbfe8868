//! Decides whether the fault-free runs can serve as the expected result.
//!
//! Anything that differs between them is masked. A step ends after a quiet period, so a controller that
//! stalls leaves an unfinished state, which would mask the very objects that it had yet to write.

use std::collections::BTreeSet;

use crate::{
    Expected, Failure, Summary,
    expected::Lag,
    limits::{DIFFERENCES_MAX, FAULT_FREE_REPEATS, REPEAT_QUIET_PERIODS},
};

/// What to do with a set of fault-free runs.
pub enum Baseline {
    /// The runs differ only in ways that waiting does not change. This is the expected state after each step.
    Agreed(Vec<Expected>),
    /// Discard the runs, and record new ones whose steps last at least this many milliseconds. All are
    /// repeated, because several can have stalled at the same point.
    Repeat(Vec<u64>),
    /// Waiting did not help.
    Unfinished(Failure),
}

impl Baseline {
    /// Judges runs that have been repeated `repeats` times. Each has the state after every step, and that
    /// step's duration in milliseconds. `quiet_ms` and `timeout_ms` are those of the
    /// [`Criteria`](crate::Criteria).
    pub fn judge(runs: &[&[(Summary, u64)]], repeats: usize, quiet_ms: u64, timeout_ms: u64) -> Self {
        let mut steps = vec![Expected::default(); runs.first().map_or(0, |run| run.len())];
        let mut longest_ms = vec![0; steps.len()];
        for (step, (state, ms)) in runs.iter().flat_map(|run| run.iter().enumerate()) {
            steps[step].add(state.clone());
            longest_ms[step] = longest_ms[step].max(*ms);
        }
        // Correct controllers have fields that depend on timing, so a field causes only the first repetition.
        let is_unfinished = |lag| lag == Lag::Object || repeats == 0;
        let variations = steps.iter().flat_map(Expected::variations);
        let unfinished: BTreeSet<_> =
            variations.filter_map(|(name, lag)| lag.is_some_and(is_unfinished).then_some(name)).collect();
        if unfinished.is_empty() {
            return Self::Agreed(steps);
        }
        if repeats < FAULT_FREE_REPEATS {
            let wait_ms = quiet_ms.saturating_mul(REPEAT_QUIET_PERIODS);
            let wait_ms = if repeats == 0 { wait_ms } else { wait_ms.max(timeout_ms) };
            return Self::Repeat(longest_ms.into_iter().map(|ms| ms.saturating_add(wait_ms)).collect());
        }
        let names: Vec<_> = unfinished.into_iter().take(DIFFERENCES_MAX).collect();
        let detail = format!(
            "some runs got further than others, even with a longer wait:\n  {}\n  If the program is slow, \
             raise --settle. If the difference is harmless, --ignore the kind.",
            names.join("\n  ")
        );
        Self::Unfinished(Failure::new("fault-free runs agree", detail))
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::{expected::tests::summarize, markup};

    #[test]
    fn unfinished_runs_are_repeated_and_only_differing_objects_stop_the_search() {
        let [new, accepted, done] =
            [json!(["a", 1]), json!(["a", 1, "a", 2]), json!(["a", 1, "a", 2, "a", 3])];
        // Each row has three runs, the number of repetitions, and what is finally masked or unfinished.
        let rows = json!([
            [[done, done, done], 0, []],
            [[done, ["a", 3], done], 0, []],
            [[["a", 1], ["a", 2], ["a", 3]], 0, ["App a .status"]],
            [[["a", 1], ["a", 1], ["a", 2]], 0, ["App a .status"]],
            [[["x", 1], ["y", 1], ["z", 1]], 0, ["App * .metadata.name", "App * .metadata.uid"]],
            [[["a", {"x": 1}], ["a", {"x": 1}], ["a", {"y": 1}]], 0,
                ["App a .status.x", "App a .status.y"]],
            [[new, new, ["a", 1, "a", null, "a", 1]], 0, ["App a (creations and deletions)"]],
            [[done, accepted, done], 1, ["App a .status"]],
            [[accepted, accepted, done], 1, ["App a .status"]],
            [[new, accepted, done], 1, ["App a .status"]],
            [[["a", 1, "b", 1], new, ["a", 1, "b", 1]], 2, "App *"],
            [[new, [], []], 2, "App *"],
            [[new, ["a", 1, "a", null], new], 2, "App a"],
            [[["a", {}], ["a", {"x": 1}], ["a", {"x": 2}]], 1, ["App a .status.x"]],
        ]);
        for row in rows.as_array().unwrap() {
            let runs =
                [0, 1, 2].map(|run| [(Summary::default(), 10), (summarize(&row[0][run]), 20 + run as u64)]);
            let runs = runs.each_ref().map(|run| run.as_slice());
            match [0, 1, 2].map(|repeats| Baseline::judge(&runs, repeats, 100, 1_000)) {
                [Baseline::Agreed(steps), ..] if row[1] == 0 => {
                    assert_eq!(json!(steps[1].masked()), row[2], "{row}");
                }
                [Baseline::Repeat(_), Baseline::Agreed(steps), _] if row[1] == 1 => {
                    assert_eq!(json!(steps[1].masked()), row[2], "{row}");
                }
                [Baseline::Repeat(first), Baseline::Repeat(second), Baseline::Unfinished(failure)] => {
                    assert_eq!([first, second], [[410, 422], [1_010, 1_022]]);
                    assert_eq!(failure.detail.lines().nth(1).map(str::trim), row[2].as_str(), "{row}");
                }
                _ => panic!("{row}"),
            }
        }
    }

    #[test]
    fn the_junit_report_lists_what_is_masked() {
        assert!(
            markup::junit(&[], "App <a>").contains("<system-out>App &lt;a&gt;</system-out>\n</testsuite>")
        );
        assert!(!markup::junit(&[], "").contains("system-out"));
    }
}
