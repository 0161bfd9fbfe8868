//! An LRU cache.
//!
//! Holds a bounded number of recently used values, such as HTTP clients.

use std::{collections::HashMap, hash::Hash};

use parking_lot::Mutex;

/// A bounded map that evicts the least recently used entry.
pub(crate) struct LruCache<K, V> {
    count_max: usize,
    known: Mutex<Lru<K, V>>,
}

struct Lru<K, V> {
    values: HashMap<K, (u64, V)>,
    /// A logical clock, incremented on each access.
    uses: u64,
}

impl<K: Eq + Hash + Clone, V: Clone> LruCache<K, V> {
    /// Creates a cache with at most `count_max` entries.
    pub(crate) fn new(count_max: usize) -> Self {
        Self { count_max, known: Mutex::new(Lru { values: HashMap::new(), uses: 0 }) }
    }

    /// Returns the value for `key`, calling `build` on a miss.
    pub(crate) fn get<E>(&self, key: &K, build: impl FnOnce() -> Result<V, E>) -> Result<V, E> {
        if let Some(value) = self.find(key) {
            return Ok(value);
        }
        let value = build()?;
        self.insert(key.clone(), value.clone());
        Ok(value)
    }

    /// Returns the value for `key`, if there is one.
    pub(crate) fn find(&self, key: &K) -> Option<V> {
        let known = &mut *self.known.lock();
        known.uses += 1;
        let (used, value) = known.values.get_mut(key)?;
        *used = known.uses;
        Some(value.clone())
    }

    /// Adds or replaces an entry.
    pub(crate) fn insert(&self, key: K, value: V) {
        let known = &mut *self.known.lock();
        if known.values.len() >= self.count_max && !known.values.contains_key(&key) {
            let oldest = known.values.iter().min_by_key(|(_, (used, _))| *used).map(|(key, _)| key.clone());
            oldest.map(|key| known.values.remove(&key));
        }
        known.uses += 1;
        known.values.insert(key, (known.uses, value));
    }

    /// Removes one entry.
    pub(crate) fn remove(&self, key: &K) {
        self.known.lock().values.remove(key);
    }

    /// Removes all entries.
    pub(crate) fn clear(&self) {
        self.known.lock().values.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_least_recently_used_entry_is_evicted() {
        let recent = LruCache::new(2);
        let created = |key: u32| recent.get(&key, || Ok::<_, ()>(std::sync::Arc::new(()))).unwrap();
        let (first, second) = (created(1), created(2));
        assert!(std::sync::Arc::ptr_eq(&first, &created(1)));
        created(3);
        assert!(std::sync::Arc::ptr_eq(&first, &created(1)));
        assert!(!std::sync::Arc::ptr_eq(&second, &created(2)));
        assert_eq!(recent.known.lock().values.len(), 2);
    }
}
