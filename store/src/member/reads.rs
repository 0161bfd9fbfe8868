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
use crate::watch::History;

impl Handle {
    /// Waits until this member has applied everything that was acknowledged before the call. What is read afterwards is
    /// linearizable (S4).
    ///
    /// As in etcd, the leader is asked for its commit index, and confirms with a quorum that it still leads. Reads that
    /// arrive at the same time share one such round.
    pub(crate) async fn read_index(&self) -> Result<(), Error> {
        self.check_running()?;
        timed(Stage::ReadIndex, pin!(self.shared.raft.read_index())).await.map_err(raft_error)?;
        Ok(())
    }

    /// Runs a read on a thread where it may wait for the disk.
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

    /// What to tell a client whose read failed. If the state could not be read, this member stops.
    pub(crate) fn read_error(&self, failure: Failure) -> Error {
        match failure {
            Failure::Refused(refusal) => refusal,
            Failure::Fatal(error) => self.stop_unreadable(error),
        }
    }

    /// Reports that the state cannot be read, which stops this member (S7). Returns what to tell the client.
    pub(crate) fn stop_unreadable(&self, error: mvcc::Error) -> Error {
        History::failed(&**self.machine(), error)
    }

    /// Sends a piece of a long response. Blocks until the client has room for it, [`READER_PATIENCE`] has passed or the
    /// member stops: an unread snapshot or comparison holds a permit and keeps the database open.
    pub(crate) fn send_or_give_up<T: Send + 'static>(
        &self,
        sender: &mpsc::Sender<Result<T, Error>>,
        piece: Result<T, Error>,
    ) -> ControlFlow<()> {
        let runtime = tokio::runtime::Handle::current();
        match runtime.block_on(self.until_stopped(sender.send_timeout(piece, READER_PATIENCE))) {
            Ok(Ok(())) => ControlFlow::Continue(()),
            Ok(Err(_unread)) => ControlFlow::Break(()),
            Err(stopped) => {
                // The client must not mistake the partial response for a complete one.
                let sender = sender.clone();
                runtime
                    .spawn(async move { sender.send_timeout(Err(stopped), READER_PATIENCE).await.is_ok() });
                ControlFlow::Break(())
            }
        }
    }
}
