//! Runs every ordered pair of operations, one pair for each seed.
//!
//! If the first operation backs up, moves or restores a volume, the second starts in one of its phases, and
//! uses the same volume. Otherwise, the second starts when the controllers have reacted to the first.

use anyhow::Result;
use clap::ValueEnum;
use simulation_tests::Report;
use simulation_tests::driver::Cases;

use super::limits::{GRACE_S, PICKS_MAX};
use super::objects::OWNER;
use super::plan::Operation;
use super::{Options, Recovery, names};

/// The operations that are in no pair by default. They only wait, prepare another one, or tolerate no other.
const UNPAIRED: [Operation; 5] = [
    Operation::Wait,
    Operation::AwaitDetection,
    Operation::FinishRotation,
    Operation::Snapshot,
    Operation::UndoPodDeletion,
];
/// Counts the operations of a pair that were possible.
const PAIRED: &str = "paired operations";

impl Options {
    fn pair(&self, seed: u64) -> [Operation; 2] {
        let (firsts, seconds, index) = (or_all(&self.first), or_all(&self.second), seed % self.count());
        [firsts[index as usize / seconds.len()], seconds[index as usize % seconds.len()]]
    }
}

impl Cases for Options {
    fn count(&self) -> u64 {
        (or_all(&self.first).len() * or_all(&self.second).len()) as u64
    }

    fn summary(&self, reports: &[Report]) -> String {
        let passed = reports.iter().filter(|report| report.failure.is_none());
        let (complete, skipped): (Vec<_>, Vec<_>) =
            passed.partition(|report| report.coverage.of(PAIRED) == 2);
        let mut text = format!("{} pairs passed, and {} were not possible\n", complete.len(), skipped.len());
        for report in skipped {
            text += &format!("  {}\n", names(&self.pair(report.seed)));
        }
        text
    }
}

impl Recovery {
    pub(super) fn run_pair(&mut self, seed: u64) -> Result<()> {
        let [first, second] = self.options.pair(seed);
        self.prepare(first)?;
        self.prepare(second)?;
        self.second = Some(second);
        self.run_paired(first)?;
        self.run_second()
    }

    /// Runs the second operation of the pair, unless it has already started.
    pub(super) fn run_second(&mut self) -> Result<()> {
        self.second.take().map_or(Ok(()), |second| self.run_paired(second))
    }

    /// Runs an operation. If it is skipped, lets it pick another target.
    fn run_paired(&mut self, operation: Operation) -> Result<()> {
        let before = self.done.len();
        for _ in 0..PICKS_MAX {
            self.step(operation)?;
            if self.done.len() > before {
                self.cluster.coverage.hit(PAIRED);
                break;
            }
        }
        Ok(())
    }

    /// Creates the state that an operation needs, if a booted cluster lacks it.
    fn prepare(&mut self, operation: Operation) -> Result<()> {
        match operation {
            Operation::Restore => self.step(Operation::Backup),
            Operation::Leave => self.step(Operation::Join),
            Operation::RevertServerDisk => (0..2).try_for_each(|_| self.step(Operation::Join)),
            Operation::Undelete | Operation::DeleteVolume => self.delete_owner(0),
            Operation::UndeleteVolume | Operation::RecoverVolume => self.delete_owner(2 * GRACE_S * 1000),
            _ => Ok(()),
        }
    }

    /// Deletes a StatefulSet with its claims. Their volumes are released, and deleted after the grace period.
    fn delete_owner(&mut self, wait_ms: u64) -> Result<()> {
        self.delete_set(OWNER)?;
        self.settle()?;
        self.cluster.pass(wait_ms)?;
        self.observe()?;
        // An undelete must pick a state from before the deletion.
        self.moments.pop();
        Ok(())
    }
}

fn or_all(selected: &[Operation]) -> Vec<Operation> {
    let all = Operation::value_variants().iter().copied().filter(|one| !UNPAIRED.contains(one));
    if selected.is_empty() { all.collect() } else { selected.to_vec() }
}
