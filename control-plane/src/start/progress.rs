//! Tracks what a starting server is waiting for, logs it, and enforces the start timeout.

use std::{fmt, sync::Arc, time::Duration};

use futures::future::BoxFuture;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::{
    Error,
    limits::{START_LOG_INTERVAL, START_TIMEOUT},
};

/// What a starting server is waiting for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum StartStage {
    /// The server is contacting other servers to join or form a cluster.
    #[default]
    Join,
    /// The store member is opening its data and identifying its cluster.
    Store,
    /// The store needs a leader, which requires a majority of its members.
    Quorum,
    /// The builder's CustomResourceDefinitions are being installed.
    Crds,
    /// The API server is loading its caches and access rules.
    Api,
}

impl fmt::Display for StartStage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Join => "the other servers to accept this server",
            Self::Store => "the store to open its data and identify its cluster",
            Self::Quorum => "a quorum of the store's members",
            Self::Crds => "the CustomResourceDefinitions to be established",
            Self::Api => "the API server to load its caches from the store",
        })
    }
}

/// A server's current startup stage.
#[derive(Clone, Default)]
pub(crate) struct Progress(Arc<Mutex<StartStage>>);

impl Progress {
    pub(crate) fn enter(&self, stage: StartStage) {
        *self.0.lock() = stage;
    }

    fn stage(&self) -> StartStage {
        *self.0.lock()
    }

    /// Logs the stage periodically until `work` completes.
    pub(crate) async fn log_during<T>(&self, mut work: BoxFuture<'_, T>) -> T {
        loop {
            if let Ok(output) = tokio::time::timeout(START_LOG_INTERVAL, &mut work).await {
                return output;
            }
            tracing::warn!("the server is not ready: waiting for {}", self.stage());
        }
    }
}

/// The startup timeout. `None` means no limit.
#[derive(Clone, Copy)]
pub(crate) struct Timeout(pub(crate) Option<Duration>);

impl Default for Timeout {
    fn default() -> Self {
        Self(Some(START_TIMEOUT))
    }
}

impl Timeout {
    pub(crate) fn begin(self) -> Deadline {
        Deadline { started: Instant::now(), timeout: self.0 }
    }
}

/// A running [`Timeout`], shared by all stages.
#[derive(Clone, Copy)]
pub(crate) struct Deadline {
    started: Instant,
    timeout: Option<Duration>,
}

impl Deadline {
    /// Cancels `work` at the deadline, and reports the stage that it had reached.
    pub(crate) async fn enforce<T>(
        self,
        progress: &Progress,
        work: BoxFuture<'_, Result<T, Error>>,
    ) -> Result<T, Error> {
        let Some(timeout) = self.timeout else { return work.await };
        let result = tokio::time::timeout(timeout.saturating_sub(self.started.elapsed()), work).await;
        result.unwrap_or_else(|_| Err(Error::StartTimeout { stage: progress.stage(), timeout }))
    }
}
