//! The ordered job queue of the [`writer`](super::writer). Its size in bytes is bounded (invariant S8), so
//! appends wait for capacity.

use std::collections::VecDeque;
use std::time::Duration;

use parking_lot::{Condvar, Mutex};
use tokio::sync::Notify;

use super::Done;
use super::entry::Entry;
use super::journal;
use crate::error::Error;
use crate::limits;
use crate::record::{LogId, Vote};

/// An operation for the writer.
pub(super) enum Job {
    /// Append entries, and record the log ID that was committed when they were queued. A newer committed ID
    /// could refer to entries still in the queue, and after a crash the log must not end before its committed
    /// ID.
    Append { entries: Vec<Entry>, committed: Option<LogId>, done: Done },
    /// Write the vote.
    Vote { vote: Vote, done: Done },
    /// Delete everything after an entry.
    Truncate { last: Option<LogId>, done: Done },
    /// Delete everything up to an entry.
    Purge { upto: LogId },
    /// Sync everything, including the superblock, and stop.
    Close { done: Done },
}

/// A queued job and its sequence number.
pub(super) struct Queued {
    pub(super) number: u64,
    pub(super) job: Job,
}

#[derive(Default)]
pub(super) struct Queue {
    state: Mutex<State>,
    /// Wakes a writer that runs on its own thread.
    filled: Condvar,
    /// Wakes a writer that runs as an async task.
    filled_task: Notify,
    drained: Notify,
}

#[derive(Default)]
struct State {
    jobs: VecDeque<Queued>,
    /// Memory used by unfinished jobs, in bytes.
    bytes: usize,
    closed: bool,
    backlog: Backlog,
}

/// The writer's progress counters.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Backlog {
    /// Total number of jobs queued.
    pub(crate) queued: u64,
    /// Total number of jobs finished.
    pub(crate) finished: u64,
}

impl Queue {
    /// Queues a job, or returns it as the error if the writer has stopped.
    pub(super) fn push(&self, job: Job) -> Result<(), Job> {
        let bytes = job.bytes();
        let mut state = self.state.lock();
        if state.closed {
            return Err(job);
        }
        state.bytes += bytes;
        state.backlog.queued += 1;
        let number = state.backlog.queued;
        state.jobs.push_back(Queued { number, job });
        drop(state);
        self.filled.notify_one();
        self.filled_task.notify_one();
        Ok(())
    }

    /// Waits until the queue has capacity. Cancel-safe.
    pub(super) async fn room(&self) {
        loop {
            let drained = self.drained.notified();
            tokio::pin!(drained);
            drained.as_mut().enable();
            if !self.is_full() {
                return;
            }
            drained.await;
        }
    }

    pub(super) fn backlog(&self) -> Backlog {
        self.state.lock().backlog
    }

    fn is_full(&self) -> bool {
        let state = self.state.lock();
        !state.closed && state.bytes >= limits::LOG_QUEUE_BYTES_MAX
    }

    /// Moves all queued jobs to `jobs`. They count toward the limit until they are
    /// [`finished`](Self::finished).
    pub(super) fn take(&self, jobs: &mut VecDeque<Queued>) {
        jobs.append(&mut self.state.lock().jobs);
    }

    /// Blocks until a job is queued.
    pub(super) fn wait(&self) {
        let mut state = self.state.lock();
        while state.jobs.is_empty() {
            self.filled.wait(&mut state);
        }
    }

    /// Blocks until a job is queued or `time` elapses.
    pub(super) fn wait_for(&self, time: Duration) {
        let mut state = self.state.lock();
        if state.jobs.is_empty() {
            self.filled.wait_for(&mut state, time);
        }
    }

    /// Waits until a job is queued. Cancel-safe.
    pub(super) async fn wait_for_job(&self) {
        self.filled_task.notified().await;
    }

    /// Records finished jobs and releases their queue capacity.
    pub(super) fn finished(&self, jobs: u64, bytes: usize) {
        let mut state = self.state.lock();
        state.backlog.finished += jobs;
        let left = state.bytes.checked_sub(bytes);
        state.bytes = left.expect("finished bytes never exceed queued bytes (S8)");
        drop(state);
        self.drained.notify_waiters();
    }

    /// Closes the queue and returns the remaining jobs.
    pub(super) fn close(&self) -> VecDeque<Queued> {
        let mut state = self.state.lock();
        state.closed = true;
        let jobs = std::mem::take(&mut state.jobs);
        drop(state);
        self.drained.notify_waiters();
        jobs
    }
}

impl Job {
    /// The job's memory usage in bytes.
    pub(super) fn bytes(&self) -> usize {
        match self {
            Self::Append { entries, .. } => entries.iter().map(Entry::bytes).sum(),
            Self::Vote { .. } | Self::Truncate { .. } | Self::Purge { .. } | Self::Close { .. } => 0,
        }
    }

    /// An upper bound on the job's size on disk, in bytes.
    pub(super) fn room(&self) -> u64 {
        match self {
            Self::Append { entries, .. } => entries.iter().map(journal::entry_bytes).sum(),
            Self::Vote { .. } | Self::Truncate { .. } | Self::Purge { .. } | Self::Close { .. } => {
                journal::SMALL_BYTES
            }
        }
    }

    pub(super) fn into_done(self) -> Option<Done> {
        match self {
            Self::Append { done, .. }
            | Self::Vote { done, .. }
            | Self::Truncate { done, .. }
            | Self::Close { done } => Some(done),
            Self::Purge { .. } => None,
        }
    }

    /// Completes the job with `error` without executing it.
    pub(super) fn refuse(self, error: Error) {
        if let Some(done) = self.into_done() {
            done(Err(error));
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use futures::FutureExt as _;

    use super::*;
    use crate::log::entry::Payload;

    fn append(bytes: usize) -> Job {
        let payload = Payload::Command(Bytes::from(vec![0; bytes]));
        let entries = vec![Entry { id: LogId { term: 1, index: 0 }, payload }];
        Job::Append { entries, committed: None, done: Box::new(|_| {}) }
    }

    #[test]
    fn appends_wait_for_queue_capacity() {
        let queue = Queue::default();
        let job = append(limits::LOG_QUEUE_BYTES_MAX);
        let bytes = job.bytes();
        assert!(queue.room().now_or_never().is_some());
        assert!(queue.push(job).is_ok());
        assert!(queue.room().now_or_never().is_none());
        queue.take(&mut VecDeque::new());
        assert!(queue.room().now_or_never().is_none(), "it still takes memory");
        queue.finished(1, bytes);
        assert!(queue.room().now_or_never().is_some());
    }

    #[test]
    #[should_panic(expected = "(S8)")]
    fn completions_never_exceed_queued_work() {
        let queue = Queue::default();
        assert!(queue.push(append(1)).is_ok());
        queue.finished(1, 1 << 20);
    }
}
