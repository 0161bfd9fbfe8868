//! Repeats a scenario once for each step of its operation.

use std::time::Instant;

use anyhow::{Context as _, ensure};
use harness::process::run;

use super::{
    fixture::Fixture,
    steps::{IGNORED_PATHS, Scope, Trace},
};

/// One run of a scenario.
pub struct Round<'a> {
    /// The step after which this round crashes, or 0 for the undisturbed round.
    pub number: usize,
    fixture: &'a Fixture,
    scope: Scope,
    trace: Trace,
    expected_steps: Vec<String>,
    expected_files: Option<Vec<String>>,
}

/// Runs `scenario` undisturbed, and then once for each step that it took in [`Round::interrupt`].
pub fn at_every_step(
    fixture: &Fixture,
    scope: Scope,
    mut scenario: impl FnMut(&mut Round<'_>) -> anyhow::Result<()>,
) -> anyhow::Result<()> {
    let mut round = Round {
        number: 0,
        fixture,
        scope,
        trace: Trace::default(),
        expected_steps: Vec::new(),
        expected_files: None,
    };
    scenario(&mut round).context("without a crash")?;
    (1..).zip(&round.trace.steps).for_each(|(number, step)| eprintln!("step {number}: {step}"));
    round.expected_steps.clone_from(&round.trace.steps);
    let count = round.expected_steps.len();
    let selected = std::env::var("CRASH_STEPS").unwrap_or(format!("1-{count}"));
    let (first, last) = selected.split_once('-').unwrap_or((&selected, &selected));
    let (numbers, mut crashes) = (first.parse()?..=count.min(last.parse()?), 0);
    for number in numbers.clone() {
        (round.number, round.trace) = (number, Trace::default());
        let (started, outcome) = (Instant::now(), scenario(&mut round));
        let step = round.trace.steps.last().filter(|_| round.trace.has_crashed);
        let name = format!("CRASH_STEPS={number} ({})", step.map_or("not reached", String::as_str));
        eprintln!("{name} took {:.1?}", started.elapsed());
        outcome.context(name)?;
        crashes += usize::from(round.trace.has_crashed);
    }
    // Some steps depend on timing, such as the number of status updates, so a round may not reach its step.
    ensure!(crashes * 2 > numbers.count(), "only {crashes} rounds were interrupted");
    Ok(())
}

impl Round<'_> {
    /// Runs `operation` until the crash, and then again to completion. Its argument marks the repeat.
    pub fn interrupt(&mut self, mut operation: impl FnMut(bool) -> anyhow::Result<()>) -> anyhow::Result<()> {
        let outcome;
        (outcome, self.trace) =
            self.fixture.steps.trace(self.scope, &self.expected_steps[..self.number], || operation(false));
        if !self.trace.has_crashed {
            return outcome;
        }
        self.fixture.kill(self.scope.victims);
        operation(true)
    }

    /// Waits until `find ARGUMENTS` lists the same files, with the same modes and owners, as in the
    /// undisturbed round. Digits in names are ignored, because some names contain a time. So are backups,
    /// which servers also take on a schedule.
    pub fn check_files(&mut self, arguments: &str) -> anyhow::Result<()> {
        if self.number == 0 {
            self.fixture.steps.settle()?;
        }
        self.fixture.wait_for("no file is leaked or lost", || {
            let listed = run(&format!("find {arguments} -not -path */backups* -printf %p\\t%M,%U\\n"))?;
            let entries = listed.lines().filter_map(|line| line.split_once('\t'));
            let mut found: Vec<String> = entries
                .filter(|(path, _)| !IGNORED_PATHS.iter().any(|text| path.contains(text)))
                .map(|(path, mode)| format!("{} {mode}", path.replace(char::is_numeric, "")))
                .collect();
            let mut lost = self.expected_files.get_or_insert_with(|| found.clone()).clone();
            found.retain(|file| lost.iter().position(|one| one == file).map(|at| lost.remove(at)).is_none());
            ensure!(found.is_empty() && lost.is_empty(), "leaked: {found:?}, lost: {lost:?}");
            Ok(())
        })
    }
}
