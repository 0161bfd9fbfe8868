//! Historical reads: catch-up for watches, and queries of revisions that may already be compacted.
//!
//! A compacted revision can be read here until its versions are [removed](super::gc).

use bytes::Bytes;
use store_client::past::{ChangePage, Changes, Oldest};
use store_client::{Error as Refusal, KeyRange, KeyValue, Range, RangeResult, Revision};

use super::Machine;
use super::storage::Reach;
use crate::auth::Caller;
use crate::engine::Blocking;
use crate::mvcc::response_memory::Reservation;
use crate::mvcc::times::{self, RevisionTime};
use crate::mvcc::{self, Failure, Revisions, changes, check_readable, diff, history};
use crate::watch::{History, Hub};

impl Machine {
    /// Reads a range at any revision that this member still retains.
    pub fn past_range(
        &self,
        caller: &Caller,
        range: &Range,
        reservation: &Reservation,
    ) -> Result<RangeResult, Failure> {
        self.range_since(caller, range, Blocking::Allowed, reservation, Reach::Past(&range.keys))
    }

    /// Reads the first page of a range at any retained revision.
    pub fn past_page(&self, caller: &Caller, range: &Range) -> Result<RangeResult, Failure> {
        self.page_since(caller, range, Reach::Past(&range.keys))
    }

    /// Returns the oldest revisions retained for a range.
    pub fn oldest_of(&self, keys: &KeyRange) -> Oldest {
        self.storage.oldest_of(keys)
    }

    /// Fails if the revision is in the future or no longer retained for the whole range.
    pub fn check_past(&self, keys: &KeyRange, revision: Revision) -> Result<(), Refusal> {
        check_readable(revision, self.storage.readable(Reach::Past(keys), self.revisions()))
    }

    /// Returns one page of retained changes, newest first.
    pub fn past_changes(&self, caller: &Caller, requested: &Changes) -> Result<ChangePage, Failure> {
        let read = || {
            self.storage.read_one_state(Blocking::Allowed, |reader| {
                let newest = self.revisions().current;
                let until = if requested.until.0 > 0 { requested.until.0.min(newest) } else { newest };
                let after = requested.after.max(self.oldest_of(&requested.keys).any).0;
                let mut page = changes::page(reader, &requested.keys, after, until, requested.page_limit())?;
                let floors = self.storage.floors();
                page.records.retain(|record| record.revision.0 > floors.group_of(&record.key).1);
                Ok::<_, Failure>(page)
            })
        };
        self.read_as(caller, |permissions| Ok(permissions.read(&requested.keys)?), read)
    }

    /// Returns the revision that was current at a time, using author timestamps. See
    /// [`changes::revision_at`].
    pub fn exact_revision_at(&self, unix_us: u64) -> Result<Option<Revision>, mvcc::Error> {
        self.storage.read_one_state(Blocking::Allowed, |reader| {
            Ok(changes::revision_at(reader, unix_us, self.revisions().current)?.map(Revision))
        })
    }

    /// Returns the time of a revision (0 for the newest). See [`changes::time_of`].
    pub fn time_of(&self, revision: Revision) -> Result<Option<u64>, Failure> {
        let revisions = Revisions { compacted: 0, ..self.revisions() };
        check_readable(revision, revisions)?;
        let revision = if revision.0 > 0 { revision.0 } else { revisions.current };
        Ok(changes::time_of(self.storage.reader().as_ref(), revision)?)
    }

    /// Returns the revision that was current at `unix_ms`. If that revision is unknown or precedes `oldest`,
    /// the inner error holds the first time record at or after `oldest`.
    pub fn revision_at_time(
        &self,
        unix_ms: u64,
        oldest: i64,
    ) -> Result<Result<RevisionTime, Option<RevisionTime>>, mvcc::Error> {
        let reader = self.storage.reader();
        let found = times::at(reader.as_ref(), unix_ms)?;
        Ok(match found.filter(|time| time.revision >= oldest) {
            Some(time) => Ok(time),
            None => Err(times::oldest(reader.as_ref(), oldest)?),
        })
    }

    /// Returns the last time record at or before `unix_ms`, even if its revision is no longer retained.
    pub(crate) fn last_revision_time(&self, unix_ms: u64) -> Result<Option<RevisionTime>, mvcc::Error> {
        times::at(self.storage.reader().as_ref(), unix_ms)
    }

    /// See [`times::is_behind`].
    pub fn is_clock_behind(&self, unix_ms: u64) -> Result<bool, mvcc::Error> {
        times::is_behind(self.storage.reader().as_ref(), unix_ms)
    }

    /// Calls `emit` with each key that differs between two revisions. See [`diff::between`].
    pub fn diff(
        &self,
        keys: &KeyRange,
        from: Revision,
        to: Revision,
        emit: &mut diff::Emit<'_>,
    ) -> Result<(), Failure> {
        self.storage.scan(keys, |mut scan| {
            let readable = Revisions { compacted: scan.oldest, ..scan.revisions };
            check_readable(from, readable)?;
            check_readable(to, readable)?;
            Ok::<_, Failure>(diff::between(scan.cursor.as_mut(), from.0, to.0, emit)?)
        })?;
        Ok(())
    }

    /// Calls `emit` with the last value of each key that is deleted now. See [`diff::deleted`].
    pub fn deleted(
        &self,
        keys: &KeyRange,
        emit: &mut dyn FnMut(KeyValue) -> std::ops::ControlFlow<()>,
    ) -> Result<(), Failure> {
        self.storage.scan(keys, |mut scan| {
            Ok::<_, Failure>(diff::deleted(scan.cursor.as_mut(), scan.oldest, scan.revisions.current, emit)?)
        })?;
        Ok(())
    }
}

impl History for Machine {
    fn hub(&self) -> &Hub {
        &self.hub
    }

    fn changes(&self, keys: &KeyRange, start: i64, end: i64) -> Result<history::HistoryChunk, mvcc::Error> {
        self.storage.read_one_state(Blocking::Allowed, |reader| history::read(reader, keys, start, end))
    }

    fn before(&self, key: &Bytes, revision: i64) -> Result<Option<KeyValue>, mvcc::Error> {
        history::before(self.storage.reader().as_ref(), key, revision)
    }

    fn before_without_waiting(&self, key: &Bytes, revision: i64) -> Option<Option<KeyValue>> {
        // Treat every error as would-block. The blocking retry reports real errors.
        history::before(self.storage.engine().reader_at(Blocking::Never).as_ref(), key, revision).ok()
    }

    fn compacted(&self) -> i64 {
        self.revisions().compacted
    }

    fn failed(&self, error: mvcc::Error) -> Refusal {
        if self.is_ending() {
            // The engine may have been closed during the read.
            return Refusal::Outage(store_client::Outage::Stopped);
        }
        let refusal = Refusal::Internal(error.to_string());
        self.fatal.report(error);
        refusal
    }

    fn work(&self) -> raft::Work {
        self.work
    }
}
