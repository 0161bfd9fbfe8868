//! Keeps heavy requests from blocking the async worker threads (invariant C5).
//!
//! A request starts as a normal task and calls [`report_size`] when it encounters a large body or stored object. It
//! then waits for a permit from its namespace's queue, and is polled with `block_in_place`, which moves the
//! thread's other tasks elsewhere. It remains the same future, so a disconnect or timeout cancels it at the
//! next [`checkpoint`].

use std::{
    cell::Cell,
    future::poll_fn,
    hash::{BuildHasher, RandomState},
    task::Poll,
};

use futures::FutureExt as _;
use tokio::{
    runtime::{Handle, RuntimeFlavor},
    sync::Semaphore,
};

use crate::limits;

tokio::task_local! {
    static LOAD: Load;
}

/// The load reported by the current request.
#[derive(Default)]
struct Load {
    bytes: Cell<usize>,
    calls_webhook: Cell<bool>,
}

/// A server's queues for expensive requests.
pub struct Queues {
    turns: [Semaphore; limits::HEAVY_QUEUES],
    webhook_places: [Semaphore; limits::HEAVY_QUEUES],
    hasher: RandomState,
}

impl Default for Queues {
    fn default() -> Self {
        let turns = std::array::from_fn(|_| Semaphore::new(limits::HEAVY_REQUESTS_PER_QUEUE));
        let webhook_places = std::array::from_fn(|_| Semaphore::new(limits::HEAVY_WEBHOOK_PLACES));
        Self { turns, webhook_places, hasher: RandomState::new() }
    }
}

impl Queues {
    /// Runs a request. `namespace` is empty for cluster-scoped requests. Cancel-safe if the request is.
    pub async fn run<F: Future + Unpin>(&self, namespace: &str, mut request: F) -> F::Output {
        let work = async {
            let while_light = poll_fn(|context| match request.poll_unpin(context) {
                Poll::Pending if is_heavy() => Poll::Ready(None),
                polled => polled.map(Some),
            });
            if let Some(outcome) = while_light.await {
                return outcome;
            }
            let queue = self.hasher.hash_one(namespace) as usize % self.turns.len();
            let (mut turn, mut places) = (self.turns[queue].acquire().await.ok(), None);
            let has_threads = Handle::current().runtime_flavor() == RuntimeFlavor::MultiThread;
            let while_heavy = poll_fn(|context| {
                let polled = match has_threads {
                    true => tokio::task::block_in_place(|| request.poll_unpin(context)),
                    false => request.poll_unpin(context),
                };
                // A request that exchanges its concurrency permit for webhook wait slots keeps them until it
                // completes. Reacquiring the permit could make it wait while holding a lock.
                if LOAD.with(|load| load.calls_webhook.take()) && places.is_none() {
                    let count =
                        LOAD.with(|load| load.bytes.get()).div_ceil(limits::HEAVY_WEBHOOK_PLACE_BYTES);
                    places = self.webhook_places[queue]
                        .try_acquire_many(u32::try_from(count).unwrap_or(u32::MAX))
                        .ok();
                    drop(turn.take_if(|_| places.is_some()));
                }
                polled
            });
            while_heavy.await
        };
        LOAD.scope(Load::default(), work).await
    }
}

/// Reports that the current request is about to process `bytes` bytes. Does nothing outside [`Queues::run`].
pub async fn report_size(bytes: usize) {
    _ = LOAD.try_with(|load| load.bytes.set(load.bytes.get().max(bytes)));
    checkpoint().await;
}

/// Lets a heavy request release its permit before calling a webhook. The webhook may be slow, or may itself
/// write a large object, and thus need a permit, before responding.
pub(crate) fn before_webhook() {
    _ = LOAD.try_with(|load| load.calls_webhook.set(true));
}

/// Yields in a heavy request, so that it can be canceled here.
pub async fn checkpoint() {
    let mut yields = is_heavy();
    let once = poll_fn(|context| {
        if std::mem::take(&mut yields) {
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        Poll::Ready(())
    });
    once.await;
}

fn is_heavy() -> bool {
    LOAD.try_with(|load| load.bytes.get() >= limits::HEAVY_BYTES).unwrap_or(false)
}

#[cfg(test)]
mod tests {
    use std::{pin::pin, sync::mpsc, time::Duration};

    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn a_heavy_request_does_not_hold_the_only_thread() {
        let (send, receive) = mpsc::channel();
        let request = async move {
            report_size(limits::HEAVY_BYTES).await;
            tokio::spawn(async move { send.send(()) });
            receive.recv_timeout(Duration::from_secs(60))
        };
        tokio::spawn(async { Queues::default().run("a", pin!(request)).await }).await.unwrap().unwrap();
    }

    #[tokio::test]
    async fn heavy_requests_take_turns_and_light_ones_do_not_wait() {
        let (queues, begun) = (Queues::default(), Cell::new(0));
        let request = |bytes: usize| {
            let begun = &begun;
            let work = async move {
                report_size(bytes).await;
                begun.set(begun.get() + 1);
                std::future::pending::<()>().await;
            };
            Box::pin(queues.run("a", Box::pin(work)))
        };
        let mut all: Vec<_> =
            (0..=limits::HEAVY_REQUESTS_PER_QUEUE).map(|_| request(limits::HEAVY_BYTES)).collect();
        all.push(request(1));
        all.iter_mut().for_each(|one| assert!(one.now_or_never().is_none()));
        assert_eq!(begun.get(), limits::HEAVY_REQUESTS_PER_QUEUE + 1);
        // The first request's client disconnects.
        drop(all.remove(0));
        all.iter_mut().for_each(|one| assert!(one.now_or_never().is_none()));
        assert_eq!(begun.get(), limits::HEAVY_REQUESTS_PER_QUEUE + 2);
    }

    #[tokio::test]
    async fn requests_waiting_for_a_webhook_yield_their_turn_up_to_a_limit() {
        let (queues, begun) = (Queues::default(), Cell::new(0));
        let request = || async {
            report_size(4 * limits::HEAVY_WEBHOOK_PLACE_BYTES).await;
            begun.set(begun.get() + 1);
            before_webhook();
            std::future::pending::<()>().await;
        };
        let mut all: Vec<_> = (0..20).map(|_| Box::pin(queues.run("a", Box::pin(request())))).collect();
        all.iter_mut().for_each(|one| assert!(one.now_or_never().is_none()));
        assert_eq!(begun.get(), limits::HEAVY_REQUESTS_PER_QUEUE + limits::HEAVY_WEBHOOK_PLACES / 4);
    }
}
