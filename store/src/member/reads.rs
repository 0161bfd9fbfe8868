//! How reads run: on a state that is new enough, and without holding up other tasks while they wait for the disk.

use std::ops::ControlFlow;
use std::pin::pin;

use raft::Work;
use store_client::{Error, Outage};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use super::{Handle, raft_error};
use crate::limits::READER_PATIENCE;
use crate::metrics::request_context::{Stage, hold, timed};
use crate::mvcc;
use crate::mvcc::Failure;
use crate::mvcc::response_memory::Reservation;

impl Handle {
    /// Waits until this member has applied everything that was acknowledged before the call. What is read afterwards is
    /// linearizable (S4).
    ///
    /// As in etcd, the leader is asked for its commit index, and confirms with a quorum that it still leads. Reads that
    /// arrive at the same time share one such round.
    pub(crate) async fn read_index(&self) -> Result<(), Error> {
        timed(Stage::ReadIndex, pin!(self.shared.raft.read_index())).await.map_err(raft_error)?;
        Ok(())
    }

    /// Runs a read on a thread where it may wait for the disk.
    pub(crate) async fn run_read<T: Send + 'static>(
        &self,
        run: impl FnOnce() -> Result<T, Failure> + Send + 'static,
    ) -> Result<T, Error> {
        match self.machine().work() {
            Work::Threads => self.read_result(tokio::task::spawn_blocking(run)).await,
            Work::Inline => run().map_err(|failure| self.read_error(failure)),
        }
    }

    /// The same for a read whose answer may be large. The memory for the answer is reserved until the answer is sent.
    pub(crate) async fn run_large_read<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Reservation) -> Result<T, Failure> + Send + 'static,
    ) -> Result<T, Error> {
        let taken = self.machine().response_memory().reserve();
        let (answer, permit) = self.run_read(move || Ok((read(&taken)?, taken.into_permit()))).await?;
        hold(permit);
        Ok(answer)
    }

    /// The result of a read that was tried without waiting for the disk; `None` if it would have had to wait.
    pub(super) fn immediate<T>(&self, result: Result<T, Failure>) -> Option<Result<T, Error>> {
        match result {
            Err(failure) if failure.is_would_block() => None,
            other => Some(other.map_err(|failure| self.read_error(failure))),
        }
    }

    /// Waits for a read that runs on another thread.
    pub(crate) async fn read_result<T>(&self, reading: JoinHandle<Result<T, Failure>>) -> Result<T, Error> {
        let result = timed(Stage::Read, reading).await;
        result.map_err(|_| Error::Outage(Outage::Stopped))?.map_err(|failure| self.read_error(failure))
    }

    /// What to tell a client whose read failed. If the state could not be read, this member stops.
    pub(crate) fn read_error(&self, failure: Failure) -> Error {
        match failure {
            Failure::Refused(refusal) => refusal,
            Failure::Fatal(error) => self.stop_unreadable(error),
        }
    }

    /// Reports that the state cannot be read, which stops this member (S7). Returns what to tell the client.
    pub(crate) fn stop_unreadable(&self, error: mvcc::Error) -> Error {
        let told = Error::Internal(error.to_string());
        self.machine().fatal().report(error);
        told
    }
}

/// Sends a piece of a long answer, and waits until the client has taken the one before, but not for ever: a snapshot or
/// a comparison that nobody reads keeps others from being made, and keeps deleted files on the disk. Blocks the thread.
pub(crate) fn send_or_give_up<T>(sender: &mpsc::Sender<T>, piece: T) -> ControlFlow<()> {
    let sent = tokio::runtime::Handle::current().block_on(sender.send_timeout(piece, READER_PATIENCE));
    if sent.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
}
