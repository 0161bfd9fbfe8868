//! Per-key locks, so that a plugin that hangs on one volume, claim or resource does not block the others.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
};

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// A map of locks that each admit `HOLDERS` concurrent holders. Unused locks are freed.
#[derive(Debug, Default)]
pub struct KeyedMutex<K, const HOLDERS: usize = 1>(parking_lot::Mutex<BTreeMap<K, Weak<Semaphore>>>);

impl<K: Ord, const HOLDERS: usize> KeyedMutex<K, HOLDERS> {
    /// Acquires the lock for `key`.
    pub async fn lock(&self, key: K) -> OwnedSemaphorePermit {
        self.acquire(key, 1).await
    }

    /// Acquires the lock for `key` as its only holder.
    pub async fn lock_exclusive(&self, key: K) -> OwnedSemaphorePermit {
        self.acquire(key, u32::try_from(HOLDERS).expect("the number of holders is small")).await
    }

    async fn acquire(&self, key: K, permits: u32) -> OwnedSemaphorePermit {
        let lock = {
            let mut locks = self.0.lock();
            locks.retain(|_, lock| lock.strong_count() > 0);
            locks.get(&key).and_then(Weak::upgrade).unwrap_or_else(|| {
                let lock = Arc::new(Semaphore::new(HOLDERS));
                locks.insert(key, Arc::downgrade(&lock));
                lock
            })
        };
        lock.acquire_many_owned(permits).await.expect("the semaphore is never closed")
    }
}
