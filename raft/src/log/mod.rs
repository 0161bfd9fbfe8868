//! Stores the Raft log and the vote in preallocated segment files.
//!
//! ```text
//!  append ──► memory (readable at once) ──► queue ──► writer: write, sync once, complete all in order
//!  read   ──► memory, else segments
//! ```
//!
//! This module makes entries and votes durable before they are acknowledged (invariants S2 and S6), and stops
//! the member on an I/O error or corruption (invariant S7). It must not depend on consensus logic or
//! openraft.
//!
//! The log does not use RocksDB, for three reasons. RocksDB needs 2.5 us of CPU per 300-byte entry in batches
//! of 16 and 1.8 us in batches of 256, versus 0.4 and 0.2 us for this log (measured on an in-memory file
//! system). By default it drops everything after a corrupted record. And it can neither run on a simulated
//! disk nor reserve disk space.
//!
//! | module | responsibility |
//! |---|---|
//! | [`entry`] | an entry in memory |
//! | [`layout`] | record and entry formats, file names |
//! | [`compression`] | compressing entries across records |
//! | [`segment`] | sequential record reader |
//! | [`index`] | the segment and offset of each entry |
//! | [`superblock`] | the log's owner and minimum length |
//! | [`recovery`] | opening and verifying the log |
//! | [`directory`] | disk space limit |
//! | [`journal`] | writing and syncing records, allocating segments |
//! | [`queue`] | pending write jobs |
//! | [`writer`] | batching and completing jobs |
//! | [`memory`] | the newest entries, the vote, the log's bounds |
//! | [`read`] | reading evicted entries from disk |
//! | [`retention`] | how many entries to retain for other members |

mod compression;
mod directory;
pub(crate) mod entry;
pub(crate) mod fuzzing;
mod index;
mod journal;
mod layout;
mod memory;
mod queue;
mod read;
mod recovery;
pub(crate) mod retention;
mod segment;
mod superblock;
mod writer;

#[cfg(test)]
mod crashes;
#[cfg(test)]
mod tests;

use std::collections::VecDeque;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::thread;

use parking_lot::Mutex;
use tokio::sync::{oneshot, watch};

use self::directory::LogDirectory;
use self::entry::Entry;
use self::index::Index;
use self::memory::Memory;
pub(crate) use self::queue::Backlog;
use self::queue::{Job, Queue};
use self::writer::Writer;
use crate::environment::{Environment, ObservedEntry, ObservedVote, Observer, Work};
use crate::error::Error;
use crate::failure::StorageFailure;
use crate::limits;
use crate::metrics::Metrics;
use crate::record::{LogId, Owner, Vote};
use crate::state_machine::{LogIndex, Term};

/// Called once, when a job is durable or has failed.
pub(crate) type Done = Box<dyn FnOnce(Result<(), Error>) + Send>;

/// A cheaply cloneable handle to the log.
#[derive(Clone)]
pub(crate) struct Log {
    shared: Arc<Shared>,
}

/// A handle that does not keep the log open.
#[derive(Clone)]
pub(crate) struct WeakLog(Weak<Shared>);

impl WeakLog {
    pub(crate) fn upgrade(&self) -> Option<Log> {
        self.0.upgrade().map(|shared| Log { shared })
    }
}

/// Parameters for opening a log: its owner, location and size limits.
#[derive(Clone)]
pub(crate) struct Setup {
    pub(crate) directory: PathBuf,
    pub(crate) owner: Owner,
    pub(crate) cache_bytes: usize,
    pub(crate) segment_bytes: u64,
    /// Disk space in bytes that the log must leave free.
    pub(crate) reserve_bytes: u64,
    pub(crate) environment: Environment,
    pub(crate) metrics: Metrics,
}

struct Shared {
    index: Arc<Mutex<Index>>,
    queue: Arc<Queue>,
    memory: Arc<Mutex<Memory>>,
    failure: StorageFailure,
    full: watch::Sender<bool>,
    compress: Arc<AtomicBool>,
    work: Work,
    observer: Option<Arc<dyn Observer>>,
    incarnation: u64,
    segment_bytes: u64,
    writer: Mutex<Option<Running>>,
}

/// The join handle of the running writer.
enum Running {
    Thread(thread::JoinHandle<()>),
    Task(tasks::Completion),
}

/// The last purged entry and the last entry of the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct LogBounds {
    pub(crate) purged: Option<LogId>,
    pub(crate) last: Option<LogId>,
}

impl Log {
    /// Opens or creates the log, and fails if it is corrupted (invariant S7). Blocking. With [`Work::Inline`]
    /// it must be called within a Tokio runtime.
    pub(crate) fn open(setup: &Setup, failure: StorageFailure) -> Result<Self, Error> {
        let directory = LogDirectory {
            disk: Arc::clone(&setup.environment.disk),
            path: setup.directory.clone(),
            segment_bytes: setup.segment_bytes,
            reserve_bytes: setup.reserve_bytes,
        };
        let opened = recovery::open(&directory, setup.owner, setup.cache_bytes)?;
        let queue = Arc::new(Queue::default());
        let memory = Arc::new(Mutex::new(opened.memory));
        let full = watch::Sender::new(false);
        let compress = Arc::default();
        let writer = Writer {
            journal: opened.journal,
            queue: Arc::clone(&queue),
            memory: Arc::clone(&memory),
            failure: failure.clone(),
            full: full.clone(),
            compress: Arc::clone(&compress),
            metrics: setup.metrics.clone(),
            jobs: VecDeque::new(),
            completed: 0,
        };
        let lock = opened.lock;
        let running = match setup.environment.work {
            Work::Threads => {
                let run = move || {
                    writer.run();
                    drop(lock);
                };
                let thread = thread::Builder::new().name("raft-log".into()).spawn(run);
                Running::Thread(thread.map_err(|error| Error::storage("starting the log writer", error))?)
            }
            Work::Inline => Running::Task(tasks::run_to_completion("log writer", async move {
                writer.run_inline(directory.disk).await;
                drop(lock);
            })),
        };
        let writer = Mutex::new(Some(running));
        let (index, work, incarnation) = (opened.index, setup.environment.work, opened.incarnation);
        let observer = setup.environment.observer.clone();
        let segment_bytes = setup.segment_bytes;
        let shared = Shared {
            index,
            queue,
            memory,
            failure,
            full,
            compress,
            work,
            observer,
            incarnation,
            segment_bytes,
            writer,
        };
        Ok(Self { shared: Arc::new(shared) })
    }

    pub(crate) fn downgrade(&self) -> WeakLog {
        WeakLog(Arc::downgrade(&self.shared))
    }

    /// Subscribes to the disk-full flag. While it is set, write jobs wait for space.
    pub(crate) fn full(&self) -> watch::Receiver<bool> {
        self.shared.full.subscribe()
    }

    /// Compresses the entries that are written from now on, until the log is closed.
    pub(crate) fn enable_compression(&self) {
        self.shared.compress.store(true, Ordering::Relaxed);
    }

    /// A random number chosen when the log was created. It changes if a member loses its log.
    pub(crate) fn incarnation(&self) -> u64 {
        self.shared.incarnation
    }

    /// Returns the counts of queued and finished write jobs.
    pub(crate) fn backlog(&self) -> Backlog {
        self.shared.queue.backlog()
    }

    /// Returns the IDs of the last purged entry and the last entry.
    pub(crate) fn ends(&self) -> LogBounds {
        let memory = self.shared.memory.lock();
        LogBounds { purged: memory.purged, last: memory.last }
    }

    /// The most recent vote, which may not be durable yet.
    pub(crate) fn vote(&self) -> Option<Vote> {
        self.shared.memory.lock().vote
    }

    /// Saves the vote, and returns only once it is durable (invariant S6).
    pub(crate) async fn save_vote(&self, vote: Vote) -> Result<(), Error> {
        self.shared.memory.lock().vote = Some(vote);
        if let Some(observer) = &self.shared.observer {
            let Vote { term, member, committed } = vote;
            observer.voted(ObservedVote { term: Term(term), candidate: member, leads: committed });
        }
        self.execute(|done| Job::Vote { vote, done }).await
    }

    /// Records the committed log ID. It is persisted with the next append, so the value on disk may lag.
    pub(crate) fn save_committed(&self, committed: Option<LogId>) {
        self.shared.memory.lock().committed = committed;
    }

    /// The last recorded committed log ID.
    pub(crate) fn committed(&self) -> Option<LogId> {
        self.shared.memory.lock().committed
    }

    /// Appends entries that continue the log. They are readable when this returns, and durable when `done` is
    /// called. Waits while the bounded write queue is full (invariant S8).
    pub(crate) async fn append(&self, entries: Vec<Entry>, done: Done) -> Result<(), Error> {
        self.shared.queue.room().await;
        self.shared.failure.check()?;
        // Update the cache and the queue under one lock, so that both have the same entry order.
        let mut memory = self.shared.memory.lock();
        let committed = memory.committed;
        if let Some(entry) = memory.first_gap(&entries) {
            let detail = format!("entry {} does not follow {:?}", entry.id.index, memory.last);
            return Err(Error::broken("appending to the log", detail));
        }
        for entry in &entries {
            memory.push(entry.clone());
            if let Some(observer) = &self.shared.observer {
                let (index, term) = (LogIndex(entry.id.index), Term(entry.id.term));
                observer.appended(ObservedEntry { index, term, digest: entry.digest() });
            }
        }
        self.shared.push(Job::Append { entries, committed, done });
        Ok(())
    }

    /// Deletes all entries after `last` and waits until the truncation is durable.
    pub(crate) async fn truncate(&self, last: Option<LogId>) -> Result<(), Error> {
        let finished = {
            let mut memory = self.shared.memory.lock();
            if !memory.truncate(last) {
                return Ok(());
            }
            if let Some(observer) = &self.shared.observer {
                observer.truncated(LogIndex(last.map_or(0, |last| last.index + 1)));
            }
            let (done, finished) = completion();
            self.shared.push(Job::Truncate { last, done });
            finished
        };
        wait(finished).await
    }

    /// Returns the first index of the newest whole segments that fit in `bytes`, counting at least one
    /// segment. `None` if the entire log fits.
    pub(crate) fn first_within(&self, bytes: u64) -> Option<u64> {
        let segments = (bytes / self.shared.segment_bytes).max(1);
        self.shared.index.lock().first_of_newest(usize::try_from(segments).unwrap_or(usize::MAX))
    }

    /// Deletes all entries up to and including `upto`. They must be durable in the state machine, so that
    /// acknowledged writes survive a crash (invariant S2).
    pub(crate) fn purge(&self, upto: LogId) {
        let mut memory = self.shared.memory.lock();
        memory.purge(upto);
        self.shared.push(Job::Purge { upto });
    }

    /// Reads the available entries in `from..to`. Stops at `bytes_max`, but returns at least one entry if
    /// there is one.
    pub(crate) async fn read(&self, from: u64, to: u64, bytes_max: usize) -> Result<Vec<Entry>, Error> {
        match self.shared.read_memory(from, to, bytes_max) {
            Some(entries) => Ok(entries),
            None => {
                let shared = Arc::clone(&self.shared);
                let read = move || shared.read_disk(from, to, bytes_max);
                let result = self.shared.work.run(read).await;
                let result = result.unwrap_or_else(|error| Err(Error::storage("reading the log", error)));
                result.inspect_err(|error| self.shared.failure.report(error))
            }
        }
    }

    /// Syncs all pending writes and stops the writer. Later jobs are rejected.
    pub(crate) async fn close(&self) -> Result<(), Error> {
        let closed = self.execute(|done| Job::Close { done }).await;
        let writer = self.shared.writer.lock().take();
        let ended = match writer {
            Some(Running::Thread(thread)) => {
                matches!(tokio::task::spawn_blocking(move || thread.join()).await, Ok(Ok(())))
            }
            Some(Running::Task(task)) => task.await.is_ok(),
            None => true,
        };
        if !ended {
            return Err(Error::broken("closing the log", "the writer panicked"));
        }
        closed
    }

    async fn execute(&self, job: impl FnOnce(Done) -> Job) -> Result<(), Error> {
        let (done, finished) = completion();
        self.shared.push(job(done));
        wait(finished).await
    }
}

fn completion() -> (Done, oneshot::Receiver<Result<(), Error>>) {
    let (sender, finished) = oneshot::channel();
    // The receiver is dropped if the caller was canceled.
    let done = move |result| drop(sender.send(result));
    (Box::new(done), finished)
}

async fn wait(finished: oneshot::Receiver<Result<(), Error>>) -> Result<(), Error> {
    finished.await.unwrap_or(Err(Error::Stopped))
}

impl Shared {
    fn push(&self, job: Job) {
        if let Err(job) = self.queue.push(job) {
            job.refuse(self.failure.check().err().unwrap_or(Error::Stopped));
        }
    }

    /// Reads from the cache, or returns `None` if part of the range has been evicted.
    fn read_memory(&self, from: u64, to: u64, bytes_max: usize) -> Option<Vec<Entry>> {
        let memory = self.memory.lock();
        let (from, to) = (from.max(memory.first_index()), to.min(memory.next_index()));
        let mut out = Vec::new();
        if from >= to {
            return Some(out);
        }
        if from < memory.cached_from() {
            return None;
        }
        memory.read(from, to, bytes_max, &mut out);
        Some(out)
    }

    /// Reads evicted entries from disk and the rest from the cache. Blocking.
    fn read_disk(&self, from: u64, to: u64, bytes_max: usize) -> Result<Vec<Entry>, Error> {
        loop {
            let (first, until, truncations) = {
                let memory = self.memory.lock();
                (memory.first_index(), to.min(memory.cached_from()), memory.truncations)
            };
            let from = from.max(first);
            let mut out = Vec::new();
            let outcome = match from < until {
                true => read::entries(&self.index, from, until, bytes_max, &mut out),
                false => Ok(()),
            };
            let memory = self.memory.lock();
            if memory.truncations != truncations || memory.first_index() > from {
                // The log was truncated or purged during the read, so the entries may be inconsistent.
                continue;
            }
            outcome?;
            let next = from + out.len() as u64;
            let to = to.min(memory.next_index());
            let partial = next < until || next >= to;
            if partial {
                return Ok(out);
            }
            if next >= memory.cached_from() {
                memory.read(next, to, bytes_max, &mut out);
                return Ok(out);
            }
            // More entries were evicted during the read. A size-limited read returns a partial result, and an
            // unlimited read retries.
            if bytes_max < limits::READ_UNBOUNDED {
                return Ok(out);
            }
        }
    }
}

impl Drop for Shared {
    fn drop(&mut self) {
        let ignore: Done = Box::new(|_| {});
        // This push fails harmlessly if the log is already closed, which is the usual case.
        drop(self.queue.push(Job::Close { done: ignore }));
        if let Some(Running::Thread(thread)) = self.writer.get_mut().take()
            && thread.join().is_err()
        {
            tracing::error!("the log writer panicked");
        }
    }
}
