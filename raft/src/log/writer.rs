//! The log's single writer.
//!
//! In each round, the writer writes the queued jobs in order, syncs once, and only then completes them in the
//! same order, so every acknowledged write is durable (invariants S2 and S6). Writes and syncs are never
//! retried: the first error stops this member (invariant S7). Only space allocation, which precedes the
//! write, is retried.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use parking_lot::Mutex;
use tokio::sync::watch;

use super::Done;
use super::journal::{self, Journal};
use super::memory::Memory;
use super::queue::{Job, Queue, Queued};
use crate::disk::Disk;
use crate::error::Error;
use crate::failure::StorageFailure;
use crate::limits;
use crate::metrics::Metrics;
use crate::record::LogId;

/// The writer's own state.
pub(super) struct Writer {
    pub(super) journal: Journal,
    pub(super) queue: Arc<Queue>,
    pub(super) memory: Arc<Mutex<Memory>>,
    pub(super) failure: StorageFailure,
    /// Whether the disk is full.
    pub(super) full: watch::Sender<bool>,
    /// Whether to compress entries.
    pub(super) compress: Arc<AtomicBool>,
    pub(super) metrics: Metrics,
    /// Jobs taken from the queue but not yet written.
    pub(super) jobs: VecDeque<Queued>,
    /// The number of the last job that was completed.
    pub(super) completed: u64,
}

/// The writer's next action after a loop iteration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Next {
    /// Continue without waiting, because more jobs may be queued.
    Continue,
    /// Wait for jobs.
    WaitForJobs,
    /// Wait briefly for free disk space.
    WaitForSpace,
    End,
}

/// A batch of jobs that share one sync.
#[derive(Default)]
struct Round {
    /// The completion callbacks, with their job numbers.
    done: Vec<(u64, Done)>,
    committed: Option<LogId>,
    jobs: u64,
    bytes: usize,
    closing: bool,
}

impl Writer {
    /// Runs on the current thread until the log is closed or an error occurs.
    pub(super) fn run(mut self) {
        loop {
            match self.write_batch() {
                Next::Continue => {}
                Next::WaitForJobs => self.queue.wait(),
                Next::WaitForSpace => self.queue.wait_for(limits::SPACE_RETRY),
                Next::End => break,
            }
        }
        self.end();
    }

    /// Runs the writer as an async task, waiting for the disk to be ready before each batch of writes.
    pub(super) async fn run_inline(mut self, disk: Arc<dyn Disk>) {
        let queue = Arc::clone(&self.queue);
        loop {
            disk.ready().await;
            match self.write_batch() {
                Next::Continue => {}
                Next::WaitForJobs => queue.wait_for_job().await,
                Next::WaitForSpace => {
                    drop(tokio::time::timeout(limits::SPACE_RETRY, queue.wait_for_job()).await)
                }
                Next::End => break,
            }
        }
        self.end();
    }

    fn end(mut self) {
        for Queued { job, .. } in std::mem::take(&mut self.jobs).into_iter().chain(self.queue.close()) {
            match (job, self.failure.check()) {
                // Closing succeeds because all acknowledged writes are durable.
                (Job::Close { done }, Ok(())) => done(Ok(())),
                (job, failure) => job.refuse(failure.err().unwrap_or(Error::Stopped)),
            }
        }
    }

    /// Writes one batch of jobs, if any are pending.
    fn write_batch(&mut self) -> Next {
        self.queue.take(&mut self.jobs);
        match self.try_turn() {
            Ok(next) => next,
            Err(error) => {
                self.failure.report(&error);
                Next::End
            }
        }
    }

    fn try_turn(&mut self) -> Result<Next, Error> {
        if self.jobs.is_empty() {
            return self.headroom(Next::WaitForJobs);
        }
        if self.compress.load(Ordering::Relaxed) {
            self.journal.enable_compression()?;
        }
        let Some(jobs) = self.next_round()? else {
            self.set_full(true);
            // Do not wait for space during shutdown. The rejected jobs were never acknowledged.
            let closing = self.jobs.iter().any(|queued| matches!(queued.job, Job::Close { .. }));
            return Ok(if closing { Next::End } else { Next::WaitForSpace });
        };
        let mut round = Round::default();
        let result = self.write(jobs, &mut round);
        if let Err(error) = result {
            // Report the failure before completing the jobs, so that their callers see the member as stopped.
            self.failure.report(&error);
            round.done.into_iter().for_each(|(_, done)| done(Err(error.clone())));
            return Err(error);
        }
        if round.closing {
            return Ok(Next::End);
        }
        self.headroom(Next::Continue)
    }

    /// Takes the next jobs for which there is disk space. Tries a full batch, and then only the first job. If
    /// neither fits, tries a purge job, because purging frees space.
    fn next_round(&mut self) -> Result<Option<Vec<Queued>>, Error> {
        for bytes_max in [limits::WRITE_BYTES_MAX as u64, 0] {
            let (count, room) = self.batch_size(bytes_max);
            let mut jobs = self.jobs.iter().take(count);
            let has_room = match jobs.any(|queued| matches!(queued.job, Job::Append { .. })) {
                true => self.journal.make_room_for_entries(room)?,
                false => self.journal.make_room(room)?,
            };
            if has_room {
                return Ok(Some(self.jobs.drain(..count).collect()));
            }
        }
        self.prioritize_purges();
        let first = self.jobs.front().map(|queued| &queued.job);
        let room = first.filter(|job| self.may_overtake(job)).map(Job::room);
        Ok(match room {
            Some(room) if self.journal.make_room(journal::SMALL_BYTES + room)? => {
                self.jobs.pop_front().map(|purge| vec![purge])
            }
            Some(_) | None => None,
        })
    }

    /// Returns the count and disk size of the leading jobs that fit in `bytes_max`, including at least one
    /// job.
    fn batch_size(&self, bytes_max: u64) -> (usize, u64) {
        let (mut count, mut room) = (0, journal::SMALL_BYTES);
        for queued in &self.jobs {
            let more = queued.job.room();
            if count > 0 && room + more > bytes_max {
                break;
            }
            count += 1;
            room += more;
        }
        (count, room)
    }

    /// Moves purges ahead of jobs that are waiting for space, because purges may free some.
    fn prioritize_purges(&mut self) {
        let jobs = std::mem::take(&mut self.jobs);
        let (mut first, others): (VecDeque<_>, VecDeque<_>) =
            jobs.into_iter().partition(|queued| self.may_overtake(&queued.job));
        first.extend(others);
        self.jobs = first;
    }

    /// Whether a job may skip the queue. Only a purge of already written entries may, because no pending job
    /// can change them.
    fn may_overtake(&self, job: &Job) -> bool {
        matches!(job, Job::Purge { upto } if upto.index < self.journal.next())
    }

    /// Preallocates space for upcoming writes and updates the disk-full flag.
    fn headroom(&mut self, next: Next) -> Result<Next, Error> {
        let full = !self.journal.keep_headroom()?;
        self.set_full(full);
        Ok(if full && next == Next::WaitForJobs { Next::WaitForSpace } else { next })
    }

    fn set_full(&self, full: bool) {
        let changed = self.full.send_if_modified(|known| std::mem::replace(known, full) != full);
        match (changed, full) {
            (true, true) => {
                tracing::error!("no space is left for the log; rejecting writes until space is freed")
            }
            (true, false) => tracing::info!("disk space is available for the log again"),
            (false, _) => {}
        }
    }

    /// Writes and fsyncs a batch of jobs, then completes them.
    fn write(&mut self, jobs: Vec<Queued>, round: &mut Round) -> Result<(), Error> {
        let mut result = Ok(());
        for queued in jobs {
            // Add the job's completion callback to the batch even after an error, so that its caller is
            // notified.
            result = result.and_then(|()| self.collect(&queued.job));
            round.register(queued);
        }
        result?;
        self.journal.committed(round.committed);
        let begin = Instant::now();
        let written_bytes = self.journal.write()?;
        self.metrics.record_write(begin.elapsed(), written_bytes);
        self.journal.sync()?;
        self.metrics.syncs().ends(begin);
        self.complete(round)
    }

    fn complete(&mut self, round: &mut Round) -> Result<(), Error> {
        assert!(self.journal.is_durable(), "nothing is acknowledged before it is durable (S2, S6)");
        for (number, done) in std::mem::take(&mut round.done) {
            assert!(
                number > self.completed,
                "jobs are completed in the order in which they were queued (S6)"
            );
            self.completed = number;
            done(Ok(()));
        }
        self.queue.finished(round.jobs, round.bytes);
        self.memory.lock().written_below(self.journal.next());
        self.journal.maintain(round.closing)
    }

    /// Adds a job's records to the journal's buffer.
    fn collect(&mut self, job: &Job) -> Result<(), Error> {
        match job {
            Job::Append { entries, .. } => self.journal.append(entries)?,
            Job::Vote { vote, .. } => self.journal.vote(*vote),
            Job::Truncate { last, .. } => self.journal.truncate(*last)?,
            Job::Purge { upto } => self.journal.purge(*upto),
            Job::Close { .. } => {}
        }
        Ok(())
    }
}

impl Round {
    fn register(&mut self, Queued { number, job }: Queued) {
        self.jobs += 1;
        self.bytes += job.bytes();
        self.closing |= matches!(job, Job::Close { .. });
        if let Job::Append { committed, .. } = &job {
            self.committed = *committed;
        }
        self.done.extend(job.into_done().map(|done| (number, done)));
    }
}
