//! Work that takes too long for the threads that serve.

use std::sync::Arc;

use api::Status;
use tokio::sync::Semaphore;

use crate::limits;

/// A few threads, which work waits for in turn. Clones share them.
#[derive(Clone)]
pub(crate) struct Threads(Arc<Semaphore>);

impl Threads {
    pub(crate) fn new() -> Self {
        Self(Arc::new(Semaphore::new(limits::THREADS_MAX)))
    }

    /// Work that has begun keeps its turn to its end, also when nobody waits for it any more.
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
