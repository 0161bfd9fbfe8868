//! Applies committed entries to the state machine in batches, in log order and exactly once (invariant S5).

use std::panic::{AssertUnwindSafe, catch_unwind};

use bytes::Bytes;
use openraft::EntryPayload;
use openraft::entry::RaftEntry;
use openraft::storage::{ApplyResponder, EntryResponder};

use super::{Machine, Shared, failed, next_index};
use crate::adapter::{Types, convert};
use crate::codec;
use crate::environment::ObservedEntry;
use crate::error::Error;
use crate::limits;
use crate::record::{LogId, Position};
use crate::state_machine::{Batch, CommandBytes, Committed, LogIndex, StateMachine, StateMachineError, Term};

const ACTION: &str = "applying to the state";

/// An entry whose proposer may wait for the response.
struct PendingEntry {
    id: LogId,
    is_command: bool,
    responder: Option<ApplyResponder<Types>>,
}

/// Entries that are applied together.
pub(super) struct EntryBatch {
    commands: Vec<Committed>,
    waiting: Vec<PendingEntry>,
    bytes: usize,
    /// Whether the batch accepts no more entries, because its last entry is a membership change or a command
    /// that may modify a large amount of data.
    is_closed: bool,
    /// The state machine's position after the batch is applied.
    pub(super) position: Position,
}

impl EntryBatch {
    /// Creates an empty batch that starts after `position`.
    pub(super) fn after(position: Position) -> Self {
        Self { commands: Vec::new(), waiting: Vec::new(), bytes: 0, is_closed: false, position }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    pub(super) fn is_full(&self) -> bool {
        self.is_closed
            || self.waiting.len() >= limits::APPLY_COMMANDS_MAX
            || self.bytes >= limits::APPLY_BYTES_MAX
    }

    pub(super) fn push(&mut self, (entry, responder): EntryResponder<Types>, machine: &dyn StateMachine) {
        let id = convert::log_id_record(&entry.log_id());
        assert!(id.index >= next_index(&self.position), "an entry is applied once, in log order (S5)");
        self.position.applied = Some(id);
        let is_command = match entry.payload {
            EntryPayload::Blank => false,
            EntryPayload::Normal(command) => {
                let command = CommandBytes::from(command.loaded().clone());
                self.bytes += command.len();
                self.is_closed = machine.is_wide(&command);
                self.commands.push(Committed { index: LogIndex(id.index), term: Term(id.term), command });
                true
            }
            EntryPayload::Membership(membership) => {
                self.position.membership_id = Some(id);
                self.position.membership = convert::membership_record(&membership);
                self.is_closed = true;
                false
            }
        };
        self.waiting.push(PendingEntry { id, is_command, responder });
    }
}

/// Splits a batch into two halves. `before` and `after` are the state machine's positions before and after
/// the batch. Only the last entry can change the membership, so the position between the halves uses the
/// membership of `before`.
fn split_in_half(
    mut commands: Vec<Committed>,
    mut waiting: Vec<PendingEntry>,
    before: Position,
    after: Position,
) -> [EntryBatch; 2] {
    let others = waiting.split_off(waiting.len() / 2);
    let count = waiting.iter().filter(|waiting| waiting.is_command).count();
    let between = Position { applied: waiting.last().map(|waiting| waiting.id), ..before };
    let rest = commands.split_off(count);
    let batch = |commands, waiting, position| EntryBatch {
        commands,
        waiting,
        position,
        ..EntryBatch::after(Position::default())
    };
    [batch(commands, waiting, between), batch(rest, others, after)]
}

impl Machine {
    /// Applies a batch, and sends the responses to the proposers.
    pub(super) async fn apply_batch(&self, batch: EntryBatch) -> Result<(), Error> {
        if let Some(observer) = &self.shared.observer {
            for Committed { index, term, command } in &batch.commands {
                let digest = crc32c::crc32c(command);
                observer.applied(ObservedEntry { index: *index, term: *term, digest });
            }
        }
        let mut batches = vec![batch];
        while let Some(batch) = batches.pop() {
            if let Some([first, second]) = self.try_apply(batch).await? {
                batches.extend([second, first]);
            }
        }
        Ok(())
    }

    /// Applies a batch, or returns its two halves if it needs too much memory.
    async fn try_apply(&self, batch: EntryBatch) -> Result<Option<[EntryBatch; 2]>, Error> {
        let EntryBatch { commands, waiting, position, .. } = batch;
        let batch = Batch { commands, position: Bytes::from(codec::encode(&position)) };
        let expected = batch.commands.len();
        let bytes: usize = batch.commands.iter().map(|committed| committed.command.len()).sum();
        let is_small =
            expected <= limits::APPLY_AT_ONCE_COMMANDS_MAX && bytes <= limits::APPLY_AT_ONCE_BYTES_MAX;
        let at_once = if is_small { self.apply_at_once(&batch)? } else { None };
        let responses = match at_once {
            Some(responses) => responses,
            None => {
                let apply = move |shared: &Shared| match shared.machine.apply(&batch) {
                    Err(StateMachineError::BatchTooLarge) if expected > 1 => Ok(Err(batch.commands)),
                    applied => applied.map(Ok).map_err(|error| failed(ACTION, error)),
                };
                match self.blocking(ACTION, apply).await? {
                    Ok(responses) => responses,
                    Err(commands) => {
                        return Ok(Some(split_in_half(commands, waiting, self.position(), position)));
                    }
                }
            }
        };
        if responses.len() != expected {
            let detail = format!("{} responses to {expected} commands", responses.len());
            let error = Error::broken(ACTION, detail);
            self.shared.failure.report(&error);
            return Err(error);
        }
        let next = next_index(&position);
        self.shared.state.lock().position = position;
        self.shared.applied.send_replace(next);
        self.shared.unflushed.add(bytes as u64);
        let mut responses = responses.into_iter();
        for PendingEntry { is_command, responder, .. } in waiting {
            let response = if is_command { responses.next().unwrap_or_default() } else { Bytes::new() };
            if let Some(responder) = responder {
                responder.send(response);
            }
        }
        Ok(None)
    }

    /// Applies a batch on this thread, if the state machine can do so without waiting.
    fn apply_at_once(&self, batch: &Batch) -> Result<Option<Vec<Bytes>>, Error> {
        self.shared.failure.check()?;
        // Convert panics to errors, as the blocking pool does. Otherwise a panic would kill openraft's task
        // without reporting the cause.
        let applied = catch_unwind(AssertUnwindSafe(|| self.shared.machine.apply_at_once(batch)));
        let applied = match applied {
            Ok(applied) => applied.transpose().map_err(|error| failed(ACTION, error)),
            Err(_panic) => Err(Error::broken(ACTION, "the state machine panicked")),
        };
        applied.inspect_err(|error| self.shared.failure.report(error))
    }
}

#[cfg(test)]
mod tests {
    use openraft::alias::EntryOf;

    use super::*;
    use crate::adapter::storage_suite::tests::Positioned;

    fn blank(index: u64) -> EntryResponder<Types> {
        let log_id = convert::log_id(LogId { term: 1, index });
        (EntryOf::<Types> { log_id, payload: EntryPayload::Blank }, None)
    }

    #[test]
    #[should_panic(expected = "(S5)")]
    fn no_entry_is_applied_twice() {
        let position = Position { applied: Some(LogId { term: 1, index: 7 }), ..Position::default() };
        let mut batch = EntryBatch::after(position);
        batch.push(blank(8), &Positioned::default());
        batch.push(blank(8), &Positioned::default());
    }
}
