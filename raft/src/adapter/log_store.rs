//! Implements openraft's log storage traits for our log.

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};

use futures::Stream;
use openraft::alias::{EntryOf, LogIdOf, VoteOf};
use openraft::storage::{IOFlushed, LogState, RaftLogReader, RaftLogStorage};
use openraft::{OptionalSend, RaftTypeConfig};
use tokio::sync::watch;
use tokio::time::Instant;

use super::election_pause::ElectionPause;
use super::read_ahead::Budget;
use super::{Types, convert};
use crate::error::Error;
use crate::failure::StorageFailure;
use crate::limits;
use crate::log::Log;

/// Adapts the log to openraft. Any failure stops openraft and this member (invariant S7).
#[derive(Clone)]
pub(crate) struct LogStore {
    log: Log,
    failure: StorageFailure,
    read_ahead: Budget,
    pub(super) election_pause: ElectionPause,
}

impl LogStore {
    /// `applied` is the next log index that the state machine applies.
    pub(crate) fn new(log: Log, failure: StorageFailure, applied: watch::Receiver<u64>) -> Self {
        Self { log, failure, read_ahead: Budget::new(applied), election_pause: ElectionPause::default() }
    }

    fn damaged(&self, detail: String) -> io::Error {
        let error = Error::damaged("reading the log", detail);
        self.failure.report(&error);
        io::Error::other(error)
    }

    async fn entries(&self, from: u64, to: u64, bytes_max: usize) -> io::Result<Vec<EntryOf<Types>>> {
        let entries = self.log.read(from, to, bytes_max).await.map_err(io::Error::other)?;
        let entries = entries.into_iter().map(convert::entry).collect::<Result<_, _>>();
        entries.map_err(|detail| self.damaged(detail))
    }

    /// Reads all available entries in `range`, and defers the commands that exceed `budget`.
    async fn entries_within(
        &self,
        (mut from, to): (u64, u64),
        budget: &mut Budget,
    ) -> io::Result<Vec<EntryOf<Types>>> {
        let mut all = Vec::new();
        while from < to {
            let mut entries = self.entries(from, to, limits::APPLY_BYTES_MAX).await?;
            let Some(last) = entries.last() else { break };
            from = last.log_id.index() + 1;
            entries.iter_mut().for_each(|entry| budget.admit(entry));
            all.append(&mut entries);
        }
        Ok(all)
    }
}

fn half_open(range: &impl RangeBounds<u64>) -> (u64, u64) {
    let from = match range.start_bound() {
        Bound::Included(from) => *from,
        Bound::Excluded(before) => before.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let to = match range.end_bound() {
        Bound::Included(last) => last.saturating_add(1),
        Bound::Excluded(to) => *to,
        Bound::Unbounded => u64::MAX,
    };
    (from, to)
}

impl RaftLogReader<Types> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<EntryOf<Types>>> {
        // openraft calls this only at startup, when the log does not change between the reads.
        self.entries_within(half_open(&range), &mut self.read_ahead.separate()).await
    }

    /// openraft calls this for committed entries, always on the same reader.
    async fn entries_stream<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> impl Stream<Item = io::Result<EntryOf<Types>>> + OptionalSend {
        let unused = self.read_ahead.separate();
        let mut budget = std::mem::replace(&mut self.read_ahead, unused);
        budget.release_applied();
        let read = self.entries_within(half_open(&range), &mut budget).await;
        self.read_ahead = budget;
        let (entries, error) = read.map_or_else(|error| (Vec::new(), Some(error)), |entries| (entries, None));
        futures::stream::iter(entries.into_iter().map(Ok).chain(error.map(Err)))
    }

    async fn read_vote(&mut self) -> io::Result<Option<VoteOf<Types>>> {
        Ok(self.log.vote().map(convert::vote))
    }

    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<EntryOf<Types>>> {
        let entries = self.entries(start, end, limits::APPEND_BYTES_MAX).await?;
        // If the first entries were purged concurrently, sending the remaining ones would leave a gap in the
        // follower's log. Return no entries instead, which openraft sends as a heartbeat.
        match entries.first() {
            Some(first) if first.log_id.index() != start => Ok(Vec::new()),
            Some(_) | None => Ok(entries),
        }
    }
}

impl RaftLogStorage<Types> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<Types>> {
        let ends = self.log.ends();
        Ok(LogState {
            last_purged_log_id: convert::log_id_option(ends.purged),
            last_log_id: convert::log_id_option(ends.last),
        })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &VoteOf<Types>) -> io::Result<()> {
        let begin = Instant::now();
        self.log.save_vote(convert::vote_record(vote)).await.map_err(io::Error::other)?;
        self.election_pause.record_vote(begin.elapsed());
        Ok(())
    }

    async fn save_committed(&mut self, committed: Option<LogIdOf<Types>>) -> io::Result<()> {
        self.log.save_committed(convert::log_id_option_record(&committed));
        Ok(())
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogIdOf<Types>>> {
        Ok(convert::log_id_option(self.log.committed()))
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Types>) -> io::Result<()>
    where
        I: IntoIterator<Item = <Types as RaftTypeConfig>::Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries = entries.into_iter().map(convert::to_log_entry).collect();
        let done = Box::new(move |result: Result<(), Error>| {
            callback.io_completed(result.map_err(io::Error::other))
        });
        self.log.append(entries, done).await.map_err(io::Error::other)
    }

    async fn truncate_after(&mut self, last: Option<LogIdOf<Types>>) -> io::Result<()> {
        self.log.truncate(convert::log_id_option_record(&last)).await.map_err(io::Error::other)
    }

    async fn purge(&mut self, upto: LogIdOf<Types>) -> io::Result<()> {
        self.log.purge(convert::log_id_record(&upto));
        Ok(())
    }
}
