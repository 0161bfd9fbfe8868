//! Batches proposals so that they share one append, one fsync and one message per peer.
//!
//! openraft's core appends all queued proposals together, but the first proposal wakes it, and Tokio runs a
//! woken task next. Even with a thousand runnable callers, the core would append and fsync after every few
//! proposals.
//!
//! Proposals therefore pass through a task that yields once before submitting them. On a busy member, the
//! other callers queue their proposals during that yield. On an idle member, the task resumes immediately. No
//! timer is involved.

use bytes::Bytes;
use openraft::Raft;
use openraft::alias::WriteResponderOf;
use openraft::errors::{ClientWriteError, Fatal, RaftError};
use openraft::impls::ProgressResponder;
use openraft::raft::ClientWriteResponse;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;

use super::consensus::Consensus;
use crate::adapter::machine::Machine;
use crate::adapter::{Command, Types, convert};
use crate::error::Error;
use crate::limits;
use crate::request::{Outcome, Refusal};

type Written = Result<ClientWriteResponse<Types>, RaftError<Types, ClientWriteError<Types>>>;

pub(crate) struct Proposals {
    consensus: Consensus,
    queue: mpsc::Sender<Proposal>,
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
        let raft = consensus.raft.clone();
        tasks::detach("proposal batching", async move {
            tokio::select! {
                () = submit_batches(&raft, waiting) => {}
                () = ending.cancelled() => {}
            }
        });
        Self { consensus, queue, command_bytes_max, log_full }
    }

    /// Proposes a command and waits until it is applied. Waits for capacity if the queue is full. If
    /// canceled, the command may still be applied.
    pub(super) async fn propose(&self, command: Bytes) -> Result<Outcome, Refusal> {
        let (size, limit) = (command.len(), self.command_bytes_max);
        if size > limit {
            return Err(Error::TooLarge { size, limit }.into());
        }
        if *self.log_full.borrow() {
            return Err(Error::NoSpace.into());
        }
        let written = self.write(Command::Loaded(command)).await;
        let written = written.map_err(|error| self.consensus.write_refusal("proposing a command", error))?;
        Ok(Outcome::Applied { id: convert::log_id_record(&written.log_id), response: written.data })
    }

    async fn write(&self, command: Command) -> Written {
        let (responder, reply) = ProgressResponder::complete_only();
        if self.queue.send(Proposal { command, responder }).await.is_err() {
            return Err(RaftError::Fatal(Fatal::Stopped));
        }
        match reply.await {
            Ok(result) => result.map_err(RaftError::APIError),
            Err(_dropped) => Err(RaftError::Fatal(Fatal::Stopped)),
        }
    }
}

async fn submit_batches(raft: &Raft<Types, Machine>, mut waiting: mpsc::Receiver<Proposal>) {
    let mut batch = Vec::new();
    while let Some(first) = waiting.recv().await {
        batch.push(first);
        tokio::task::yield_now().await;
        while batch.len() < limits::API_BATCH_MAX as usize
            && let Ok(next) = waiting.try_recv()
        {
            batch.push(next);
        }
        for Proposal { command, responder } in batch.drain(..) {
            // The first proposal wakes openraft's core task, but that task runs only after this loop has
            // submitted the whole batch or filled the task's queue.
            if raft.client_write_ff(command, Some(responder)).await.is_err() {
                return;
            }
        }
    }
}
