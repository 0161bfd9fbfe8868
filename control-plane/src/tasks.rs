//! The tasks of a server. If one ends, all do.

use std::sync::Arc;

use futures::future::BoxFuture;
use tokio::task::JoinSet;
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::Error;

/// Dropping this aborts all tasks, and cancels [`stop`](Self::stop) once they are gone. In that order nothing says goodbye: no leader
/// releases its Lease, and the others see what they would see of a killed process.
pub(crate) struct Tasks {
    running: JoinSet<(&'static str, Result<(), Error>)>,
    /// Asks the tasks to stop in order, and ends what they have spawned.
    pub(crate) stop: CancellationToken,
    stop_with_last: Arc<DropGuard>,
    /// Cancelled when the first task has ended.
    pub(crate) has_ended: CancellationToken,
}

impl Tasks {
    pub(crate) fn new() -> Self {
        let stop = CancellationToken::new();
        let stop_with_last = Arc::new(stop.clone().drop_guard());
        Self { running: JoinSet::new(), stop, stop_with_last, has_ended: CancellationToken::new() }
    }

    /// Runs a task that is to end only after `stop`.
    pub(crate) fn spawn(&mut self, name: &'static str, task: BoxFuture<'static, Result<(), Error>>) {
        let guards = (self.stop_with_last.clone(), self.has_ended.clone().drop_guard());
        self.running.spawn(async move {
            let _guards = guards;
            (name, task.await)
        });
    }

    /// Waits for `shutdown` or the end of a task, then stops all in order. Returns the first error.
    pub(crate) async fn run(mut self, shutdown: CancellationToken) -> Result<(), Error> {
        const PANICKED: &str = "a task that panicked";
        let first = tokio::select! {
            () = shutdown.cancelled() => None,
            ended = self.running.join_next() => ended,
        };
        self.stop.cancel();
        let mut result = match first {
            None => Ok(()),
            Some(Ok((name, Ok(())))) => Err(Error::Ended(name)),
            Some(Ok((_, failed))) => failed,
            Some(Err(_)) => Err(Error::Ended(PANICKED)),
        };
        while let Some(ended) = self.running.join_next().await {
            result = result.and(ended.map_or(Err(Error::Ended(PANICKED)), |(_, ended)| ended));
        }
        result
    }
}
