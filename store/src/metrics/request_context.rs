//! Per-request context: wait times and response memory reservations.
//!
//! The context is a task-local of the request's task, so lower layers can update it without access to the
//! request. Outside a request, such as in background tasks, nothing is recorded.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::OwnedSemaphorePermit;
use tracing::Instrument;

/// A stage in which a request waits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// Waiting for the read index to be obtained and applied, for a linearizable read.
    ReadIndex,
    /// Waiting for a command to be committed and applied.
    Propose,
    /// Waiting for a database read.
    Read,
}

/// The wait times and memory reservations of one request.
#[derive(Debug, Default)]
pub struct RequestContext {
    waited: Mutex<WaitTimes>,
    /// Memory reserved for the response, released when the request completes.
    memory: Mutex<Vec<OwnedSemaphorePermit>>,
}

/// How long a request has waited.
#[derive(Clone, Copy, Debug, Default)]
pub struct WaitTimes {
    /// Time in [`Stage::ReadIndex`].
    pub read_index: Duration,
    /// Time in [`Stage::Propose`].
    pub propose: Duration,
    /// The start and end time of the last proposal.
    pub proposed: Option<(Instant, Instant)>,
    /// Time in [`Stage::Read`].
    pub read: Duration,
}

impl RequestContext {
    /// How long the request has waited so far.
    pub fn waited(&self) -> WaitTimes {
        *self.waited.lock()
    }

    fn add(&self, stage: Stage, begin: Instant) {
        let end = Instant::now();
        let took = end.saturating_duration_since(begin);
        let mut waited = self.waited.lock();
        match stage {
            Stage::ReadIndex => waited.read_index += took,
            Stage::Read => waited.read += took,
            Stage::Propose => {
                waited.propose += took;
                waited.proposed = Some((begin, end));
            }
        }
    }
}

tokio::task_local! {
    static CONTEXT: Arc<RequestContext>;
}

/// Runs a request with the given context.
pub async fn in_context<T>(context: Arc<RequestContext>, request: impl Future<Output = T>) -> T {
    CONTEXT.scope(context, request).await
}

/// Awaits a future and records its duration in the context. Callers should pin large futures to avoid moving
/// them into this one.
pub async fn timed<T>(stage: Stage, wait: impl Future<Output = T>) -> T {
    let begin = Instant::now();
    let span = tracing::debug_span!("wait", ?stage);
    // Even a disabled span adds overhead to each poll.
    let done = if span.is_disabled() { wait.await } else { wait.instrument(span).await };
    let _outside_of_a_request = CONTEXT.try_with(|context| context.add(stage, begin));
    done
}

/// Keeps memory reserved until the request completes. Outside a request, it is released immediately.
pub fn hold(permit: Option<OwnedSemaphorePermit>) {
    if let Some(permit) = permit {
        let _outside_of_a_request = CONTEXT.try_with(|context| context.memory.lock().push(permit));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn response_memory_is_released_with_the_request() {
        let free = Arc::new(tokio::sync::Semaphore::new(1));
        let permit = || free.clone().try_acquire_owned().ok();
        let context = Arc::new(RequestContext::default());
        in_context(context.clone(), async { hold(permit()) }).await;
        assert!(permit().is_none());
        drop(context);
        hold(permit());
        assert!(permit().is_some(), "released immediately outside a request");
    }

    #[tokio::test]
    async fn wait_times_are_recorded() {
        let context = Arc::new(RequestContext::default());
        assert_eq!(timed(Stage::Read, async { 1 }).await, 1, "outside of a request, too");
        let request = async {
            timed(Stage::Propose, tokio::task::yield_now()).await;
            timed(Stage::Read, tokio::task::yield_now()).await;
        };
        in_context(context.clone(), request).await;
        let waited = context.waited();
        assert!(waited.propose > Duration::ZERO && waited.read > Duration::ZERO);
        assert_eq!((waited.read_index, waited.proposed.is_some()), (Duration::ZERO, true));
    }
}
