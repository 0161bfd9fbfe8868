//! The cache of webhook responses.
//!
//! Responses are cached with a TTL, because clients repeatedly send the same tokens and requests.

use std::{
    collections::HashMap,
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use sha2::{Digest as _, Sha256};
use tokio::sync::OnceCell;

/// A response and its expiry time. Empty while the webhook call is in flight.
type Entry<V> = Arc<OnceCell<(V, Instant)>>;

/// Responses keyed by the digest of the request. The request may contain a token, so it is not stored.
pub(crate) struct Cache<V> {
    count_max: usize,
    entries: Mutex<HashMap<[u8; 32], Entry<V>>>,
}

impl<V: Clone> Cache<V> {
    /// Creates a cache with at most `count_max` entries.
    pub(crate) fn new(count_max: usize) -> Self {
        Self { count_max, entries: Mutex::default() }
    }

    /// Returns the cached response if it is valid at `now`. Otherwise awaits `fetch`, which yields a response
    /// and its TTL. Only one call per key runs at a time, and `timeout` includes waiting for other callers.
    /// Errors are not cached.
    pub(crate) async fn get(
        &self,
        question: &[u8],
        now: Instant,
        timeout: Duration,
        fetch: impl Future<Output = Result<(V, Duration), String>>,
    ) -> Result<V, String> {
        let entry = self.entry(Sha256::digest(question).into(), now);
        let fetch = || async { fetch.await.map(|(response, ttl)| (response, now + ttl)) };
        let result = tokio::time::timeout(timeout, entry.get_or_try_init(fetch)).await;
        result.map_err(|_| "context deadline exceeded")?.map(|(response, _)| response.clone())
    }

    fn entry(&self, key: [u8; 32], now: Instant) -> Entry<V> {
        let is_expired = |entry: &Entry<V>| entry.get().is_some_and(|(_, until)| *until <= now);
        let mut entries = self.entries.lock();
        if let Some(entry) = entries.get(&key).filter(|entry| !is_expired(entry)) {
            return Arc::clone(entry);
        }
        if entries.len() >= self.count_max {
            // Evict at least a quarter of the entries, so that eviction is rare. An evicted response that is
            // still needed is fetched again.
            let mut kept = 0;
            entries.retain(|_, entry| {
                let stays = !is_expired(entry) && kept < self.count_max * 3 / 4;
                kept += usize::from(stays);
                stays
            });
        }
        let entry = Entry::<V>::default();
        entries.insert(key, Arc::clone(&entry));
        entry
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TTL: Duration = Duration::from_secs(10);

    async fn respond(response: u32) -> Result<(u32, Duration), String> {
        tokio::task::yield_now().await;
        Ok((response, TTL))
    }

    #[tokio::test]
    async fn responses_are_cached_until_expiry_and_errors_are_not() {
        let (cache, now) = (Cache::new(8), Instant::now());
        assert_eq!(cache.get(b"a", now, TTL, async { Err("down".into()) }).await, Err("down".into()));
        assert!(cache.get(b"a", now, Duration::ZERO, std::future::pending()).await.is_err());
        let together = futures::future::join(
            cache.get(b"a", now, TTL, respond(1)),
            cache.get(b"a", now, TTL, respond(2)),
        );
        assert_eq!(together.await, (Ok(1), Ok(1)));
        assert_eq!(cache.get(b"a", now + TTL / 2, TTL, respond(3)).await, Ok(1));
        assert_eq!(cache.get(b"b", now, TTL, respond(4)).await, Ok(4));
        assert_eq!(cache.get(b"a", now + TTL, TTL, respond(5)).await, Ok(5));
    }

    #[tokio::test]
    async fn the_cache_is_bounded() {
        let cache = Cache::new(8);
        for number in 0..100_u32 {
            cache.get(&number.to_le_bytes(), Instant::now(), TTL, respond(number)).await.unwrap();
            assert!(cache.entries.lock().len() <= 8);
        }
    }
}
