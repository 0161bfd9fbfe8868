//! Keeps a starting member from answering out of an empty or outdated state (invariant S11).
//!
//! A member that joins starts with no data. A member that restarts lacks the end of its own log, and
//! everything that was written while it was down, including changes to users and roles. A member is therefore
//! *ready* only after its first linearizable read, which proves that it has applied every write that was
//! acknowledged before it started. Until then, requests that would use the local state wait.
//!
//! As in etcd, a member stays ready if it later loses its quorum, and continues to serve serializable reads
//! and watches.

use store_client::{Error, Outage};
use tokio::sync::watch;
use tokio::time::timeout;

use super::Handle;
use crate::limits::READY_TIMEOUT;

/// Whether the member is ready.
#[derive(Default)]
pub(super) struct State(watch::Sender<bool>);

impl Handle {
    /// Whether this member has caught up with its cluster since it started.
    pub fn is_ready(&self) -> bool {
        *self.shared.readiness.0.borrow()
    }

    /// Waits until this member has caught up with its cluster, which needs a quorum. Before that, even
    /// serializable reads and watches wait, and fail with [`Outage::NotReady`] after five seconds.
    /// Cancel-safe.
    ///
    /// # Errors
    ///
    /// [`Outage::Stopped`] if the member stops first.
    pub async fn ready(&self) -> Result<(), Error> {
        let mut readiness = self.shared.readiness.0.subscribe();
        self.until_stopped(async { readiness.wait_for(|is_ready| *is_ready).await.is_ok() }).await.map(drop)
    }

    /// Like [`ready`](Self::ready), but fails after [`READY_TIMEOUT`].
    pub(crate) async fn require_ready(&self) -> Result<(), Error> {
        if self.is_ready() {
            return Ok(());
        }
        // Boxed so that the wait does not inflate the future of every request.
        let waited = Box::pin(timeout(READY_TIMEOUT, self.ready())).await;
        waited.unwrap_or(Err(Error::Outage(Outage::NotReady)))
    }

    /// Records that a linearizable read has succeeded.
    pub(super) fn set_ready(&self) {
        if !self.is_ready() {
            self.shared.readiness.0.send_replace(true);
        }
    }
}
