//! The read path: linearizability, and running disk reads without stalling the async runtime.

use std::ops::ControlFlow;
use std::pin::pin;

use raft::Work;
use store_client::{Error, Outage};
use tokio::sync::mpsc::{self, error::SendTimeoutError};
use tokio::task::JoinHandle;

use super::{Handle, raft_error};
use crate::limits::STREAM_SEND_TIMEOUT;
use crate::metrics::request_context::{Stage, hold, timed};
use crate::mvcc;
use crate::mvcc::Failure;
use crate::mvcc::response_memory::Reservation;
use crate::watch::History;

impl Handle {
    /// Waits until this member has applied all writes acknowledged before the call, which makes subsequent
    /// reads linearizable (invariant S4).
    ///
    /// As in etcd, this requests the leader's commit index, and the leader confirms its leadership with a
    /// quorum. Concurrent reads share one round.
    pub(crate) async fn read_index(&self) -> Result<(), Error> {
        self.check_running()?;
        #[cfg(test)]
        self.shared.faults.read()?;
        timed(Stage::ReadIndex, pin!(self.shared.raft.read_index())).await.map_err(raft_error)?;
        self.set_ready();
        Ok(())
    }

    /// Waits until the local state is current enough for a read (invariant S11).
    pub(crate) async fn prepare_read(&self, serializable: bool) -> Result<(), Error> {
        if serializable { self.require_ready().await } else { self.read_index().await }
    }

    /// Runs a read on a thread that may block on disk I/O.
    pub(crate) async fn run_read<T: Send + 'static>(
        &self,
        run: impl FnOnce() -> Result<T, Failure> + Send + 'static,
    ) -> Result<T, Error> {
        self.check_running()?;
        match self.machine().work() {
            Work::Threads => self.read_result(tokio::task::spawn_blocking(run)).await,
            Work::Inline => run().map_err(|failure| self.read_error(failure)),
        }
    }

    /// Like `run_read`, but reserves memory for a large response until it has been sent. Dropping the future
    /// stops the scan.
    pub(crate) async fn run_large_read<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Reservation) -> Result<T, Failure> + Send + 'static,
    ) -> Result<T, Error> {
        let mut taken = self.machine().response_memory().reserve();
        let _waiting = taken.abandon_on_drop();
        let (response, permit) = self.run_read(move || Ok((read(&taken)?, taken.into_permit()))).await?;
        hold(permit);
        Ok(response)
    }

    /// Converts the result of a non-blocking read. Returns `None` if it would have blocked.
    pub(super) fn immediate<T>(&self, result: Result<T, Failure>) -> Option<Result<T, Error>> {
        match result {
            Err(failure) if failure.is_would_block() => None,
            other => {
                Some(self.check_running().and_then(|()| other.map_err(|failure| self.read_error(failure))))
            }
        }
    }

    /// Waits for a read that runs on another thread.
    pub(crate) async fn read_result<T>(&self, reading: JoinHandle<Result<T, Failure>>) -> Result<T, Error> {
        let result = timed(Stage::Read, reading).await;
        result.map_err(|_| Error::Outage(Outage::Stopped))?.map_err(|failure| self.read_error(failure))
    }

    /// Converts a read failure to a client error. A fatal failure also stops this member.
    pub(crate) fn read_error(&self, failure: Failure) -> Error {
        match failure {
            Failure::Refused(refusal) => refusal,
            Failure::Fatal(error) => self.stop_unreadable(error),
        }
    }

    /// Reports that the state is unreadable, which stops this member (invariant S7). Returns the error for
    /// the client.
    pub(crate) fn stop_unreadable(&self, error: mvcc::Error) -> Error {
        History::failed(&**self.machine(), error)
    }

    /// Sends a chunk of a streamed response. Blocks until the channel has capacity, [`STREAM_SEND_TIMEOUT`]
    /// elapses or the member stops. The wait is bounded because a snapshot or diff that the client does not
    /// read holds a concurrency permit and keeps the database open.
    pub(crate) fn send_or_give_up<T: Send + 'static>(
        &self,
        sender: &mpsc::Sender<Result<T, Error>>,
        piece: Result<T, Error>,
    ) -> ControlFlow<()> {
        tokio::runtime::Handle::current().block_on(send_or_fail(sender, piece, self.stopped()))
    }
}

/// Sends a chunk, or else ends the stream with an error, so that the client does not mistake the partial
/// response for a complete one.
async fn send_or_fail<T: Send + 'static>(
    sender: &mpsc::Sender<Result<T, Error>>,
    piece: Result<T, Error>,
    stopped: impl Future<Output = ()>,
) -> ControlFlow<()> {
    let error = tokio::select! {
        biased;
        () = stopped => Error::Outage(Outage::Stopped),
        sent = sender.send_timeout(piece, STREAM_SEND_TIMEOUT) => match sent {
            Ok(()) => return ControlFlow::Continue(()),
            Err(SendTimeoutError::Closed(_)) => return ControlFlow::Break(()),
            Err(SendTimeoutError::Timeout(Err(error))) => error,
            Err(SendTimeoutError::Timeout(Ok(_))) => {
                Error::Unavailable(format!("the response was not read for {STREAM_SEND_TIMEOUT:?}"))
            }
        },
    };
    // This wait needs no timeout, because it holds only the error and ends when the receiver is dropped.
    let sender = sender.clone();
    tasks::detach("end of stream", async move { drop(sender.send(Err(error)).await) });
    ControlFlow::Break(())
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_stream_that_was_cut_short_ends_with_an_error_however_late_it_is_read() {
        let (sender, mut receiver) = mpsc::channel(1);
        assert!(send_or_fail(&sender, Ok(1), pending()).await.is_continue());
        assert!(send_or_fail(&sender, Ok(2), pending()).await.is_break());
        drop(sender);
        tokio::time::sleep(STREAM_SEND_TIMEOUT * 10).await;
        assert!(matches!(receiver.recv().await, Some(Ok(1))));
        assert!(matches!(receiver.recv().await, Some(Err(Error::Unavailable(_)))));
        assert!(receiver.recv().await.is_none());
    }
}
