//! The cache of webhook responses.
//!
//! Answers of a webhook, kept for a while: clients bring the same token, and ask for the same things, again and again.

use std::{
    collections::HashMap,
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use sha2::{Digest as _, Sha256};
use tokio::sync::OnceCell;

/// An answer and when it expires; empty while the webhook is being asked.
type Entry<V> = Arc<OnceCell<(V, Instant)>>;

/// Answers by the digest of their question, which may hold a token and is not kept.
pub(crate) struct Cache<V> {
    count_max: usize,
    entries: Mutex<HashMap<[u8; 32], Entry<V>>>,
}

impl<V: Clone> Cache<V> {
    /// For at most so many answers.
    pub(crate) fn new(count_max: usize) -> Self {
        Self { count_max, entries: Mutex::default() }
    }

    /// The answer that is known at `now`, or else that of `ask`, which also says how long it holds. Of callers with the same question, one asks
    /// at a time. `timeout` covers the wait for the others too. Failures are not kept.
    pub(crate) async fn get(
        &self,
        question: &[u8],
        now: Instant,
        timeout: Duration,
        ask: impl Future<Output = Result<(V, Duration), String>>,
    ) -> Result<V, String> {
        let entry = self.entry(Sha256::digest(question).into(), now);
        let ask = || async { ask.await.map(|(answer, ttl)| (answer, now + ttl)) };
        let answered = tokio::time::timeout(timeout, entry.get_or_try_init(ask)).await;
        answered.map_err(|_| "context deadline exceeded")?.map(|(answer, _)| answer.clone())
    }

    fn entry(&self, key: [u8; 32], now: Instant) -> Entry<V> {
        let is_expired = |entry: &Entry<V>| entry.get().is_some_and(|(_, until)| *until <= now);
        let mut entries = self.entries.lock();
        if let Some(entry) = entries.get(&key).filter(|entry| !is_expired(entry)) {
            return Arc::clone(entry);
        }
        if entries.len() >= self.count_max {
            // A quarter goes at least, so that this is rare. What is still needed is asked for again.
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

    async fn says(answer: u32) -> Result<(u32, Duration), String> {
        tokio::task::yield_now().await;
        Ok((answer, TTL))
    }

    #[tokio::test]
    async fn an_answer_is_shared_until_it_expires_and_a_failure_is_not() {
        let (cache, now) = (Cache::new(8), Instant::now());
        assert_eq!(cache.get(b"a", now, TTL, async { Err("down".into()) }).await, Err("down".into()));
        assert!(cache.get(b"a", now, Duration::ZERO, std::future::pending()).await.is_err());
        let together =
            futures::future::join(cache.get(b"a", now, TTL, says(1)), cache.get(b"a", now, TTL, says(2)));
        assert_eq!(together.await, (Ok(1), Ok(1)));
        assert_eq!(cache.get(b"a", now + TTL / 2, TTL, says(3)).await, Ok(1));
        assert_eq!(cache.get(b"b", now, TTL, says(4)).await, Ok(4));
        assert_eq!(cache.get(b"a", now + TTL, TTL, says(5)).await, Ok(5));
    }

    #[tokio::test]
    async fn there_is_a_bound() {
        let cache = Cache::new(8);
        for number in 0..100_u32 {
            cache.get(&number.to_le_bytes(), Instant::now(), TTL, says(number)).await.unwrap();
            assert!(cache.entries.lock().len() <= 8);
        }
    }
}
