//! A server's tasks. If one exits, all are stopped.

use std::sync::Arc;

use futures::future::BoxFuture;
use tokio::{
    task::{AbortHandle, JoinSet},
    time::{Instant, timeout, timeout_at},
};
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::{
    Error,
    limits::{ABORT_TIMEOUT, STOP_TIMEOUT},
};

const PANICKED: &str = "a task that panicked";

/// Dropping this aborts all tasks and cancels [`stop`](Self::stop) only after they are gone. This order skips
/// graceful shutdown: no leader releases its Lease, so peers observe the equivalent of a killed process.
pub(crate) struct Tasks {
    running: JoinSet<(&'static str, Result<(), Error>)>,
    names: Vec<(&'static str, AbortHandle)>,
    /// Signals the tasks, and everything they spawned, to shut down gracefully.
    pub(crate) stop: CancellationToken,
    stop_with_last: Arc<DropGuard>,
    /// Canceled when the first task exits.
    pub(crate) has_ended: CancellationToken,
}

impl Tasks {
    pub(crate) fn new() -> Self {
        let stop = CancellationToken::new();
        let stop_with_last = Arc::new(stop.clone().drop_guard());
        Self {
            running: JoinSet::new(),
            names: Vec::new(),
            stop,
            stop_with_last,
            has_ended: CancellationToken::new(),
        }
    }

    /// Spawns a task that is expected to run until `stop` is canceled.
    pub(crate) fn spawn(&mut self, name: &'static str, task: BoxFuture<'static, Result<(), Error>>) {
        let guards = (self.stop_with_last.clone(), self.has_ended.clone().drop_guard());
        let handle = self.running.spawn(async move {
            let _guards = guards;
            (name, task.await)
        });
        self.names.push((name, handle));
    }

    /// Stops all tasks gracefully. Returns the first error.
    pub(crate) async fn shut_down(self) -> Result<(), Error> {
        self.finish(Ok(())).await
    }

    /// Waits for `shutdown` or for a task to exit, then stops all tasks gracefully. Returns the first error.
    pub(crate) async fn run(mut self, shutdown: CancellationToken) -> Result<(), Error> {
        let first = tokio::select! {
            () = shutdown.cancelled() => None,
            ended = self.running.join_next() => ended,
        };
        let result = match first {
            None => Ok(()),
            Some(Ok((name, Ok(())))) => Err(Error::Ended(name)),
            Some(Ok((_, failed))) => failed,
            Some(Err(_)) => Err(Error::Ended(PANICKED)),
        };
        self.finish(result).await
    }

    /// Cancels `stop`, and aborts the tasks that are still running after [`STOP_TIMEOUT`].
    async fn finish(mut self, mut result: Result<(), Error>) -> Result<(), Error> {
        self.stop.cancel();
        let deadline = Instant::now() + STOP_TIMEOUT;
        while let Ok(next) = timeout_at(deadline, self.running.join_next()).await {
            let Some(ended) = next else { return result };
            result = result.and(ended.map_or(Err(Error::Ended(PANICKED)), |(_, ended)| ended));
        }
        let tasks =
            self.names.iter().filter(|(_, task)| !task.is_finished()).map(|(name, _)| *name).collect();
        _ = timeout(ABORT_TIMEOUT, self.running.shutdown()).await;
        result.and(Err(Error::StopTimeout { tasks }))
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_task_that_ignores_the_stop_is_aborted_and_named() {
        let (mut tasks, released) = (Tasks::new(), CancellationToken::new());
        let resource = released.clone().drop_guard();
        tasks.spawn("prompt", tasks.stop.clone().cancelled_owned().map(Ok).boxed());
        tasks.spawn("stuck", std::future::pending::<()>().map(move |()| drop(resource)).map(Ok).boxed());
        let result = tasks.shut_down().await;
        assert!(matches!(result, Err(Error::StopTimeout { tasks }) if tasks == ["stuck"]));
        assert!(released.is_cancelled());
    }
}
