//! Batches the renewals of leases, so that many take one log entry.
//!
//! While one command is under way, renewals wait for the next. So a thousand clients that keep their leases alive cost
//! about as many log entries as one client.

use async_recursion::async_recursion as boxed;
use store_client::{Error, LeaseId, Outage};
use tokio::sync::{mpsc, oneshot};
use tokio_util::sync::CancellationToken;

use super::Handle;
use crate::limits::{LEASE_RENEWALS_PER_COMMAND_MAX, LEASE_RENEWALS_WAITING_MAX};
use crate::machine::{command::Command, response::Response};

type Answer = Result<i64, Error>;
type Waiting = (LeaseId, oneshot::Sender<Answer>);

/// Takes renewals.
pub struct Sender(mpsc::Sender<Waiting>);

/// Proposes the renewals; see [`run`](Self::run).
pub struct Receiver(mpsc::Receiver<Waiting>);

/// Both ends of the queue.
pub fn channel() -> (Sender, Receiver) {
    let (sender, receiver) = mpsc::channel(LEASE_RENEWALS_WAITING_MAX);
    (Sender(sender), Receiver(receiver))
}

impl Sender {
    /// Renews a lease; returns its time to live in seconds.
    pub async fn renew(&self, id: LeaseId) -> Answer {
        let (answer, answered) = oneshot::channel();
        self.0.try_send((id, answer)).map_err(|error| match error {
            mpsc::error::TrySendError::Full(_) => Error::Outage(Outage::Busy),
            mpsc::error::TrySendError::Closed(_) => Error::Outage(Outage::Stopped),
        })?;
        answered.await.unwrap_or(Err(Error::Outage(Outage::Stopped)))
    }
}

impl Receiver {
    /// Proposes the renewals that wait, one command at a time, until `stop`.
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
            let answer = tokio::select! {
                () = stop.cancelled() => return Ok(()),
                answer = member.propose(&command) => answer,
            };
            for (id, sender) in waiting.drain(..) {
                // It does not matter if the caller no longer waits.
                let _gone = sender.send(answer_for(&answer, &ids, id));
            }
        }
    }
}

/// The answer for one lease out of that for the command.
fn answer_for(answer: &Result<Response, Error>, ids: &[LeaseId], id: LeaseId) -> Answer {
    match answer {
        Ok(Response::Renewed(granted)) => {
            let at = ids.binary_search(&id).ok();
            at.and_then(|at| granted.get(at).copied().flatten()).ok_or(Error::LeaseNotFound)
        }
        Ok(other) => Err(Error::Internal(format!("renewals were answered with {other:?}"))),
        Err(error) => Err(error.clone()),
    }
}
