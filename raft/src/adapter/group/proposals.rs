//! Batches proposals so that they share one append, one fsync and one message per peer.
//!
//! openraft's core appends all queued proposals together, but the first proposal wakes it, and Tokio runs a
//! woken task next. Even with a thousand runnable callers, the core would append and fsync after every few
//! proposals.
//!
//! Proposals therefore pass through a task that yields once before submitting them. On a busy member, the
//! other callers queue their proposals during that yield. On an idle member, the task resumes immediately. No
//! timer is involved.
//!
//! The exception is a batch that has only [deferrable](Urgency::Deferrable) proposals. It stays open while more
//! of them arrive, and the first immediate proposal closes it.

use std::pin::pin;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use openraft::alias::WriteResponderOf;
use openraft::async_runtime::watch::WatchReceiver as _;
use openraft::errors::{ClientWriteError, Fatal, RaftError};
use openraft::impls::ProgressResponder;
use openraft::raft::ClientWriteResponse;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until};
use tokio_util::sync::CancellationToken;

use super::consensus::Consensus;
use crate::adapter::{Command, Types, convert};
use crate::error::Error;
use crate::limits;
use crate::request::{Outcome, Refusal, Urgency};

type Written = Result<ClientWriteResponse<Types>, RaftError<Types, ClientWriteError<Types>>>;

/// Returns a command to append after the proposals of a batch.
type Trailer = Box<dyn Fn() -> Option<Bytes> + Send + Sync>;

pub(crate) struct Proposals {
    consensus: Consensus,
    queue: mpsc::Sender<(Urgency, Proposal)>,
    trailer: Arc<OnceLock<Trailer>>,
    command_bytes_max: usize,
    /// Whether the log's disk is full.
    log_full: watch::Receiver<bool>,
}

struct Proposal {
    command: Command,
    responder: WriteResponderOf<Types>,
}

impl Proposals {
    /// Spawns the batching task, which runs until `ending` is canceled or openraft stops.
    pub(super) fn start(
        consensus: Consensus,
        command_bytes_max: usize,
        log_full: watch::Receiver<bool>,
        ending: CancellationToken,
    ) -> Self {
        let (queue, waiting) = mpsc::channel(limits::API_QUEUE_MAX as usize);
        let trailer = Arc::default();
        let submitting = submit_batches(consensus.clone(), waiting, Arc::clone(&trailer));
        tasks::detach("proposal batching", async move {
            tokio::select! {
                () = submitting => {}
                () = ending.cancelled() => {}
            }
        });
        Self { consensus, queue, trailer, command_bytes_max, log_full }
    }

    pub(crate) fn set_trailer(&self, trailer: Trailer) {
        self.trailer.get_or_init(|| trailer);
    }

    /// Proposes a command and waits until it is applied. Waits for capacity if the queue is full. If
    /// canceled, the command may still be applied.
    pub(super) async fn propose(&self, command: Bytes, urgency: Urgency) -> Result<Outcome, Refusal> {
        let (size, limit) = (command.len(), self.command_bytes_max);
        if size > limit {
            return Err(Error::TooLarge { size, limit }.into());
        }
        if *self.log_full.borrow() {
            return Err(Error::NoSpace.into());
        }
        let written = self.write(Command::Loaded(command), urgency).await;
        let written = written.map_err(|error| self.consensus.write_refusal("proposing a command", error))?;
        Ok(Outcome::Applied { id: convert::log_id_record(&written.log_id), response: written.data })
    }

    async fn write(&self, command: Command, urgency: Urgency) -> Written {
        let (responder, reply) = ProgressResponder::complete_only();
        if self.queue.send((urgency, Proposal { command, responder })).await.is_err() {
            return Err(RaftError::Fatal(Fatal::Stopped));
        }
        match reply.await {
            Ok(result) => result.map_err(RaftError::APIError),
            Err(_dropped) => Err(RaftError::Fatal(Fatal::Stopped)),
        }
    }
}

async fn submit_batches(
    consensus: Consensus,
    mut waiting: mpsc::Receiver<(Urgency, Proposal)>,
    trailer: Arc<OnceLock<Trailer>>,
) {
    let Consensus { raft, mut server_metrics, .. } = consensus;
    let mut batch = Vec::new();
    while let Some(first) = waiting.recv().await {
        batch.push(first);
        // A former leader must reject its held proposals before their senders give up on it.
        fill(&mut batch, &mut waiting, async { _ = server_metrics.changed().await }).await;
        let proposed = batch.drain(..).map(|(_, Proposal { command, responder })| (command, Some(responder)));
        let last =
            trailer.get().and_then(|trailer| trailer()).map(|command| (Command::Loaded(command), None));
        for (command, responder) in proposed.chain(last) {
            // The first proposal wakes openraft's core task, but that task runs only after this loop has
            // submitted the whole batch or filled the task's queue.
            if raft.client_write_ff(command, responder).await.is_err() {
                return;
            }
        }
    }
}

/// Adds proposals to a batch that has its first one. Stops waiting for more when `interrupt` completes.
async fn fill<T>(
    batch: &mut Vec<(Urgency, T)>,
    waiting: &mut mpsc::Receiver<(Urgency, T)>,
    interrupt: impl Future<Output = ()>,
) {
    let (mut interrupt, deadline) = (pin!(interrupt), Instant::now() + limits::DEFERRAL_MAX);
    while batch.len() < limits::DEFERRED_MAX && matches!(batch.last(), Some((Urgency::Deferrable, _))) {
        tokio::select! {
            biased;
            Some(next) = waiting.recv() => batch.push(next),
            () = &mut interrupt => break,
            () = sleep_until(deadline.min(Instant::now() + limits::DEFERRAL_GAP)) => break,
        }
    }
    tokio::task::yield_now().await;
    while batch.len() < limits::API_BATCH_MAX as usize
        && let Ok(next) = waiting.try_recv()
    {
        batch.push(next);
    }
    // Immediate commands go first. Their senders could not see the effects of the held commands, and would have
    // to retry after a conflict with one.
    batch.sort_by_key(|(urgency, _)| *urgency == Urgency::Deferrable);
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures::future::join_all;
    use tokio::time::sleep;

    use super::*;
    use crate::request::Urgency::{Deferrable, Immediate};

    #[tokio::test(start_paused = true)]
    async fn only_deferrable_proposals_wait_and_their_wait_is_bounded() {
        let deferrable = |times: &[u64]| times.iter().map(|ms| (Deferrable, *ms)).collect::<Vec<_>>();
        let (trickle, burst) = ([0, 45, 90, 135, 180, 225], [0; limits::DEFERRED_MAX]);
        // The proposals with their arrival times, the time of the interrupt, and the batch with its closing time.
        let cases = [
            (vec![(Immediate, 0), (Deferrable, 5)], 999, &[0][..], 0),
            (deferrable(&[0, 30, 90]), 999, &[0, 30], 80),
            (deferrable(&trickle), 999, &trickle[..5], 200),
            (deferrable(&burst), 999, &burst, 0),
            (deferrable(&[0, 30]), 10, &[0], 10),
            (vec![(Deferrable, 0), (Deferrable, 5), (Immediate, 9), (Deferrable, 20)], 999, &[9, 0, 5], 9),
        ];
        for (proposals, interrupt_ms, expected, closed_ms) in cases {
            let (sender, mut waiting) = mpsc::channel(proposals.len());
            let (begin, mut batch) = (Instant::now(), vec![proposals[0]]);
            let arrivals = proposals[1..].iter().map(async |proposal| {
                sleep(Duration::from_millis(proposal.1)).await;
                sender.send(*proposal).await.unwrap();
            });
            let filling = async {
                fill(&mut batch, &mut waiting, sleep(Duration::from_millis(interrupt_ms))).await;
                begin.elapsed().as_millis()
            };
            let (took_ms, _) = tokio::join!(filling, join_all(arrivals));
            let batch: Vec<u64> = batch.into_iter().map(|(_, ms)| ms).collect();
            assert_eq!((&batch[..], took_ms), (expected, closed_ms), "{proposals:?}");
        }
    }
}
