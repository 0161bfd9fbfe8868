//! Runs work that would block the async runtime.

use std::sync::Arc;

use api::Status;
use tokio::sync::Semaphore;

use crate::limits;

/// A concurrency limit for blocking tasks, shared between clones.
#[derive(Clone)]
pub(crate) struct Threads(Arc<Semaphore>);

impl Threads {
    pub(crate) fn new() -> Self {
        Self(Arc::new(Semaphore::new(limits::THREADS_MAX)))
    }

    /// Runs `work` on a blocking thread. Once started, it holds its permit until it finishes, even if the
    /// caller is canceled.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, Status> {
        let turn = self.0.clone().acquire_owned().await.map_err(Status::internal)?;
        let working = tokio::task::spawn_blocking(move || {
            let _turn = turn;
            work()
        });
        working.await.map_err(Status::internal)
    }
}
