//! An LRU cache.
//!
//! What was used lately, such as clients with their connections, and no more of it than a bound says.

use std::{collections::HashMap, hash::Hash};

use parking_lot::Mutex;

/// Values by key. Whoever was used longest ago makes room.
pub(crate) struct Recent<K, V> {
    count_max: usize,
    known: Mutex<Lru<K, V>>,
}

struct Lru<K, V> {
    values: HashMap<K, (u64, V)>,
    /// Counts uses.
    uses: u64,
}

impl<K: Eq + Hash + Clone, V: Clone> Recent<K, V> {
    /// For at most so many values.
    pub(crate) fn new(count_max: usize) -> Self {
        Self { count_max, known: Mutex::new(Lru { values: HashMap::new(), uses: 0 }) }
    }

    /// The value of a key, made when there is none.
    pub(crate) fn get<E>(&self, key: &K, make: impl FnOnce() -> Result<V, E>) -> Result<V, E> {
        let mut known = self.known.lock();
        known.uses += 1;
        let now = known.uses;
        if let Some((used, value)) = known.values.get_mut(key) {
            *used = now;
            return Ok(value.clone());
        }
        // Others do not wait while it is made.
        drop(known);
        let value = make()?;
        let mut known = self.known.lock();
        if known.values.len() >= self.count_max {
            let oldest = known.values.iter().min_by_key(|(_, (used, _))| *used).map(|(key, _)| key.clone());
            oldest.map(|key| known.values.remove(&key));
        }
        known.values.insert(key.clone(), (now, value.clone()));
        Ok(value)
    }

    /// Forgets all.
    pub(crate) fn clear(&self) {
        self.known.lock().values.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_used_longest_ago_makes_room() {
        let recent = Recent::new(2);
        let made = |key: u32| recent.get(&key, || Ok::<_, ()>(std::sync::Arc::new(()))).unwrap();
        let (first, second) = (made(1), made(2));
        assert!(std::sync::Arc::ptr_eq(&first, &made(1)));
        made(3);
        assert!(std::sync::Arc::ptr_eq(&first, &made(1)));
        assert!(!std::sync::Arc::ptr_eq(&second, &made(2)));
        assert_eq!(recent.known.lock().values.len(), 2);
    }
}
