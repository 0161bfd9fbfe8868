//! A member's engine and revision range. Keeps reads consistent during concurrent garbage collection and
//! state replacement.
//!
//! | concurrent event | effect on a read |
//! |---|---|
//! | a batch is applied | none: a read at a revision ignores newer versions |
//! | versions are [removed](super::gc) | retried if its revision is now below the floor of its keys |
//! | the state is [replaced](super::snapshot) | retried, because the replacement counter has changed |
//!
//! # Invariants
//!
//! - A linearizable read is never older than a write acknowledged before it started (invariant S4). This
//!   module ensures that the visible revision never decreases and includes a batch before its responses are
//!   returned. [`member`](crate::member) makes reads wait for writes acknowledged by other members.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};

use parking_lot::{Mutex, MutexGuard, RwLock};
use store_client::KeyRange;
use store_client::past::{Floors, Oldest};

use crate::engine::{self, Blocking, Cursor, Engine, Reader};
use crate::mvcc::retention::Readers;
use crate::mvcc::{self, Failure, Revisions, diff, meta};

pub(super) struct Storage {
    engine: Arc<dyn Engine>,
    revisions: RwLock<Revisions>,
    /// The oldest retained revision of each key group, which clients may already have compacted.
    floors: RwLock<Floors>,
    /// No version of any key has been removed or purged from this revision onward.
    untouched: AtomicI64,
    /// Incremented before and after a Raft snapshot replaces the state, so it is odd while a replacement is
    /// in progress.
    replacements: AtomicU64,
    /// Held while versions are removed and while the state is replaced.
    removal: Mutex<()>,
    /// Set at shutdown to prevent long-running work from starting.
    stopping: AtomicBool,
}

/// How far back a read may go.
#[derive(Clone, Copy)]
pub(super) enum Reach<'a> {
    /// Back to the compacted revision, as in etcd.
    Uncompacted,
    /// Back to the oldest revision retained for these keys.
    Past(&'a KeyRange),
}

/// A long-running range scan. The cursor sees all revisions that were readable when the scan started, even if
/// garbage collection removes them later.
pub(super) struct Scan<'a> {
    pub reader: &'a dyn Reader,
    pub cursor: Box<dyn Cursor + 'a>,
    pub revisions: Revisions,
    /// The range's oldest retained revision when the scan started.
    pub oldest: i64,
}

impl Storage {
    /// Opens the state stored in an engine.
    pub(super) fn open(engine: Arc<dyn Engine>) -> Result<Self, mvcc::Error> {
        let reader = engine.reader();
        let revisions = meta::read(reader.as_ref())?;
        let floors = meta::read_oldest(reader.as_ref())?;
        Ok(Self {
            engine,
            revisions: RwLock::new(revisions),
            untouched: AtomicI64::new(floors.highest()),
            floors: RwLock::new(floors),
            replacements: AtomicU64::new(0),
            removal: Mutex::new(()),
            stopping: AtomicBool::new(false),
        })
    }

    pub(super) fn engine(&self) -> &Arc<dyn Engine> {
        &self.engine
    }

    /// Returns a reader that may block on disk I/O.
    pub(super) fn reader(&self) -> Arc<dyn Reader> {
        self.engine.reader()
    }

    /// The revisions that readers see.
    pub(super) fn revisions(&self) -> Revisions {
        *self.revisions.read()
    }

    /// Publishes the engine's new revisions to readers.
    pub(super) fn set_revisions(&self, after: Revisions) {
        let mut revisions = self.revisions.write();
        assert!(
            after.current >= revisions.current && after.compacted >= revisions.compacted,
            "S4: visible revisions must not regress from {revisions:?} to {after:?}"
        );
        *revisions = after;
    }

    /// Returns the oldest fully retained revision, which clients may already have compacted.
    pub(super) fn oldest(&self) -> i64 {
        self.floors.read().highest()
    }

    /// Returns the oldest retained revisions of a key range.
    pub(super) fn oldest_of(&self, keys: &KeyRange) -> Oldest {
        self.floors.read().of_range(keys)
    }

    /// Returns the oldest retained revision of each key group.
    pub(super) fn floors(&self) -> Floors {
        self.floors.read().clone()
    }

    /// Blocks garbage collection and state replacement while the guard is held.
    pub(super) fn lock_removal(&self) -> MutexGuard<'_, ()> {
        self.removal.lock()
    }

    /// Runs a read. `run` returns the oldest revision that it relied on, and is retried on the newer state if
    /// that revision was garbage collected concurrently.
    pub(super) fn read<T>(
        &self,
        blocking: Blocking,
        run: impl Fn(&dyn Reader, Revisions) -> Result<(i64, T), Failure>,
    ) -> Result<(Revisions, T), Failure> {
        self.read_within(Reach::Uncompacted, blocking, run)
    }

    /// Returns the range of revisions that `reach` allows.
    pub(super) fn readable(&self, reach: Reach<'_>, revisions: Revisions) -> Revisions {
        match reach {
            Reach::Uncompacted => revisions,
            Reach::Past(keys) => Revisions { compacted: self.oldest_of(keys).all.0, ..revisions },
        }
    }

    /// Like [`Self::read`], but `reach` may allow compacted revisions.
    pub(super) fn read_within<T>(
        &self,
        reach: Reach<'_>,
        blocking: Blocking,
        run: impl Fn(&dyn Reader, Revisions) -> Result<(i64, T), Failure>,
    ) -> Result<(Revisions, T), Failure> {
        let oldest = || match reach {
            Reach::Uncompacted => self.untouched.load(Ordering::Acquire),
            Reach::Past(keys) => self.oldest_of(keys).all.0,
        };
        loop {
            let ((revisions, is_complete), result) = self.read_one_state(blocking, |reader| {
                let revisions = self.revisions();
                let (at, result) = run(reader, revisions)?;
                Ok::<_, Failure>(((revisions, at >= oldest()), result))
            })?;
            if is_complete {
                return Ok((revisions, result));
            }
            if blocking == Blocking::Allowed {
                // Block garbage collection during the retry. Otherwise it could invalidate every attempt and
                // starve the read.
                let _no_removal = self.lock_removal();
                if !self.is_being_replaced() {
                    let reader = self.engine.reader_at(blocking);
                    let revisions = self.revisions();
                    let (_, result) = run(reader.as_ref(), revisions)?;
                    return Ok((revisions, result));
                }
            }
        }
    }

    /// Runs a read, retrying if the state is replaced concurrently.
    pub(super) fn read_one_state<T, E: From<mvcc::Error>>(
        &self,
        blocking: Blocking,
        run: impl Fn(&dyn Reader) -> Result<T, E>,
    ) -> Result<T, E> {
        loop {
            let before = self.replacements.load(Ordering::Acquire);
            if before.is_multiple_of(2) {
                let reader = self.engine.reader_at(blocking);
                let result = run(reader.as_ref());
                if self.replacements.load(Ordering::Acquire) == before {
                    return result;
                }
            }
            if blocking == Blocking::Never {
                return Err(mvcc::Error::from(engine::Error::would_block()).into());
            }
            // Wait for the state replacement to finish.
            drop(self.lock_removal());
            if self.is_stopping() {
                return Err(
                    mvcc::Error::from(engine::Error::new("read", "the member is shutting down")).into()
                );
            }
        }
    }

    /// Runs a long scan of a range. Returns `None` if the range cannot contain any key.
    pub(super) fn scan<T, E: From<mvcc::Error>>(
        &self,
        keys: &KeyRange,
        run: impl FnOnce(Scan<'_>) -> Result<T, E>,
    ) -> Result<Option<T>, E> {
        let no_removal = self.lock_removal();
        let reader = self.engine.reader();
        let Some(cursor) = diff::cursor(reader.as_ref(), keys)? else { return Ok(None) };
        let (revisions, oldest) = (self.revisions(), self.oldest_of(keys).all.0);
        drop(no_removal);
        run(Scan { reader: reader.as_ref(), cursor, revisions, oldest }).map(Some)
    }

    fn is_being_replaced(&self) -> bool {
        !self.replacements.load(Ordering::Acquire).is_multiple_of(2)
    }

    /// Starts replacing the state with a Raft snapshot.
    pub(super) fn begin_replacement(&self) -> Replacement<'_> {
        let no_removal = self.lock_removal();
        self.replacements.fetch_add(1, Ordering::AcqRel);
        Replacement { storage: self, _no_removal: no_removal }
    }

    /// Cancels long-running work that would delay process exit.
    pub(super) fn stop(&self) {
        self.stopping.store(true, Ordering::Relaxed);
    }

    pub(super) fn is_stopping(&self) -> bool {
        self.stopping.load(Ordering::Relaxed)
    }
}

/// The garbage collector notifies the storage before it removes any version. If a read's revision is still
/// retained when the read finishes, the read therefore cannot have missed a version.
impl Readers for Storage {
    fn begin_removal(&self, collected: &Floors) {
        self.untouched.fetch_max(collected.highest(), Ordering::AcqRel);
        let mut floors = self.floors.write();
        // After a restore, the oldest retained revisions (floors) may be higher than the revisions that
        // garbage collection has reached.
        collected.groups().for_each(|(group, _)| floors.split(group));
        floors.raise(|group| collected.group_of(group).1);
        floors.merge();
    }

    fn begin_purge(&self, revision: i64) {
        self.untouched.fetch_max(revision, Ordering::AcqRel);
    }
}

/// A guard for a state replacement. If it is dropped without [`end`](Self::end), reads never complete and the
/// member stops.
pub(super) struct Replacement<'a> {
    storage: &'a Storage,
    _no_removal: MutexGuard<'a, ()>,
}

impl Replacement<'_> {
    /// Replaces the engine's content with a Raft snapshot. Returns the snapshot's revisions and the oldest
    /// revisions that it retains.
    pub(super) fn replace_content(&self, image: &Path) -> Result<(Revisions, Floors), mvcc::Error> {
        self.storage.engine.restore(image)?;
        let reader = self.storage.reader();
        Ok((meta::read(reader.as_ref())?, meta::read_oldest(reader.as_ref())?))
    }

    /// Sets the revisions that readers see once the Raft snapshot is installed.
    pub(super) fn set_revisions(&self, revisions: Revisions, floors: Floors) {
        self.storage.set_revisions(revisions);
        self.storage.untouched.store(floors.highest(), Ordering::Release);
        *self.storage.floors.write() = floors;
    }

    /// Completes the installation of the Raft snapshot and unblocks readers.
    pub(super) fn end(self) {
        self.storage.replacements.fetch_add(1, Ordering::AcqRel);
    }
}
