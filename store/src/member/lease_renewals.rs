//! Batches lease renewals into shared log entries.
//!
//! Renewals queue up while a command is in flight, so a thousand keep-alive clients cost about as many log
//! entries as one.

use async_recursion::async_recursion as boxed;
use store_client::{Error, LeaseId, Outage};
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;

use super::Handle;
use crate::limits::{LEASE_RENEWALS_PER_COMMAND_MAX, LEASE_RENEWALS_WAITING_MAX};
use crate::machine::{command::Command, response::Response};

type RenewalResult = Result<i64, Error>;
type Waiting = (LeaseId, oneshot::Sender<RenewalResult>);

/// Enqueues renewals.
pub struct Sender(mpsc::Sender<Waiting>);

/// The receiving half of the renewal queue. [`run`](Self::run) proposes the queued renewals.
pub struct Receiver(mpsc::Receiver<Waiting>);

/// Creates the renewal queue.
pub fn channel() -> (Sender, Receiver) {
    let (sender, receiver) = mpsc::channel(LEASE_RENEWALS_WAITING_MAX);
    (Sender(sender), Receiver(receiver))
}

impl Sender {
    /// Renews a lease; returns its time to live in seconds.
    pub async fn renew(&self, id: LeaseId) -> RenewalResult {
        let (result_sender, result_receiver) = oneshot::channel();
        self.0.try_send((id, result_sender)).map_err(|error| match error {
            mpsc::error::TrySendError::Full(_) => Error::Outage(Outage::Busy),
            mpsc::error::TrySendError::Closed(_) => Error::Outage(Outage::Stopped),
        })?;
        result_receiver.await.unwrap_or(Err(Error::Outage(Outage::Stopped)))
    }
}

impl Receiver {
    /// Proposes queued renewals, one command at a time, until `stop` is canceled.
    #[boxed]
    pub async fn run(self, member: Handle, stop: CancellationToken) -> Result<(), crate::Error> {
        let Self(mut receiver) = self;
        let mut waiting = Vec::new();
        loop {
            let count = tokio::select! {
                () = stop.cancelled() => return Ok(()),
                count = receiver.recv_many(&mut waiting, LEASE_RENEWALS_PER_COMMAND_MAX) => count,
            };
            if count == 0 {
                return Ok(());
            }
            let mut ids: Vec<LeaseId> = waiting.iter().map(|(id, _)| *id).collect();
            ids.sort_unstable();
            ids.dedup();
            let command = Command::LeaseRenew(ids.clone());
            let outcome = tokio::select! {
                () = stop.cancelled() => return Ok(()),
                outcome = member.propose(&command) => outcome,
            };
            for (id, sender) in waiting.drain(..) {
                // The caller may have stopped waiting.
                let _gone = sender.send(result_for(&outcome, &ids, id));
            }
        }
    }
}

/// Extracts the result for one lease from the batch response.
fn result_for(outcome: &Result<Response, Error>, ids: &[LeaseId], id: LeaseId) -> RenewalResult {
    match outcome {
        Ok(Response::Renewed(granted)) => {
            let at = ids.binary_search(&id).ok();
            at.and_then(|at| granted.get(at).copied().flatten()).ok_or(Error::LeaseNotFound)
        }
        Ok(other) => Err(Error::Internal(format!("unexpected response to lease renewals: {other:?}"))),
        Err(error) => Err(error.clone()),
    }
}
