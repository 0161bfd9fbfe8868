//! The cache of webhook responses.
//!
//! Responses are cached with a TTL, because clients repeatedly send the same tokens and requests.

use std::{
    collections::HashMap,
    sync::{Arc, OnceLock},
    time::{Duration, Instant},
};

use futures::{
    FutureExt as _,
    future::{BoxFuture, Shared, WeakShared},
};
use parking_lot::Mutex;
use sha2::{Digest as _, Sha256};
use tokio::sync::Semaphore;

use crate::limits;

type Call<V, E> = BoxFuture<'static, Result<V, E>>;

/// Responses keyed by the digest of the request. The request may contain a token, so it is not stored.
pub(crate) struct Cache<V, E> {
    count_max: usize,
    entries: Mutex<HashMap<[u8; 32], Entry<V, E>>>,
    /// Limits the calls that continue without a caller, which unauthenticated clients can cause.
    detached: Arc<Semaphore>,
}

struct Entry<V, E> {
    /// The response and its expiry time. Empty unless the call has succeeded.
    response: Arc<OnceLock<(V, Instant)>>,
    call: Option<WeakShared<Call<V, E>>>,
}

impl<V: Clone + Send + Sync + 'static, E: Clone + Send + Sync + 'static> Cache<V, E> {
    /// Creates a cache with at most `count_max` entries.
    pub(crate) fn new(count_max: usize) -> Self {
        let detached = Arc::new(Semaphore::new(limits::WEBHOOK_CALLS_MAX));
        Self { count_max, entries: Mutex::default(), detached }
    }

    /// Returns the cached response if it is valid at `now`. Otherwise awaits `fetch`, which yields a response
    /// and its TTL, and must have a timeout. Concurrent callers share one call and its result, and the call
    /// continues if they leave. Errors are not cached.
    pub(crate) async fn get(
        &self,
        question: &[u8],
        now: Instant,
        fetch: impl Future<Output = Result<(V, Duration), E>> + Send + 'static,
    ) -> Result<V, E> {
        let key: [u8; 32] = Sha256::digest(question).into();
        let call = {
            let mut entries = self.entries.lock();
            let entry = entries.get(&key);
            if let Some(response) = entry.and_then(|entry| entry.response_at(now)) {
                return Ok(response.clone());
            }
            entry.and_then(Entry::running).unwrap_or_else(|| {
                let (entry, call) = self.start(now, fetch);
                self.make_room(&mut entries, now);
                entries.insert(key, entry);
                call
            })
        };
        call.await
    }

    fn start(
        &self,
        now: Instant,
        fetch: impl Future<Output = Result<(V, Duration), E>> + Send + 'static,
    ) -> (Entry<V, E>, Shared<Call<V, E>>) {
        let response = Arc::new(OnceLock::new());
        let stored = Arc::clone(&response);
        let store = move |(value, ttl): (V, Duration)| stored.get_or_init(|| (value, now + ttl)).0.clone();
        let call = fetch.map(|result| result.map(store)).boxed().shared();
        if let Ok(permit) = Arc::clone(&self.detached).try_acquire_owned() {
            tasks::detach("cached call", call.clone().map(|_| drop(permit)));
        }
        (Entry { response, call: call.downgrade() }, call)
    }

    fn make_room(&self, entries: &mut HashMap<[u8; 32], Entry<V, E>>, now: Instant) {
        if entries.len() < self.count_max {
            return;
        }
        // Evict at least a quarter of the entries, so that eviction is rare. An evicted response that is
        // still needed is fetched again.
        let mut kept = 0;
        entries.retain(|_, entry| {
            let is_live = entry.response_at(now).is_some() || entry.running().is_some();
            let stays = is_live && kept < self.count_max * 3 / 4;
            kept += usize::from(stays);
            stays
        });
    }
}

impl<V, E> Entry<V, E> {
    fn response_at(&self, now: Instant) -> Option<&V> {
        self.response.get().filter(|(_, until)| now < *until).map(|(response, _)| response)
    }

    fn running(&self) -> Option<Shared<Call<V, E>>> {
        self.call.as_ref()?.upgrade().filter(|call| call.peek().is_none())
    }
}

#[cfg(test)]
mod tests {
    use futures::future::join;

    use super::*;

    const TTL: Duration = Duration::from_secs(10);

    async fn respond(result: Result<u32, u32>) -> Result<(u32, Duration), u32> {
        tokio::task::yield_now().await;
        Ok((result?, TTL))
    }

    #[tokio::test]
    async fn responses_are_cached_until_expiry_and_errors_are_only_shared() {
        let (cache, now) = (Cache::new(8), Instant::now());
        for first in [Err(1), Ok(1)] {
            let together = join(cache.get(b"a", now, respond(first)), cache.get(b"a", now, respond(Ok(2))));
            assert_eq!(together.await, (first, first));
        }
        assert_eq!(cache.get(b"a", now + TTL / 2, respond(Ok(3))).await, Ok(1));
        assert_eq!(cache.get(b"b", now, respond(Ok(4))).await, Ok(4));
        assert_eq!(cache.get(b"a", now + TTL, respond(Ok(5))).await, Ok(5));
    }

    #[tokio::test]
    async fn a_call_continues_after_its_caller_has_left() {
        let (cache, now) = (Cache::new(8), Instant::now());
        assert!(cache.get(b"a", now, respond(Ok(1))).now_or_never().is_none());
        assert_eq!(cache.get(b"a", now, respond(Ok(2))).await, Ok(1));
    }

    #[tokio::test]
    async fn the_cache_is_bounded() {
        let cache = Cache::new(8);
        for number in 0..100_u32 {
            cache.get(&number.to_le_bytes(), Instant::now(), respond(Ok(number))).await.unwrap();
            assert!(cache.entries.lock().len() <= 8);
        }
    }
}
