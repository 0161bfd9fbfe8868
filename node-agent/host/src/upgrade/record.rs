//! The persistent upgrade state of this machine's server and agent, and the choice of their next upgrade
//! step.

use std::{
    fs,
    path::{Path, PathBuf},
};

use operations::{
    files::{remove, write_private},
    upgrade::{DIRECTORY, Instruction, Report, Spec, State, Target, pending_file},
};
use serde::{Deserialize, Serialize};

use super::{Error, binary};
use crate::config::Role;

/// A role's upgrade state. It is persisted before the step that it describes, so the correct binary is known
/// after a power failure.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Record {
    /// The upgrade instruction in effect at the most recent step.
    pub(super) instruction: Instruction,
    pub(super) report: Report,
}

impl Record {
    /// Reads a role's record. An unreadable record is treated as missing: the machine runs the old binary and
    /// starts over.
    pub(super) fn read(role: Role) -> Option<Self> {
        api::json::from_slice(&fs::read(path(role)).ok()?).ok()
    }

    pub(super) fn write(&self, role: Role) -> Result<(), Error> {
        binary::create_directory()?;
        Ok(write_private(&path(role), serde_json::json!(self).to_string().as_bytes())?)
    }

    pub(super) fn remove(role: Role) -> Result<(), Error> {
        Ok(remove(&path(role))?)
    }

    /// Whether this record belongs to the upgrade `spec`. The ID alone is not enough, because a server could
    /// reuse it for an unverified binary.
    pub(super) fn is_of(&self, spec: &Spec) -> bool {
        let own = &self.instruction.spec;
        own.id == spec.id && own.sha256 == spec.sha256
    }

    /// Reconstructs the final instruction of the recorded upgrade, if this machine missed it and has received
    /// an instruction for a later upgrade.
    pub(super) fn missed_end(&self, received: &Instruction) -> Option<Instruction> {
        let spec = &self.instruction.spec;
        let has_stayed = spec.sha256 == received.spec.previous_sha256
            || received.target == Target::Finalized && spec.sha256 == received.spec.sha256;
        let target = match (self.report.state, received.target) {
            _ if spec.id == received.spec.id => return None,
            (State::Committed, _) => Target::Finalized,
            (State::Upgraded, _) if has_stayed => Target::Finalized,
            // A machine that takes part in the later upgrade must wait for its turn to restart.
            (State::Upgraded, Target::Old | Target::Finalized | Target::RolledBack) => Target::RolledBack,
            _ => return None,
        };
        Some(Instruction { target, ..self.instruction.clone() })
    }
}

/// Returns the new binary if the server or agent has passed its health checks with it and the upgrade is not
/// yet finalized.
pub fn binary_to_start(role: Role) -> Option<PathBuf> {
    let record = Record::read(role).filter(|record| record.report.state == State::Upgraded)?;
    binary::path(&record.instruction.spec).ok()
}

/// Ends this machine's part in an unfinished upgrade. From its next start, the service runs the installed
/// binary.
pub(crate) fn abandon() -> Result<(), kontiki::FileError> {
    Role::ALL.into_iter().map(path).chain([pending_file()]).try_for_each(|file| remove(&file))
}

fn path(role: Role) -> PathBuf {
    Path::new(DIRECTORY).join(format!("{role}.json"))
}

/// An upgrade step for one role.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    /// Fetch and check the binary.
    Prepare,
    /// Run the new binary, and roll back if it does not become healthy.
    Try,
    /// Roll back to the old binary.
    Return,
    /// Install the new binary in place of the old one.
    Commit,
    /// Remove the record.
    Forget,
}

/// Returns a role's next step, given its recorded state and the instructed target.
pub(super) fn next(state: Option<State>, target: Target) -> Option<Step> {
    use State::{Committed, Failed, Fetching, Prepared, Returned, Upgraded};
    match (state, target) {
        (None | Some(Fetching), Target::Prepare | Target::New | Target::Commit) => Some(Step::Prepare),
        (Some(Prepared), Target::New | Target::Commit) => Some(Step::Try),
        (Some(Upgraded), Target::Prepare | Target::Old | Target::RolledBack) => Some(Step::Return),
        (Some(Upgraded), Target::Commit | Target::Finalized) => Some(Step::Commit),
        // This machine rolled back just as the other machines committed the upgrade. It must commit too,
        // because they are waiting for it.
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
        for (state, received, target) in [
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
            assert_eq!(record.missed_end(&received).map(|end| end.target), target, "{state:?} {received:?}");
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
