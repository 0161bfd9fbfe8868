//! The engine of a member and which revisions it has. Reads are consistent although versions are removed, and the whole
//! state may be replaced, beside them.
//!
//! | what happens | how a read notices |
//! |---|---|
//! | a batch is applied | it does not matter: a read at a revision ignores newer versions |
//! | versions are [removed](super::gc) | the revision that was read is below the floor of its keys: the read is repeated |
//! | the state is [replaced](super::snapshot) | the number of replacements has changed: the read is repeated |
//!
//! # Invariants
//!
//! - S4, a linearizable read is never older than a write that was acknowledged before it began. The part that is kept
//!   here: what readers see never goes back, and it includes a batch before its responses are returned. That a read
//!   waits until this member has applied what others acknowledged is kept by [`member`](crate::member).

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
    /// The oldest revision that is complete here of each group of keys, whether or not clients have compacted it.
    floors: RwLock<Floors>,
    /// From this revision on nothing was removed or purged, of any key.
    untouched: AtomicI64,
    /// Counted up when a replacement of the state begins, and again when it ends: odd in between.
    replacements: AtomicU64,
    /// Held while versions are removed and while the state is replaced.
    removal: Mutex<()>,
    /// The member stops, and nothing that takes long may begin.
    stopping: AtomicBool,
}

/// How far back a read may go.
#[derive(Clone, Copy)]
pub(super) enum Reach<'a> {
    /// To the last compaction, as in etcd.
    Uncompacted,
    /// To the floor of these keys.
    Past(&'a KeyRange),
}

/// A long scan of a range. The cursor sees all versions of every revision that is readable now, whatever is removed
/// later.
pub(super) struct Scan<'a> {
    pub reader: &'a dyn Reader,
    pub cursor: Box<dyn Cursor + 'a>,
    pub revisions: Revisions,
    /// The floor of the range when the scan began.
    pub oldest: i64,
}

impl Storage {
    /// The state that an engine holds.
    pub(super) fn open(engine: Arc<dyn Engine>) -> Result<Self, mvcc::Error> {
        let reader = engine.reader();
        let revisions = meta::read(reader.as_ref())?;
        let floors = meta::read_oldest(reader.as_ref())?;
        #[cfg(feature = "known-bugs")]
        let revisions = match raft::bugs::is_on(raft::bugs::Bug::M12) {
            true => Revisions { current: newest_of_keys(reader.as_ref())?.max(1), ..revisions },
            false => revisions,
        };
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

    /// A reader that may wait for the disk.
    pub(super) fn reader(&self) -> Arc<dyn Reader> {
        self.engine.reader()
    }

    /// The revisions that readers see.
    pub(super) fn revisions(&self) -> Revisions {
        *self.revisions.read()
    }

    /// Has readers see the revisions that the engine has now.
    pub(super) fn set_revisions(&self, after: Revisions) {
        let mut revisions = self.revisions.write();
        assert!(
            after.current >= revisions.current && after.compacted >= revisions.compacted,
            "S4: what readers see does not go back from {revisions:?} to {after:?}"
        );
        *revisions = after;
    }

    /// The oldest revision that is complete here, whether or not clients have compacted it.
    pub(super) fn oldest(&self) -> i64 {
        self.floors.read().highest()
    }

    /// The same of a range of keys.
    pub(super) fn oldest_of(&self, keys: &KeyRange) -> Oldest {
        self.floors.read().of_range(keys)
    }

    /// The same of each group of keys.
    pub(super) fn floors(&self) -> Floors {
        self.floors.read().clone()
    }

    /// Excludes that versions are removed or the state is replaced.
    pub(super) fn lock_removal(&self) -> MutexGuard<'_, ()> {
        self.removal.lock()
    }

    /// Runs a read that needs all versions since the revision that it returns. If some were removed meanwhile, it runs
    /// again on the newer state, where it is answered or refused.
    pub(super) fn read<T>(
        &self,
        blocking: Blocking,
        run: impl Fn(&dyn Reader, Revisions) -> Result<(i64, T), Failure>,
    ) -> Result<(Revisions, T), Failure> {
        self.read_within(Reach::Uncompacted, blocking, run)
    }

    /// The oldest revision that a read may ask for.
    pub(super) fn readable(&self, reach: Reach<'_>, revisions: Revisions) -> Revisions {
        match reach {
            Reach::Uncompacted => revisions,
            Reach::Past(keys) => Revisions { compacted: self.oldest_of(keys).all.0, ..revisions },
        }
    }

    /// As [`Self::read`], for a read that may be of the past.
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
                // Versions may be removed faster than this reads, again and again. So this time none are removed
                // meanwhile.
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

    /// Runs a read, and again if the state was replaced meanwhile.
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
            // Waits until the replacement is over.
            drop(self.lock_removal());
            if self.is_stopping() {
                return Err(mvcc::Error::from(engine::Error::new("read", "the member ends")).into());
            }
        }
    }

    /// Begins a long scan of a range; `None` if it cannot hold a key.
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

    /// Begins to replace the state.
    pub(super) fn begin_replacement(&self) -> Replacement<'_> {
        let no_removal = self.lock_removal();
        self.replacements.fetch_add(1, Ordering::AcqRel);
        Replacement { storage: self, _no_removal: no_removal }
    }

    /// Ends what takes long, because the process waits for it.
    pub(super) fn stop(&self) {
        self.stopping.store(true, Ordering::Relaxed);
    }

    pub(super) fn is_stopping(&self) -> bool {
        self.stopping.load(Ordering::Relaxed)
    }
}

/// Told first, so a read that afterwards finds its revision complete has seen all versions.
impl Readers for Storage {
    fn begin_removal(&self, collected: &Floors) {
        self.untouched.fetch_max(collected.highest(), Ordering::AcqRel);
        let mut floors = self.floors.write();
        // They may be higher than what was collected, after a restore.
        collected.groups().for_each(|(group, _)| floors.split(group));
        floors.raise(|group| collected.group_of(group).1);
        floors.merge();
    }

    fn begin_purge(&self, revision: i64) {
        self.untouched.fetch_max(revision, Ordering::AcqRel);
    }
}

/// The state is being replaced. If this is dropped without [`end`](Self::end), readers never get a result: the member
/// stops.
pub(super) struct Replacement<'a> {
    storage: &'a Storage,
    _no_removal: MutexGuard<'a, ()>,
}

impl Replacement<'_> {
    /// Replaces the content of the engine by an image; returns the revisions that it has, and the oldest ones that are
    /// complete.
    pub(super) fn replace_content(&self, image: &Path) -> Result<(Revisions, Floors), mvcc::Error> {
        self.storage.engine.restore(image)?;
        let reader = self.storage.reader();
        Ok((meta::read(reader.as_ref())?, meta::read_oldest(reader.as_ref())?))
    }

    /// Has readers see the revisions of the new state once the replacement ends.
    pub(super) fn set_revisions(&self, revisions: Revisions, floors: Floors) {
        self.storage.set_revisions(revisions);
        self.storage.untouched.store(floors.highest(), Ordering::Release);
        *self.storage.floors.write() = floors;
    }

    /// The new state is complete.
    pub(super) fn end(self) {
        self.storage.replacements.fetch_add(1, Ordering::AcqRel);
    }
}

/// Bug M12: the newest revision that a key was written at.
#[cfg(feature = "known-bugs")]
fn newest_of_keys(reader: &dyn Reader) -> Result<i64, mvcc::Error> {
    let (mut newest, keys) = (0, KeyRange::From(bytes::Bytes::new()));
    mvcc::scan::visit(reader, &mvcc::overlay::Overlay::default(), &keys, i64::MAX, &mut |written| {
        newest = newest.max(written.revision());
        Ok(std::ops::ControlFlow::Continue(()))
    })?;
    Ok(newest)
}
