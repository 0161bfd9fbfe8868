//! Implements openraft's state machine trait for the caller's state machine.
//!
//! Here, an openraft snapshot only records that the state is durable up to a position, so that earlier
//! entries can be purged. It costs one flush. An image (a copy of the state as files) is created only when
//! another member needs it. The image may be newer than the snapshot that openraft requested, which is
//! harmless.

mod apply;

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use futures::{Stream, StreamExt};
use openraft::OptionalSend;
use openraft::alias::{LogIdOf, SnapshotMetaOf, SnapshotOf, StoredMembershipOf};
use openraft::storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine, Snapshot};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use self::apply::EntryBatch;
use super::read_ahead::Loader;
use super::{Types, convert};
use crate::codec;
use crate::environment::{Observer, Work};
use crate::error::Error;
use crate::failure::StorageFailure;
use crate::log::entry::Entry;
use crate::log::{Log, WeakLog};
use crate::record::{LogId, Membership, Position};
use crate::snapshot::{Images, TemporaryImage};
use crate::state_machine::{StateMachine, StateMachineError};

/// The data of an openraft snapshot.
#[derive(Clone)]
pub(crate) enum Image {
    /// The local state machine, from which the snapshot files are created only when a peer needs them.
    Local(Machine),
    /// A snapshot image received from another member. It is kept until it is installed, even if the sender
    /// disconnects.
    Received(Arc<TemporaryImage>),
}

/// A cheaply cloneable handle to the state machine.
#[derive(Clone)]
pub(crate) struct Machine {
    shared: Arc<Shared>,
}

struct Shared {
    machine: Arc<dyn StateMachine>,
    /// Weak, because handles keep the state machine alive after the log must have released its directory.
    log: WeakLog,
    images: Images,
    failure: StorageFailure,
    state: Mutex<State>,
    /// The next log index to apply.
    applied: watch::Sender<u64>,
    unflushed: Unflushed,
    /// Notified after the state machine is flushed.
    flushed: Notify,
    work: Work,
    observer: Option<Arc<dyn Observer>>,
}

/// Counts the command bytes applied since the last flush and signals when the next flush is due.
struct Unflushed {
    bytes: AtomicU64,
    bytes_max: u64,
    exceeded: Notify,
}

impl Unflushed {
    fn new(bytes_max: u64) -> Self {
        Self { bytes: AtomicU64::new(0), bytes_max, exceeded: Notify::new() }
    }

    fn add(&self, bytes: u64) {
        if self.bytes.fetch_add(bytes, Ordering::Relaxed) + bytes >= self.bytes_max {
            self.exceeded.notify_one();
        }
    }

    /// Waits until at least `bytes_max` bytes are unflushed. Cancel-safe.
    async fn wait_for_bytes(&self) {
        loop {
            self.exceeded.notified().await;
            // Recheck the size, because the notification may predate the last flush.
            if self.bytes.load(Ordering::Relaxed) >= self.bytes_max {
                return;
            }
        }
    }
}

#[derive(Default)]
struct State {
    position: Position,
    /// The position up to which the state is known to be durable.
    snapshot: Option<Position>,
}

fn failed(action: &'static str, error: StateMachineError) -> Error {
    Error::storage(action, error)
}

/// Returns the next log index to apply.
pub(crate) fn next_index(position: &Position) -> u64 {
    position.applied.map_or(0, |id| id.index + 1)
}

impl Machine {
    /// Wraps a state machine and reads its stored position. Blocking.
    pub(crate) fn open(
        machine: Arc<dyn StateMachine>,
        log: &Log,
        images: Images,
        failure: StorageFailure,
        work: Work,
        observer: Option<Arc<dyn Observer>>,
        unflushed_bytes_max: u64,
    ) -> Result<Self, Error> {
        let position =
            machine.position().map_err(|error| failed("reading the position of the state", error))?;
        let position = decode(position)?;
        let snapshot = position.applied.map(|_| position.clone());
        let applied = watch::Sender::new(next_index(&position));
        let state = Mutex::new(State { position, snapshot });
        let unflushed = Unflushed::new(unflushed_bytes_max);
        let flushed = Notify::new();
        let log = log.downgrade();
        let shared =
            Shared { machine, log, images, failure, state, applied, unflushed, flushed, work, observer };
        Ok(Self { shared: Arc::new(shared) })
    }

    /// Returns the last applied log ID and the membership at that point.
    pub(crate) fn position(&self) -> Position {
        self.shared.state.lock().position.clone()
    }

    /// Returns the applied membership if it is newer than the entry `known`.
    pub(crate) fn membership_after(&self, known: Option<LogId>) -> Option<Membership> {
        let position = &self.shared.state.lock().position;
        (position.membership_id > known).then(|| position.membership.clone())
    }

    /// Waits until enough bytes have been applied to require a flush. Cancel-safe.
    pub(crate) async fn flush_due(&self) {
        self.shared.unflushed.wait_for_bytes().await;
    }

    /// Waits until a flush has completed since the last call, and returns the first index that is not yet
    /// durable. Cancel-safe.
    pub(crate) async fn flushed(&self) -> u64 {
        self.shared.flushed.notified().await;
        self.shared.state.lock().snapshot.as_ref().map_or(0, next_index)
    }

    /// Returns the next log index to apply.
    pub(crate) fn applied_next(&self) -> u64 {
        *self.shared.applied.borrow()
    }

    /// Subscribes to changes of [`applied_next`](Self::applied_next).
    pub(crate) fn applied(&self) -> watch::Receiver<u64> {
        self.shared.applied.subscribe()
    }

    /// Runs blocking `work`. An error stops this member (invariant S7).
    async fn blocking<T: Send + 'static>(
        &self,
        action: &'static str,
        work: impl FnOnce(&Shared) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        self.shared.failure.check()?;
        let shared = Arc::clone(&self.shared);
        let result = self.shared.work.run(move || work(&shared)).await;
        let result = result.unwrap_or_else(|error| Err(Error::storage(action, error)));
        result.inspect_err(|error| self.shared.failure.report(error))
    }

    /// Flushes the state machine, which must have applied the log at least up to `position`. Returns the log
    /// position up to which the state is durable, which is earlier if the disk is full.
    async fn flush(&self, position: Position) -> Result<Position, Error> {
        let action = "flushing the state";
        let flush = move |shared: &Shared| shared.machine.flush().map_err(|error| failed(action, error));
        let bytes = self.shared.unflushed.bytes.load(Ordering::Relaxed);
        let durable = self.blocking(action, flush).await?;
        if durable {
            self.shared.unflushed.bytes.fetch_sub(bytes, Ordering::Relaxed);
        }
        let mut state = self.shared.state.lock();
        let newer = state.snapshot.as_ref().is_some_and(|known| known.applied >= position.applied);
        if durable && !newer {
            state.snapshot = Some(position);
            self.shared.flushed.notify_one();
        }
        Ok(state.snapshot.clone().unwrap_or_default())
    }

    /// Applies entries without a running group and discards their responses.
    pub(crate) async fn replay(&self, entries: Vec<Entry>) -> Result<(), Error> {
        let entry = |entry| convert::entry(entry).map(|entry| (entry, None)).map_err(io::Error::other);
        let entries = futures::stream::iter(entries.into_iter().map(entry));
        let applied = RaftStateMachine::apply(&mut self.clone(), entries).await;
        applied.map_err(|error| Error::storage("applying the log", error))
    }

    /// Flushes all applied entries.
    pub(crate) async fn close(&self) -> Result<(), Error> {
        self.flush(self.position()).await.map(drop)
    }

    /// Writes a snapshot image, which is a copy of the state as files. The files are deleted when the
    /// returned image is dropped. Returns `None` if the disk is full.
    pub(crate) async fn checkpoint(&self) -> Result<Option<(TemporaryImage, Position)>, Error> {
        let action = "writing an image of the state";
        self.blocking(action, move |shared| {
            let failed = |error| failed(action, error);
            // Flush first, because a snapshot image contains only flushed data. If the disk is too full to
            // flush, it is also too full for the image.
            if !shared.machine.flush().map_err(failed)? {
                return Ok(None);
            }
            let image = TemporaryImage { path: shared.images.outgoing(), images: shared.images.clone() };
            match shared.machine.checkpoint(&image.path) {
                Ok(position) => Ok(Some((image, decode(position)?))),
                Err(StateMachineError::NoSpace) => Ok(None),
                Err(error) => Err(failed(error)),
            }
        })
        .await
    }

    /// Prepares a received image for installation. Returns `None` if the disk is full.
    pub(crate) async fn prepare_restore(
        &self,
        image: TemporaryImage,
    ) -> Result<Option<TemporaryImage>, Error> {
        let action = "preparing a received image";
        self.blocking(action, move |shared| match shared.machine.prepare_restore(&image.path) {
            Ok(()) => Ok(Some(image)),
            Err(StateMachineError::NoSpace) => Ok(None),
            Err(error) => Err(failed(action, error)),
        })
        .await
    }

    /// Returns the execution mode for blocking work.
    pub(super) fn work(&self) -> Work {
        self.shared.work
    }

    /// The directory for snapshot images.
    pub(crate) fn images(&self) -> &Images {
        &self.shared.images
    }

    async fn restore(&self, position: Position, image: Arc<TemporaryImage>) -> Result<(), Error> {
        let action = "restoring the state from an image";
        let expected = position.clone();
        self.blocking(action, move |shared| {
            shared.machine.restore(&image.path).map_err(|error| failed(action, error))?;
            drop(image);
            let found = shared.machine.position().map_err(|error| failed(action, error))?;
            match decode(found)? {
                found if found == expected => Ok(()),
                found => Err(Error::broken(
                    action,
                    format!("restored position is {found:?}, expected {expected:?}"),
                )),
            }
        })
        .await?;
        let next = next_index(&position);
        let mut state = self.shared.state.lock();
        state.snapshot = Some(position.clone());
        state.position = position;
        drop(state);
        self.shared.applied.send_replace(next);
        Ok(())
    }

    fn snapshot_of(&self, position: &Position) -> Result<SnapshotOf<Types, Image>, Error> {
        Ok(Snapshot { meta: meta(position)?, snapshot: Image::Local(self.clone()) })
    }
}

fn meta(position: &Position) -> Result<SnapshotMetaOf<Types>, Error> {
    convert::snapshot_meta(position)
        .map_err(|detail| Error::damaged("reading the position of the state", detail))
}

fn decode(position: Option<Bytes>) -> Result<Position, Error> {
    let Some(bytes) = position else { return Ok(Position::default()) };
    codec::decode_owned(&bytes)
        .map_err(|error| Error::damaged("reading the position of the state", error.to_string()))
}

impl RaftStateMachine<Types> for Machine {
    type SnapshotData = Image;
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogIdOf<Types>>, StoredMembershipOf<Types>)> {
        let meta = meta(&self.position()).map_err(io::Error::other)?;
        Ok((meta.last_log_id, meta.last_membership))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + OptionalSend,
    {
        let mut batch = EntryBatch::after(self.position());
        let mut loader = Loader::new(self.shared.log.clone());
        while let Some(item) = entries.next().await {
            let (mut entry, responder) = item?;
            loader.load(&mut entry).await.map_err(io::Error::other)?;
            batch.push((entry, responder), self.shared.machine.as_ref());
            if batch.is_full() {
                let next = EntryBatch::after(batch.position.clone());
                self.apply_batch(std::mem::replace(&mut batch, next)).await.map_err(io::Error::other)?;
            }
        }
        match batch.is_empty() {
            true => Ok(()),
            false => self.apply_batch(batch).await.map_err(io::Error::other),
        }
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        Builder { machine: self.clone(), position: self.position() }
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMetaOf<Types>, image: Image) -> io::Result<()> {
        let (image, position) = match image {
            Image::Received(image) => (image, convert::position(meta)),
            Image::Local(source) => {
                let checkpoint = source.checkpoint().await.map_err(io::Error::other)?;
                let (image, position) =
                    checkpoint.ok_or_else(|| io::Error::from(io::ErrorKind::StorageFull))?;
                (Arc::new(image), position)
            }
        };
        let index = position.applied.map(|id| id.index);
        self.restore(position, image).await.map_err(io::Error::other)?;
        tracing::info!(index, "installed a snapshot from the leader");
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<SnapshotOf<Types, Image>>> {
        let snapshot = self.shared.state.lock().snapshot.clone();
        snapshot.map(|position| self.snapshot_of(&position)).transpose().map_err(io::Error::other)
    }
}

/// Builds an openraft snapshot at the position captured when the builder was created.
pub(crate) struct Builder {
    machine: Machine,
    position: Position,
}

impl RaftSnapshotBuilder<Types> for Builder {
    type SnapshotData = Image;

    async fn build_snapshot(&mut self) -> io::Result<SnapshotOf<Types, Image>> {
        let position = self.machine.flush(self.position.clone()).await.map_err(io::Error::other)?;
        self.machine.snapshot_of(&position).map_err(io::Error::other)
    }
}
