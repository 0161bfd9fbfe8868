//! Batched linearizable reads using Raft's ReadIndex (thesis, section 6.4).
//!
//! Each ReadIndex round requests the leader's commit index, which a quorum confirms after the round starts.
//! Reads that arrive during a round wait for the next one. They cannot use the current round's index, because
//! it may miss writes acknowledged since the round started, and a linearizable read must see those (invariant
//! S4).

use std::pin::pin;
use std::time::Duration;

use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep_until, timeout_at};

use super::Router;
use crate::error::Error;
use crate::limits;
use crate::metrics::Metrics;
use crate::request::{Outcome, Request};

/// A linearizable read that is waiting for a read index.
struct PendingRead {
    reply: oneshot::Sender<Result<u64, Error>>,
    until: Instant,
}

fn timeout_error() -> Error {
    Error::ReadNotConfirmed { detail: "timed out".into() }
}

fn respond(reads: impl Iterator<Item = PendingRead>, result: &Result<u64, Error>) {
    for read in reads {
        // The caller may have been canceled.
        drop(read.reply.send(result.clone()));
    }
}

/// A cheaply cloneable sender that queues reads for the [`ReadLoop`].
#[derive(Clone)]
pub(crate) struct ReadQueue {
    waiting: mpsc::Sender<PendingRead>,
}

/// Runs consecutive ReadIndex rounds while reads are waiting.
pub(crate) struct ReadLoop {
    waiting: mpsc::Receiver<PendingRead>,
    router: Router,
    leader_wait: Duration,
    timeout: Duration,
    metrics: Metrics,
}

/// Creates the read queue and the loop that serves it.
pub(crate) fn read_index(
    router: Router,
    leader_wait: Duration,
    timeout: Duration,
    metrics: Metrics,
) -> (ReadQueue, ReadLoop) {
    let (sender, waiting) = mpsc::channel(limits::READERS_MAX);
    (ReadQueue { waiting: sender }, ReadLoop { waiting, router, leader_wait, timeout, metrics })
}

impl ReadQueue {
    /// Returns an index that covers every write acknowledged before this call.
    pub(crate) async fn index(&self, until: Instant) -> Result<u64, Error> {
        let (reply, replied) = oneshot::channel();
        match self.waiting.try_send(PendingRead { reply, until }) {
            Ok(()) => {}
            Err(TrySendError::Full(read)) => {
                let sent = timeout_at(until, self.waiting.send(read)).await;
                sent.map_err(|_| timeout_error())?.map_err(|_| Error::Stopped)?;
            }
            Err(TrySendError::Closed(_)) => return Err(Error::Stopped),
        }
        // No timeout is needed here. `ReadLoop` enforces the deadlines of all reads in a batch with one
        // timer.
        replied.await.unwrap_or(Err(Error::Stopped))
    }
}

impl ReadLoop {
    /// Runs until all [`ReadQueue`] handles are dropped.
    pub(crate) async fn run(mut self) {
        let mut reads = Vec::new();
        while self.waiting.recv_many(&mut reads, limits::READERS_MAX).await > 0 {
            if finish(self.round(), &mut reads).await.is_err() {
                self.metrics.read_failed();
            }
        }
    }

    async fn round(&self) -> Result<u64, Error> {
        let now = Instant::now();
        match self.router.execute(Request::ReadIndex, now + self.leader_wait, now + self.timeout).await? {
            Outcome::ReadIndex(index) => Ok(index),
            Outcome::Applied { .. } | Outcome::Done => {
                Err(Error::ReadNotConfirmed { detail: "unexpected response type from the leader".into() })
            }
        }
    }
}

/// Completes each read with the result of the shared ReadIndex request `round`, or with a timeout if the
/// read's deadline passes first.
async fn finish(
    round: impl Future<Output = Result<u64, Error>>,
    reads: &mut Vec<PendingRead>,
) -> Result<u64, Error> {
    let mut round = pin!(round);
    while let Some(first) = reads.iter().map(|read| read.until).min() {
        tokio::select! {
            biased;
            result = &mut round => {
                respond(reads.drain(..), &result);
                return result;
            }
            () = sleep_until(first) => {
                respond(reads.extract_if(.., |read| read.until <= first), &Err(timeout_error()));
            }
        }
    }
    Err(timeout_error())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reads(limits_s: &[u64]) -> (Vec<PendingRead>, Vec<oneshot::Receiver<Result<u64, Error>>>) {
        let read = |limit_s: &u64| {
            let (reply, replied) = oneshot::channel();
            (PendingRead { reply, until: Instant::now() + Duration::from_secs(*limit_s) }, replied)
        };
        limits_s.iter().map(read).unzip()
    }

    #[tokio::test(start_paused = true)]
    async fn reads_time_out_individually_in_a_stalled_round() {
        let (mut reads, replied) = reads(&[2, 1, 3]);
        let begin = Instant::now();
        let waiting = replied.into_iter().map(|replied| async move {
            assert!(replied.await.unwrap().is_err());
            begin.elapsed().as_secs()
        });
        let round = finish(std::future::pending(), &mut reads);
        let (ended, gave_up) = tokio::join!(round, futures::future::join_all(waiting));
        assert_eq!(gave_up, [2, 1, 3]);
        assert!(ended.is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn a_completed_round_resolves_pending_reads() {
        let (mut reads, replied) = reads(&[1, 3]);
        let round = async {
            tokio::time::sleep(Duration::from_secs(2)).await;
            Ok(7)
        };
        assert_eq!(finish(round, &mut reads).await.unwrap(), 7);
        assert!(reads.is_empty());
        let replied = futures::future::join_all(replied).await;
        let replied: Vec<_> = replied.into_iter().map(|replied| replied.unwrap().ok()).collect();
        assert_eq!(replied, [None, Some(7)]);
    }
}
