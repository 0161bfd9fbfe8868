//! What a machine remembers of an upgrade for each of its roles, and what it does next.

use std::{
    fs,
    path::{Path, PathBuf},
};

use operations::{
    files::{remove, write_private},
    upgrade::{DIRECTORY, Instruction, Report, Spec, State, Target},
};
use serde::{Deserialize, Serialize};

use super::{Error, binary};
use crate::config::Role;

/// It is on disk before the step that it describes, so that a power cut leaves no doubt which binary is to run.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Record {
    /// The instruction at the last step.
    pub(super) instruction: Instruction,
    pub(super) report: Report,
}

impl Record {
    /// One that cannot be read is as good as none: the machine then runs the old binary, and begins again.
    pub(super) fn read(role: Role) -> Option<Self> {
        serde_json::from_slice(&fs::read(path(role)).ok()?).ok()
    }

    pub(super) fn write(&self, role: Role) -> Result<(), Error> {
        binary::make_directory()?;
        Ok(write_private(&path(role), serde_json::json!(self).to_string().as_bytes())?)
    }

    pub(super) fn remove(role: Role) -> Result<(), Error> {
        Ok(remove(&path(role))?)
    }

    /// Whether it describes this upgrade. The ID is not enough: a server could reuse it for a binary that was never checked.
    pub(super) fn is_of(&self, spec: &Spec) -> bool {
        let own = &self.instruction.spec;
        own.id == spec.id && own.sha256 == spec.sha256
    }

    /// The last instruction of the recorded upgrade, if this machine has missed it and is now told of a later one.
    pub(super) fn missed_end(&self, told: &Instruction) -> Option<Instruction> {
        let spec = &self.instruction.spec;
        let has_stayed = spec.sha256 == told.spec.previous_sha256
            || told.target == Target::Finalized && spec.sha256 == told.spec.sha256;
        let target = match (self.report.state, told.target) {
            _ if spec.id == told.spec.id => return None,
            (State::Committed, _) => Target::Finalized,
            (State::Upgraded, _) if has_stayed => Target::Finalized,
            // One that takes part in the later upgrade restarts only in its turn.
            (State::Upgraded, Target::Old | Target::Finalized | Target::RolledBack) => Target::RolledBack,
            _ => return None,
        };
        Some(Instruction { target, ..self.instruction.clone() })
    }
}

/// The new binary, if this role has passed its trial and the upgrade is not finalized.
pub fn binary_to_start(role: Role) -> Option<PathBuf> {
    let record = Record::read(role).filter(|record| record.report.state == State::Upgraded)?;
    binary::path(&record.instruction.spec).ok()
}

fn path(role: Role) -> PathBuf {
    Path::new(DIRECTORY).join(format!("{role}.json"))
}

/// A step of one role.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// Fetch and check the binary.
    Prepare,
    /// Run it, and return if it does not become healthy.
    Try,
    /// Run the old one.
    Return,
    /// Replace the old one.
    Commit,
    /// Remove the record.
    Forget,
}

/// The step of a role that is in this state of the upgrade that it is told of.
pub(super) fn next(state: Option<State>, target: Target) -> Option<Step> {
    use State::{Committed, Failed, Fetching, Prepared, Returned, Upgraded};
    match (state, target) {
        (None | Some(Fetching), Target::Prepare | Target::New | Target::Commit) => Some(Step::Prepare),
        (Some(Prepared), Target::New | Target::Commit) => Some(Step::Try),
        (Some(Upgraded), Target::Prepare | Target::Old | Target::RolledBack) => Some(Step::Return),
        (Some(Upgraded), Target::Commit | Target::Finalized) => Some(Step::Commit),
        // It fell back just as the others gave up the old binary, and they wait for it.
        (Some(Failed | Returned), Target::Commit) => Some(Step::Commit),
        (
            None | Some(Fetching | Prepared | Failed | Returned | Committed),
            Target::Finalized | Target::RolledBack,
        ) => Some(Step::Forget),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use operations::upgrade::Machine;

    use super::*;

    #[test]
    fn a_machine_that_was_away_keeps_its_binary_only_if_the_cluster_did() {
        let instruction = |id: &str, previous: &str, new: &str, target| Instruction {
            machine: Machine::node("n"),
            target,
            spec: Spec {
                id: id.to_owned(),
                previous_sha256: previous.to_owned(),
                sha256: new.to_owned(),
                ..Spec::default()
            },
            report: None,
            servers: Vec::new(),
        };
        for (state, told, target) in [
            (State::Upgraded, instruction("1", "a", "b", Target::Old), None),
            (State::Upgraded, instruction("2", "b", "c", Target::Old), Some(Target::Finalized)),
            (State::Upgraded, instruction("2", "a", "b", Target::Finalized), Some(Target::Finalized)),
            (State::Upgraded, instruction("2", "a", "c", Target::Old), Some(Target::RolledBack)),
            (State::Upgraded, instruction("2", "a", "c", Target::Prepare), None),
            (State::Committed, instruction("2", "b", "c", Target::Prepare), Some(Target::Finalized)),
            (State::Failed, instruction("2", "b", "c", Target::Old), None),
        ] {
            let report = Report { state, message: String::new() };
            let record = Record { instruction: instruction("1", "a", "b", Target::New), report };
            assert_eq!(record.missed_end(&told).map(|end| end.target), target, "{state:?} {told:?}");
        }
    }

    #[test]
    fn a_record_does_not_vouch_for_another_binary_with_the_same_id() {
        let spec = |sha256: &str| Spec { sha256: sha256.to_owned(), ..Spec::default() };
        let instruction = Instruction {
            machine: Machine::node("n"),
            target: Target::New,
            spec: spec("a"),
            report: None,
            servers: Vec::new(),
        };
        let record =
            Record { instruction, report: Report { state: State::Upgraded, message: String::new() } };
        assert!(record.is_of(&spec("a")) && !record.is_of(&spec("b")));
    }

    #[test]
    fn a_binary_is_tried_once_and_only_in_the_machines_turn() {
        for (state, target, step) in [
            (None, Target::New, Some(Step::Prepare)),
            (None, Target::Old, None),
            (Some(State::Fetching), Target::Prepare, Some(Step::Prepare)),
            (Some(State::Prepared), Target::Prepare, None),
            (Some(State::Prepared), Target::New, Some(Step::Try)),
            (Some(State::Failed), Target::New, None),
            (Some(State::Failed), Target::Finalized, Some(Step::Forget)),
            (Some(State::Upgraded), Target::New, None),
            (Some(State::Upgraded), Target::Old, Some(Step::Return)),
            (Some(State::Upgraded), Target::RolledBack, Some(Step::Return)),
            (Some(State::Upgraded), Target::Finalized, Some(Step::Commit)),
            (Some(State::Committed), Target::Old, None),
            (Some(State::Committed), Target::Finalized, Some(Step::Forget)),
        ] {
            assert_eq!(next(state, target), step, "{state:?} {target:?}");
        }
    }
}
