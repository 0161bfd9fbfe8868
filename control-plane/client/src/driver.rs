//! The reconcile loop.
//!
//! Takes keys from a work queue, reconciles them and requeues them as needed.
//!
//! This module handles workers, backoff and logging, independent of the reconciled resource. Failures are
//! logged only here. Conflict and not-found errors are logged at debug level, since they only indicate a
//! stale cache.
//!
//! [`Controller`](crate::Controller) starts this loop.

use std::{sync::Arc, time::Duration};

use async_trait::async_trait;
use futures::future::BoxFuture;
use jiff::Timestamp;
use tasks::TaskSet;
use tokio_util::sync::CancellationToken;
use tracing::{debug, error, warn};

use crate::{
    Error, Informer, clock,
    error::chain,
    informer::Cached,
    limits,
    queue::{Key, Queue},
    refs,
};

/// When to reconcile a key again.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum After {
    /// Only when a watched object changes.
    Change,
    /// After this delay, or earlier if a watched object changes.
    Delay(Duration),
}

/// A level-triggered reconciler that drives the object identified by a key to its desired state.
#[async_trait]
pub trait Reconcile: Send + Sync + 'static {
    /// The work queue key.
    type Key: Key;

    /// Reconciles one key. On error, the key is requeued with backoff.
    async fn reconcile(&self, key: &Self::Key) -> Result<After, Error>;

    /// Returns the revision at which the key's object last changed. The initial sync handles the most
    /// recently changed objects first, because the previous leader is most likely to have left them
    /// unreconciled.
    fn last_change(&self, _key: &Self::Key) -> u64 {
        0
    }
}

/// The newest revision of an object and its children, for [`Reconcile::last_change`].
pub fn last_change<K: Cached, C: Cached>(object: Option<Arc<K>>, children: &Informer<C>) -> u64 {
    let Some(object) = object else { return 0 };
    let children = children.owned_by(object.meta().uid.as_deref().unwrap_or(""));
    children.iter().map(|child| refs::revision(child.meta())).fold(refs::revision(object.meta()), u64::max)
}

/// Requeues the key just after the time `at`.
pub fn after(at: Timestamp) -> After {
    let left = Duration::try_from(at.duration_since(clock::now())).unwrap_or_default();
    // Add a second to make sure that the time has passed.
    After::Delay(left + Duration::from_secs(1))
}

/// Runs `workers` workers until shutdown, then waits for in-flight reconciles.
pub(crate) async fn run<K: Key>(
    name: &'static str,
    controller: Arc<dyn Reconcile<Key = K>>,
    queue: Queue<K>,
    workers: usize,
    shutdown: CancellationToken,
) {
    queue.defer_waiting(|key| controller.last_change(key));
    let tasks: TaskSet = TaskSet::new();
    for _ in 0..workers.max(1) {
        tasks.spawn_essential_infallible(name, run_worker(name, controller.clone(), queue.clone()));
    }
    // Detect jumps of the wall clock. Most requeue delays are computed from timestamps in objects, so a jump
    // makes them wrong.
    let mut clock = clock::Reading::now();
    while shutdown.run_until_cancelled(tokio::time::sleep(limits::CLOCK_CHECK_PERIOD)).await.is_some() {
        if clock.detect_step() {
            queue.end_delays();
        }
    }
    queue.close();
    if !tasks.drain(limits::STEP_DOWN_TIMEOUT).await {
        warn!(controller = name, "workers did not finish in time and were stopped");
    }
}

async fn run_worker<K: Key>(name: &'static str, controller: Arc<dyn Reconcile<Key = K>>, queue: Queue<K>) {
    while let Some(key) = queue.next().await {
        // Run in a separate task, so that a panic on one key does not kill the worker.
        match tasks::spawn(name, pass(controller.clone(), key.clone())).await {
            Ok(outcome) => settle(name, &queue, &key, outcome),
            Err(failure) => {
                error!(controller = name, ?key, %failure, "reconcile ended abnormally");
                queue.retry(key.clone());
            }
        }
        queue.done(&key);
    }
}

fn pass<K: Key>(controller: Arc<dyn Reconcile<Key = K>>, key: K) -> BoxFuture<'static, Result<After, Error>> {
    Box::pin(async move { controller.reconcile(&key).await })
}

fn settle<K: Key>(name: &'static str, queue: &Queue<K>, key: &K, outcome: Result<After, Error>) {
    match outcome {
        Ok(after) => {
            queue.forget(key);
            if let After::Delay(delay) = after {
                queue.add_after(key.clone(), delay);
            }
        }
        Err(error) if error.is_conflict() || error.is_not_found() || error.is_namespace_terminating() => {
            debug!(controller = name, ?key, error = chain(&error), "requeuing");
            queue.retry(key.clone());
        }
        Err(error) => {
            warn!(controller = name, ?key, error = chain(&error), "reconcile failed; will try again");
            queue.retry(key.clone());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use tokio::sync::mpsc;

    use super::*;

    struct Flaky {
        calls: AtomicU32,
        done: mpsc::UnboundedSender<u32>,
    }

    #[async_trait]
    impl Reconcile for Flaky {
        type Key = u32;

        async fn reconcile(&self, key: &u32) -> Result<After, Error> {
            match self.calls.fetch_add(1, Ordering::SeqCst) {
                0 => Err(Error::internal("try", "it", "not yet")),
                1 => panic!("a bug"),
                2 => Ok(After::Delay(Duration::from_secs(5))),
                _ => {
                    self.done.send(*key).unwrap();
                    Ok(After::Change)
                }
            }
        }
    }

    struct Ranked(mpsc::UnboundedSender<u64>);

    #[async_trait]
    impl Reconcile for Ranked {
        type Key = u64;

        async fn reconcile(&self, key: &u64) -> Result<After, Error> {
            let _ = self.0.send(*key);
            Ok(After::Change)
        }

        fn last_change(&self, key: &u64) -> u64 {
            if *key == 70 { 1_000 } else { *key }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_first_pass_starts_with_the_latest_changes() {
        let ((done, mut finished), queue) = (mpsc::unbounded_channel(), Queue::default());
        (0..200_u64).rev().for_each(|key| queue.add(key));
        tokio::spawn(run("ranked", Arc::new(Ranked(done)), queue, 1, CancellationToken::new()));
        assert_eq!([finished.recv().await, finished.recv().await], [Some(70), Some(199)]);
    }

    #[tokio::test(start_paused = true)]
    async fn failures_panics_and_delays_requeue_the_key() {
        let (done, mut finished) = mpsc::unbounded_channel();
        let controller = Arc::new(Flaky { calls: AtomicU32::new(0), done });
        let (queue, shutdown) = (Queue::default(), CancellationToken::new());
        queue.add(7);
        let task = tokio::spawn(run("flaky", controller, queue, 2, shutdown.clone()));
        assert_eq!(finished.recv().await, Some(7));
        shutdown.cancel();
        task.await.unwrap();
    }
}
