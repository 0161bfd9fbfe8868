//! Applies a batch of commands: runs them in memory, writes their effects as one engine batch, and publishes
//! them to readers and watches.

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use raft::{Batch, LogIndex, StateMachineError};
use tokio::time::Instant as TokioInstant;

use super::execute::{Effects, run};
use super::{Machine, check_level};
use crate::auth;
use crate::engine::{self, Blocking};
use crate::limits::{BATCH_BYTES_MAX, KEY_CACHE_BYTES_MAX};
use crate::mvcc::key_cache::KeyCache;
use crate::mvcc::{self, ChangeSet, WriteTxn, alarms, meta};

/// State used only by the apply thread.
pub(super) struct ApplyState {
    key_cache: KeyCache,
    /// Index of the last command that was applied since the member started or its state was replaced.
    last_index: LogIndex,
}

impl Default for ApplyState {
    fn default() -> Self {
        Self { key_cache: KeyCache::new(KEY_CACHE_BYTES_MAX), last_index: LogIndex(0) }
    }
}

impl ApplyState {
    /// Clears the cached data after a Raft snapshot has replaced the state.
    pub(super) fn reset(&mut self) {
        self.key_cache.clear();
        self.last_index = LogIndex(0);
    }

    /// Asserts that the batch continues in log order, and returns the index of its last command.
    fn check_order(&self, batch: &Batch) -> LogIndex {
        batch.commands.iter().fold(self.last_index, |last, committed| {
            assert!(
                committed.index > last,
                "S1: commands are applied once and in log order, not {} after {}",
                committed.index.0,
                last.0
            );
            committed.index
        })
    }
}

impl Machine {
    /// Applies a batch. With [`Blocking::Never`] it may fail with a
    /// [would-block](mvcc::Error::is_would_block) error, in which case nothing has changed.
    pub(super) fn apply_batch(&self, batch: &Batch, blocking: Blocking) -> Result<Vec<Bytes>, ApplyError> {
        let begin = Instant::now();
        let reader = self.engine().reader_at(blocking);
        let before = self.revisions();
        let mut applying = self.applying.lock();
        let last_index = applying.check_order(batch);

        let mut write_txn = WriteTxn::new(reader.as_ref(), before).with_key_cache(&mut applying.key_cache);
        let mut auth = auth::Draft::new(self.auth.state());
        let mut effects = Effects::default();
        let running = Instant::now();
        let responses = run_commands(batch, &mut write_txn, &mut auth, &mut effects)?;
        let ran = running.elapsed();

        let mut writes = engine::Batch::default();
        let raised_level =
            write_txn.raised_level().map(|level| check_level(level, self.known_level)).transpose()?;
        let has_alarms = write_txn.has_alarms();
        let (after, change_sets) = write_txn.finish(&mut writes);
        assert!(
            change_sets.iter().map(|change_set| change_set.revision.0).eq(before.current + 1..=after.current),
            "S1: each transaction that changes keys has the next revision"
        );
        let auth_changes = auth.finish(&mut writes);
        meta::write_position(batch.position.clone(), &mut writes);
        if auth_changes.is_some() {
            self.auth.begin();
        }
        let writing = Instant::now();
        self.engine().write_at(blocking, &writes).map_err(mvcc::Error::from)?;
        self.metrics.commits.ends(writing);
        changes(&change_sets).for_each(|change| applying.key_cache.update(change));
        applying.last_index = last_index;
        drop(applying);

        // Publish the effects in this order: access restrictions, readable data, watch events.
        if auth_changes.as_ref().is_some_and(|changed| changed.state.enabled) {
            self.auth.close();
        }
        self.storage.set_revisions(after);
        if has_alarms {
            self.set_alarms(alarms::read_all(self.storage.reader().as_ref())?);
        }
        if let Some(level) = raised_level {
            tracing::info!(%level, "cluster level upgraded: earlier versions can no longer be used");
            self.set_level(level);
        }
        self.lease_deadlines.apply(&effects.lease_events, TokioInstant::now());
        if let Some(auth::draft::AuthUpdate { state, events }) = auth_changes {
            self.token_deadlines.apply(&events, TokioInstant::now());
            self.auth.put(state);
        }
        self.metrics.commands(&effects.counts, ran);
        self.metrics.count_changes(&change_sets);
        self.hub.publish(change_sets);
        if after.compacted > before.compacted {
            self.gc.notify();
        }
        let bytes = batch.commands.iter().map(|committed| committed.command.len()).sum();
        self.metrics.applied(begin, batch.commands.len(), bytes, after.current);
        Ok(responses)
    }
}

fn run_commands(
    batch: &Batch,
    write_txn: &mut WriteTxn<'_>,
    auth: &mut auth::Draft,
    effects: &mut Effects,
) -> Result<Vec<Bytes>, ApplyError> {
    let mut responses = Vec::with_capacity(batch.commands.len());
    let mut response_bytes = 0;
    for committed in &batch.commands {
        let response = run(write_txn, auth, committed, effects)?;
        response_bytes += response.len();
        responses.push(response);
        if batch.commands.len() > 1 && response_bytes + write_txn.pending_bytes() > BATCH_BYTES_MAX {
            return Err(ApplyError::BatchTooLarge);
        }
    }
    Ok(responses)
}

fn changes(change_sets: &[Arc<ChangeSet>]) -> impl Iterator<Item = &store_client::Change> {
    change_sets.iter().flat_map(|change_set| &change_set.changes)
}

/// An error while applying a batch. All except [`BatchTooLarge`](Self::BatchTooLarge) stop the member
/// (invariant S7).
#[derive(Debug, thiserror::Error)]
pub(super) enum ApplyError {
    #[error("the commands of a batch take too much memory")]
    BatchTooLarge,
    #[error(transparent)]
    Mvcc(#[from] mvcc::Error),
    #[error(transparent)]
    Engine(#[from] engine::Error),
    #[error(transparent)]
    Codec(#[from] crate::codec::Error),
}

impl From<ApplyError> for StateMachineError {
    fn from(error: ApplyError) -> Self {
        match error {
            ApplyError::BatchTooLarge => Self::BatchTooLarge,
            ApplyError::Mvcc(mvcc::Error::Corrupt { what, detail }) => Self::Corrupt { what, detail },
            ApplyError::Mvcc(mvcc::Error::Engine(error)) | ApplyError::Engine(error) => {
                Self::Storage { action: error.action, source: Box::new(error) }
            }
            ApplyError::Mvcc(error @ (mvcc::Error::Format { .. } | mvcc::Error::Level { .. })) => {
                Self::Storage { action: "read the state", source: Box::new(error) }
            }
            // An undecodable command must come from a newer version, because the Raft log's checksums rule
            // out corruption.
            ApplyError::Codec(error) => Self::Storage { action: "read a command", source: Box::new(error) },
        }
    }
}

#[cfg(test)]
mod tests {
    use raft::{Committed, StateMachine, Term};
    use store_client::{KeyRange, LeaseId, Op, Range, Revision, Txn};

    use super::*;
    use crate::auth::Caller;
    use crate::engine::memory::MemoryEngine;
    use crate::machine::command::Command;
    use crate::machine::response::Response;
    use crate::mvcc::response_memory::Reservation;

    fn machine() -> Machine {
        Machine::open(Arc::new(MemoryEngine::new())).unwrap()
    }

    fn apply(machine: &Machine, first_index: u64, commands: &[Command]) -> Vec<Bytes> {
        let committed = commands.iter().zip(first_index..).map(|(command, index)| Committed {
            index: LogIndex(index),
            term: Term(1),
            command: command.encode().unwrap().into(),
        });
        machine.apply(&Batch { commands: committed.collect(), position: Bytes::new() }).unwrap()
    }

    fn txn(ops: Vec<Op>) -> Command {
        Command::Txn(Txn { success: ops, ..Txn::default() })
    }

    #[test]
    fn only_transactions_that_change_keys_take_a_revision() {
        let machine = machine();
        let commands = [
            txn(vec![Op::put("a", "1"), Op::put("b", "1")]),
            txn(vec![Op::get("a")]),
            Command::LeaseGrant { id: LeaseId(7), ttl_s: 60 },
            txn(vec![Op::delete("missing")]),
            txn(vec![Op::delete("a")]),
        ];
        apply(&machine, 1, &commands);
        assert_eq!(machine.revisions().current, 3, "S1");
    }

    #[test]
    #[should_panic(expected = "S1: commands are applied once and in log order, not 2 after 2")]
    fn a_command_is_not_applied_twice() {
        let (machine, put) = (machine(), txn(vec![Op::put("a", "1")]));
        apply(&machine, 1, &[put.clone(), put.clone()]);
        apply(&machine, 2, &[put]);
    }

    #[test]
    fn a_read_after_a_response_sees_the_write() {
        let machine = machine();
        for index in 1..10 {
            let response = apply(&machine, index, &[txn(vec![Op::put("a", index.to_string())])]).remove(0);
            let Response::Txn(written) = Response::decode(&response).unwrap() else { panic!("no txn") };
            let range = Range::new(KeyRange::Key("a".into()));
            let memory = Reservation::unlimited();
            let read = machine.range(&Caller::Trusted, &range, Blocking::Allowed, &memory).unwrap();
            assert_eq!(
                (read.revision, &read.kvs[0].value[..]),
                (written.revision, index.to_string().as_bytes()),
                "S4"
            );
        }
    }

    #[test]
    fn the_same_commands_have_the_same_effects_in_any_batches() {
        let commands = [
            txn(vec![Op::put("a", "1")]),
            txn(vec![Op::put("a", "2"), Op::get("a"), Op::put("b", "1")]),
            txn(vec![Op::delete("a")]),
            Command::Compact(Revision(3)),
            txn(vec![Op::put("a", "3")]),
        ];
        let (together, apart) = (machine(), machine());
        let responses = apply(&together, 1, &commands);
        let one_by_one = commands
            .iter()
            .zip(1..)
            .flat_map(|(command, index)| apply(&apart, index, std::slice::from_ref(command)));
        assert_eq!(responses, one_by_one.collect::<Vec<_>>(), "S5");
        assert_eq!(together.hash(Revision(0)).unwrap(), apart.hash(Revision(0)).unwrap(), "S5");
    }
}
