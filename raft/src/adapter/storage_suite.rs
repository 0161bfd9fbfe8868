//! Runs openraft's storage test suite against our log and a given state machine.

use std::path::Path;
use std::sync::Arc;

use openraft::StorageError;
use openraft::testing::log::{StoreBuilder, Suite};
use tempfile::TempDir;

use super::Types;
use super::log_store::LogStore;
use super::machine::Machine;
use crate::environment::Environment;
use crate::failure::StorageFailure;
use crate::log::{Log, Setup};
use crate::metrics::Metrics;
use crate::record::Owner;
use crate::snapshot::Images;
use crate::state_machine::StateMachine;

/// Creates a state machine in an empty directory.
pub type MakeState = fn(&Path) -> Arc<dyn StateMachine>;

/// Runs openraft's storage test suite on the given disk and state machine. Panics on failure.
pub async fn suite(environment: Environment, state: MakeState) {
    Suite::test_all(Builder { environment, state }).await.expect("the storage suite passes");
}

struct Builder {
    environment: Environment,
    state: MakeState,
}

impl StoreBuilder<Types, LogStore, Machine, TempDir> for Builder {
    async fn build(&self) -> Result<(TempDir, LogStore, Machine), StorageError<Types>> {
        let directory = tempfile::tempdir().expect("a directory can be created");
        let failure = StorageFailure::new();
        let setup = Setup {
            directory: directory.path().join("log"),
            owner: Owner { cluster: 1, member: 1 },
            cache_bytes: 1 << 20,
            segment_bytes: 64 << 10,
            reserve_bytes: 0,
            environment: self.environment.clone(),
            metrics: Metrics::default(),
        };
        let log = Log::open(&setup, failure.clone()).expect("an empty log opens");
        let images = Images::open(directory.path().join("images")).expect("a directory can be created");
        let state = (self.state)(&directory.path().join("state"));
        let Environment { work, observer, .. } = setup.environment;
        let machine = Machine::open(state, &log, images, failure.clone(), work, observer, u64::MAX);
        let machine = machine.expect("an empty state opens");
        Ok((directory, LogStore::new(log, failure, machine.applied()), machine))
    }
}

#[cfg(test)]
pub(super) mod tests {
    use futures::{StreamExt, TryStreamExt};
    use openraft::EntryPayload;
    use openraft::alias::EntryOf;
    use openraft::entry::RaftEntry;
    use openraft::storage::{RaftLogReader, RaftLogStorage, RaftLogStorageExt, RaftStateMachine};
    use parking_lot::Mutex;

    use super::*;
    use crate::adapter::machine::Image;
    use crate::adapter::{Command, convert};
    use crate::codec;
    use crate::disk::SimDisk;
    use crate::environment::{ObservedEntry, ObservedVote, Observer, Work};
    use crate::limits::READ_AHEAD_BYTES_MAX;
    use crate::record::{LogId, Position};
    use crate::snapshot::TemporaryImage;
    use crate::state_machine::{Batch, LogIndex, StateMachineError};
    use bytes::Bytes;

    /// A state machine that stores only its position: the last applied log ID and the membership.
    #[derive(Default)]
    pub(in crate::adapter) struct Positioned {
        position: Mutex<Option<Bytes>>,
    }

    fn storage(source: std::io::Error) -> StateMachineError {
        StateMachineError::Storage { action: "image", source: source.into() }
    }

    impl StateMachine for Positioned {
        fn apply(&self, batch: &Batch) -> Result<Vec<Bytes>, StateMachineError> {
            *self.position.lock() = Some(batch.position.clone());
            Ok(batch.commands.iter().map(|committed| Bytes::clone(&committed.command)).collect())
        }

        fn position(&self) -> Result<Option<Bytes>, StateMachineError> {
            Ok(self.position.lock().clone())
        }

        fn flush(&self) -> Result<bool, StateMachineError> {
            Ok(true)
        }

        fn checkpoint(&self, into: &Path) -> Result<Option<Bytes>, StateMachineError> {
            let position = self.position.lock().clone();
            std::fs::create_dir(into).map_err(storage)?;
            std::fs::write(into.join("position"), position.as_deref().unwrap_or_default())
                .map_err(storage)?;
            Ok(position)
        }

        fn restore(&self, from: &Path) -> Result<(), StateMachineError> {
            *self.position.lock() = Some(std::fs::read(from.join("position")).map_err(storage)?.into());
            Ok(())
        }
    }

    fn positioned(_directory: &Path) -> Arc<dyn StateMachine> {
        Arc::new(Positioned::default())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn the_storage_suite_of_openraft_passes() {
        suite(Environment::default(), positioned).await;
    }

    #[tokio::test]
    async fn the_storage_suite_of_openraft_passes_on_a_simulated_disk() {
        let environment =
            Environment { disk: Arc::new(SimDisk::default()), work: Work::Inline, ..Environment::default() };
        suite(environment, positioned).await;
    }

    #[tokio::test]
    async fn a_received_image_outlives_its_sender_until_installed() {
        let (_directory, _log, mut machine) =
            Builder { environment: Environment::default(), state: positioned }.build().await.unwrap();
        let position = Position { applied: Some(LogId { term: 1, index: 4 }), ..Position::default() };
        let path = machine.images().incoming();
        std::fs::create_dir(&path).unwrap();
        std::fs::write(path.join("position"), codec::encode(&position)).unwrap();
        let received = Arc::new(TemporaryImage { images: machine.images().clone(), path: path.clone() });
        // Simulate a crash of the member that sent the snapshot: its request is dropped while openraft still
        // holds the received snapshot files.
        let queued = Image::Received(received.clone());
        drop(received);
        machine.install_snapshot(&convert::snapshot_meta(&position).unwrap(), queued).await.unwrap();
        assert!(!path.exists(), "then nobody needs it");
    }

    /// Records the checksums of the applied commands.
    #[derive(Default)]
    struct Digests(Mutex<Vec<u32>>);

    impl Observer for Digests {
        fn voted(&self, _vote: ObservedVote) {}

        fn appended(&self, _entry: ObservedEntry) {}

        fn truncated(&self, _from: LogIndex) {}

        fn applied(&self, command: ObservedEntry) {
            self.0.lock().push(command.digest);
        }
    }

    #[tokio::test]
    async fn commands_beyond_the_read_ahead_limit_stay_in_the_log_until_they_are_applied() {
        const COMMAND_BYTES: usize = READ_AHEAD_BYTES_MAX / 16;
        let digests = Arc::new(Digests::default());
        let environment = Environment { observer: Some(digests.clone()), ..Environment::default() };
        let (_directory, mut log, mut machine) =
            Builder { environment, state: positioned }.build().await.unwrap();
        let command = |index: u64| Bytes::from(vec![index as u8; COMMAND_BYTES]);
        let entry = |index| EntryOf::<Types> {
            log_id: convert::log_id(LogId { term: 1, index }),
            payload: EntryPayload::Normal(Command::Loaded(command(index))),
        };
        log.blocking_append((0..22).map(entry)).await.unwrap();
        let loaded = |entries: &[EntryOf<Types>]| {
            entries
                .iter()
                .filter(|entry| matches!(entry.payload, EntryPayload::Normal(Command::Loaded(_))))
                .count()
        };
        let at_startup = log.try_get_log_entries(..).await.unwrap();
        assert_eq!((at_startup.len(), loaded(&at_startup)), (22, 16));
        assert_eq!(loaded(&log.limited_get_log_entries(21, 22).await.unwrap()), 1);

        // The limit covers all reads that have not been applied.
        let mut waiting = Vec::new();
        for (range, expected) in [(0..10, 10), (10..20, 6), (20..21, 0)] {
            let entries: Vec<_> = log.entries_stream(range).await.try_collect().await.unwrap();
            assert_eq!(loaded(&entries), expected);
            waiting.extend(entries);
        }
        machine.apply(futures::stream::iter(waiting).map(|entry| Ok((entry, None)))).await.unwrap();
        let expected: Vec<_> = (0..21).map(|index| crc32c::crc32c(&command(index))).collect();
        assert_eq!(*digests.0.lock(), expected);
        let entries: Vec<_> = log.entries_stream(21..22).await.try_collect().await.unwrap();
        assert_eq!(loaded(&entries), 1);
    }

    #[tokio::test]
    async fn replication_does_not_skip_purged_entries() {
        let (_directory, mut log, _machine) =
            Builder { environment: Environment::default(), state: positioned }.build().await.unwrap();
        let id = |index| convert::log_id(LogId { term: 1, index });
        log.blocking_append([0, 1, 2, 3].map(id).map(EntryOf::<Types>::new_blank)).await.unwrap();
        log.purge(id(1)).await.unwrap();
        for (start, expected) in [(0, &[][..]), (1, &[]), (2, &[2, 3]), (3, &[3])] {
            let entries = log.limited_get_log_entries(start, 4).await.unwrap();
            let indexes: Vec<u64> = entries.iter().map(|entry| entry.log_id.index()).collect();
            assert_eq!(indexes, expected, "from {start}");
        }
    }
}
