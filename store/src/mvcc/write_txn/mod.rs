//! Buffers the writes of consecutive commands until they are committed as one engine batch.
//!
//! Each command sees the effects of the previous ones and is atomic. If it changes keys, its changes share
//! the next revision (invariant S1); otherwise the revision is unchanged.
//!
//! | file | |
//! |---|---|
//! | this | life cycle, and changes to state other than keys |
//! | [`usage`] | per-command limits |
//! | `read` | reads that include pending writes |
//! | `write` | puts and deletes |
//! | `leases` | leases and the keys attached to them |
//!
//! [`txn`](super::txn) implements etcd transactions on top of this module.

mod leases;
mod read;
mod usage;
mod write;

use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use store_client::past::Author;
use store_client::{Change, Error as Refusal, Range, Revision};

use super::alarms::Alarm;
use super::error::check_readable;
use super::key_cache::KeyCache;
use super::overlay::Overlay;
use super::response_memory::Reservation;
use super::{ChangeSet, Error, Failure, Revisions, layout, meta, times};
use crate::engine::{Batch, Cursor, Reader};
use crate::level::Level;
pub use read::{Current, value_length};
use usage::Usage;

/// A view of the state with pending writes. Nothing reaches the engine until [`WriteTxn::finish`].
pub struct WriteTxn<'a> {
    reader: &'a dyn Reader,
    /// Shared by all single-key reads, because creating a cursor costs more than seeking.
    key_cursor: Option<Box<dyn Cursor + 'a>>,
    key_cache: Option<&'a mut KeyCache>,
    /// The pending writes.
    overlay: Overlay,
    revisions: Revisions,
    /// The changes of the current command.
    changes: Vec<Change>,
    /// The author of the current command, if it has one.
    author: Option<Author>,
    /// The current command's resource usage.
    usage: Usage<'a>,
    first_changes: FirstChanges,
    /// The changes of all commands so far.
    change_sets: Vec<Arc<ChangeSet>>,
    /// Whether an alarm was raised or cleared.
    has_alarms: bool,
    /// The new cluster level, if it was raised.
    raised_level: Option<Level>,
}

/// A lazily built index from each key to its first change in the current command.
#[derive(Default)]
struct FirstChanges {
    numbers: HashMap<Bytes, usize>,
    /// The number of changes indexed so far.
    indexed: usize,
}

impl<'a> WriteTxn<'a> {
    /// Starts a transaction at the given revisions. Newer revisions in the engine are ignored.
    pub fn new(reader: &'a dyn Reader, revisions: Revisions) -> Self {
        Self {
            reader,
            key_cursor: None,
            key_cache: None,
            overlay: Overlay::default(),
            revisions,
            changes: Vec::new(),
            author: None,
            usage: Usage::of_command(),
            first_changes: FirstChanges::default(),
            change_sets: Vec::new(),
            has_alarms: false,
            raised_level: None,
        }
    }

    /// Uses a key cache, which must match the reader's content.
    pub fn with_key_cache(self, key_cache: &'a mut KeyCache) -> Self {
        Self { key_cache: Some(key_cache), ..self }
    }

    /// Switches to the limits for read-only transactions. These are not replicated, so the response memory
    /// budget is their only limit.
    pub fn read_only(self, reservation: &'a Reservation) -> Self {
        Self { usage: Usage::of_read(reservation), ..self }
    }

    /// Returns the revisions that result from the commands applied so far.
    pub fn revisions(&self) -> Revisions {
        self.revisions
    }

    /// Returns the revision for reads of the latest state. This is the pending revision once the current
    /// command has changed a key.
    pub fn read_revision(&self) -> i64 {
        self.revisions.current + i64::from(!self.changes.is_empty())
    }

    /// The revision of the next change.
    fn next_revision(&self) -> i64 {
        self.revisions.current + 1
    }

    /// Returns an upper bound on the size of the pending writes.
    pub fn pending_bytes(&self) -> usize {
        self.overlay.bytes()
    }

    /// Runs one command atomically. All of its key changes share one revision.
    pub fn command<T>(&mut self, run: impl FnOnce(&mut Self) -> Result<T, Failure>) -> Result<T, Failure> {
        self.overlay.mark();
        self.usage.reset();
        self.author = None;
        if self.first_changes.indexed > 0 {
            self.first_changes = FirstChanges::default();
        }
        let before = self.revisions;
        let result = run(self);
        if result.is_err() {
            self.overlay.rollback();
            self.revisions = before;
            self.changes.clear();
            return result;
        }
        if !self.changes.is_empty() {
            let revision = Revision(self.next_revision());
            let changes = std::mem::take(&mut self.changes);
            assert!(
                changes.iter().all(|change| change.kv.mod_revision == revision),
                "S1: all changes of a transaction have its revision"
            );
            self.revisions.current = revision.0;
            self.change_sets.push(Arc::new(ChangeSet::new(revision, changes)));
        }
        result
    }

    /// Sets the author of the current command's changes.
    pub fn set_author(&mut self, author: &Author) {
        self.author = Some(author.clone());
    }

    /// Moves the pending writes into `batch`. Returns the resulting revisions and the change sets.
    pub fn finish(self, batch: &mut Batch) -> (Revisions, Vec<Arc<ChangeSet>>) {
        assert!(self.changes.is_empty(), "S1: every change belongs to a revision");
        self.overlay.into_batch(batch);
        meta::write(self.revisions, batch);
        (self.revisions, self.change_sets)
    }

    /// Fails if the range's revision is compacted or in the future.
    pub fn check_readable(&self, range: &Range) -> Result<(), Refusal> {
        check_readable(range.revision, self.revisions)
    }

    /// Makes everything before a revision unreadable for clients. The versions are removed later, by
    /// [`gc`](super::gc).
    pub fn compact(&mut self, revision: Revision) -> Result<(), Failure> {
        let Revisions { current, compacted } = self.revisions;
        if revision.0 <= compacted {
            return Err(Refusal::Compacted { oldest: Revision(compacted) }.into());
        }
        if revision.0 > current {
            return Err(Refusal::FutureRevision { newest: Revision(current) }.into());
        }
        self.revisions.compacted = revision.0;
        Ok(())
    }

    /// Associates the current revision with a time. See [`times`].
    pub fn record_time(&mut self, unix_ms: u64) -> Result<(), Error> {
        let ((lower, _), now) = (layout::table(layout::TIMES), times::time_key(unix_ms));
        let mut later = Vec::new();
        {
            let mut cursor = self.overlay.over(self.reader.cursor(&lower, &now), &now);
            cursor.seek(&lower)?;
            while let Some((entry, _)) = cursor.entry() {
                later.push(Bytes::copy_from_slice(entry));
                cursor.next()?;
            }
        }
        later.into_iter().for_each(|entry| self.overlay.delete(entry));
        self.overlay.put(now, times::record(self.revisions.current));
        Ok(())
    }

    /// Raises or clears an alarm.
    pub fn set_alarm(&mut self, alarm: Alarm, on: bool) {
        self.has_alarms = true;
        match on {
            true => self.overlay.put(alarm.key(), Bytes::new()),
            false => self.overlay.delete(alarm.key()),
        }
    }

    /// Whether any alarm was raised or cleared.
    pub fn has_alarms(&self) -> bool {
        self.has_alarms
    }

    /// Raises the cluster level, unless it is already at least `level`.
    pub fn raise_level(&mut self, level: Level) -> Result<(), Error> {
        if level > self.level()? {
            let (key, record) = meta::level_entry(level);
            self.overlay.put(key, record);
            self.raised_level = Some(level);
        }
        Ok(())
    }

    /// Returns the new cluster level, if a command raised it.
    pub fn raised_level(&self) -> Option<Level> {
        self.raised_level
    }

    /// Returns the cluster level, including any pending increase.
    fn level(&self) -> Result<Level, Error> {
        self.raised_level.map_or_else(|| meta::read_level(self.reader), Ok)
    }
}

#[cfg(test)]
mod tests {
    use store_client::{Compare, KeyRange, LeaseId, Op, Order, Target, Txn};

    use super::*;
    use crate::engine::{Engine, memory::MemoryEngine};
    use crate::limits::{CHANGES_PER_TXN_MAX, KEYS_EXAMINED_PER_TXN_MAX};
    use crate::mvcc::layout::Version;

    #[test]
    fn a_transaction_deletes_no_more_keys_than_it_may_change() {
        let engine = MemoryEngine::new();
        let mut batch = Batch::default();
        let version = Version::Written { age: 0, version: 1, lease: 0, value: b"" }.encode();
        for number in 0..=CHANGES_PER_TXN_MAX {
            batch.put(layout::version_key(&number.to_be_bytes(), 2).freeze(), version.clone());
        }
        engine.write(&batch).unwrap();
        drop(batch);
        let reader = engine.reader();
        let everything = KeyRange::From(Bytes::new());
        let mut write_txn = WriteTxn::new(reader.as_ref(), Revisions { current: 2, compacted: 0 });
        let Err(Failure::Refused(refusal)) = write_txn.keys_to_delete(&everything, false) else {
            panic!("the deletion was not refused")
        };
        assert!(refusal.to_string().contains("more than 500000 keys"));
    }

    #[test]
    fn long_keys_are_deleted_in_parts() {
        const KEY_BYTES: usize = 64 << 10;
        const KEYS: u16 = 1100;
        let engine = MemoryEngine::new();
        let mut batch = Batch::default();
        let version = Version::Written { age: 0, version: 1, lease: 7, value: b"" }.encode();
        for number in 0..KEYS {
            let mut key = vec![b'k'; KEY_BYTES];
            key[..2].copy_from_slice(&number.to_be_bytes());
            batch.put(layout::version_key(&key, 2).freeze(), version.clone());
            batch.put(layout::attachment_key(7, &key).freeze(), Bytes::new());
        }
        engine.write(&batch).unwrap();
        drop(batch);
        let reader = engine.reader();
        let begin = || WriteTxn::new(reader.as_ref(), Revisions { current: 2, compacted: 0 });
        let everything = KeyRange::From(Bytes::new());
        assert!(matches!(
            begin().keys_to_delete(&everything, false),
            Err(Failure::Refused(Refusal::TooLarge(_)))
        ));
        let mut write_txn = begin();
        assert!(!write_txn.revoke_lease(LeaseId(7)).unwrap());
        let left = write_txn.attached(LeaseId(7)).unwrap().len();
        assert!((1..100).contains(&left), "{left}");
        write_txn.usage.deleted = 0;
        assert!(write_txn.revoke_lease(LeaseId(7)).unwrap());
    }

    #[test]
    fn a_lease_with_many_keys_is_revoked_in_batches() {
        let engine = MemoryEngine::new();
        let mut batch = Batch::default();
        let version = Version::Written { age: 0, version: 1, lease: 7, value: b"" }.encode();
        for number in 0..=CHANGES_PER_TXN_MAX {
            batch.put(layout::version_key(&number.to_be_bytes(), 2).freeze(), version.clone());
            batch.put(layout::attachment_key(7, &number.to_be_bytes()).freeze(), Bytes::new());
        }
        engine.write(&batch).unwrap();
        drop(batch);
        let reader = engine.reader();
        let mut write_txn = WriteTxn::new(reader.as_ref(), Revisions { current: 2, compacted: 0 });
        assert!(!write_txn.revoke_lease(LeaseId(7)).unwrap());
        assert_eq!(write_txn.attached(LeaseId(7)).unwrap().len(), 1);
    }

    #[test]
    fn a_transaction_that_writes_examines_a_bounded_number_of_keys() {
        let engine = MemoryEngine::new();
        let mut batch = Batch::default();
        let version = Version::Written { age: 0, version: 1, lease: 0, value: b"" }.encode();
        for number in 0..KEYS_EXAMINED_PER_TXN_MAX / 4 {
            batch.put(layout::version_key(&number.to_be_bytes(), 2).freeze(), version.clone());
        }
        engine.write(&batch).unwrap();
        let reader = engine.reader();
        let count = Op::Range(Range::new(KeyRange::From(Bytes::new())).configure(|it| it.count_only = true));
        let fits = |compares, counts| {
            let mut write_txn = WriteTxn::new(reader.as_ref(), Revisions { current: 2, compacted: 0 });
            let compare = Compare {
                keys: KeyRange::From(Bytes::new()),
                target: Target::Version(1),
                order: Order::Equal,
            };
            let txn = Txn {
                compare: vec![compare; compares],
                success: vec![count.clone(); counts],
                ..Txn::default()
            };
            match write_txn.command(|write_txn| write_txn.txn(&txn)) {
                Ok(result) => result.succeeded,
                Err(Failure::Refused(Refusal::TooLarge(_))) => false,
                Err(other) => panic!("{other:?}"),
            }
        };
        assert!(fits(0, 4) && fits(2, 2));
        assert!(!fits(0, 5) && !fits(3, 2) && !fits(5, 0));
    }

    #[test]
    fn an_oversized_response_is_rejected_early() {
        const VALUE_BYTES: usize = 1 << 20;
        let engine = MemoryEngine::new();
        let mut batch = Batch::default();
        let version = Version::Written { age: 0, version: 1, lease: 0, value: &[7; VALUE_BYTES] }.encode();
        for number in 0..12_u8 {
            batch.put(layout::version_key(&[number], 2).freeze(), version.clone());
        }
        engine.write(&batch).unwrap();
        let reader = engine.reader();
        let write_txn = || WriteTxn::new(reader.as_ref(), Revisions { current: 2, compacted: 0 });
        let some = |count| KeyRange::Interval { start: Bytes::new(), end: vec![count].into() };
        let read = |count| Op::Range(Range::new(some(count)));
        let delete = |count, prev_kv| Op::Delete { keys: some(count), prev_kv };
        let replace = |number| {
            let (key, value) = (vec![number].into(), Bytes::new());
            Op::Put { key, value, lease: LeaseId(0), prev_kv: true, ignore_value: false, ignore_lease: false }
        };
        let keep = |number| {
            let (key, value) = (vec![number].into(), Bytes::new());
            Op::Put { key, value, lease: LeaseId(0), prev_kv: false, ignore_value: true, ignore_lease: false }
        };
        let returned = |mut write_txn: WriteTxn<'_>, ops| {
            let txn = Txn { success: ops, ..Txn::default() };
            match write_txn.command(|write_txn| write_txn.txn(&txn)) {
                Ok(_) => true,
                Err(Failure::Refused(Refusal::TooLarge(_))) => false,
                Err(other) => panic!("{other:?}"),
            }
        };
        for (ops, expected) in [
            (vec![read(7)], true),
            (vec![read(8)], false),
            (vec![read(5), read(4)], true),
            (vec![read(5), read(5)], false),
            (vec![delete(9, true)], true),
            (vec![delete(10, true)], false),
            (vec![delete(12, false), replace(1)], true),
            ((0..9).map(replace).collect(), true),
            ((0..10).map(replace).collect(), false),
            ((0..9).map(keep).collect(), true),
            ((0..11).map(keep).collect(), false),
        ] {
            assert_eq!(returned(write_txn(), ops.clone()), expected, "{ops:?}");
        }
        assert!(returned(write_txn().read_only(&Reservation::unlimited()), vec![read(12), read(12)]));
    }
}
