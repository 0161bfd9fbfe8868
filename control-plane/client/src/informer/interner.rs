//! Deduplicates equal parts of cached objects.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
};

use parking_lot::Mutex;

use crate::limits;

/// A bounded table of weak references to recently seen values. Use it with
/// [`share_with`](super::Informer::share_with) when objects with equal parts are not adjacent in name order,
/// for example when a ReplicaSet's pods have different zone labels.
pub struct Interner<T>(Mutex<BTreeMap<u64, Weak<T>>>);

impl<T> Default for Interner<T> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<T: PartialEq> Interner<T> {
    /// Replaces `value` with an equal one that was recently interned under the same `hash`.
    pub fn intern(&self, hash: u64, value: &mut Arc<T>) {
        let mut slots = self.0.lock();
        let slot = slots.entry(hash % limits::INTERNED_VALUES_MAX).or_default();
        match slot.upgrade() {
            Some(seen) if Arc::ptr_eq(&seen, value) || seen == *value => *value = seen,
            _ => *slot = Arc::downgrade(value),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_values_are_shared_and_colliding_values_are_not() {
        let interner = Interner::<char>::default();
        let [first, _, equal, colliding] = [(1, 'a'), (2, 'b'), (1, 'a'), (1, 'c')].map(|(hash, letter)| {
            let mut value = Arc::new(letter);
            interner.intern(hash, &mut value);
            value
        });
        assert!(Arc::ptr_eq(&first, &equal));
        assert_eq!((*colliding, Arc::strong_count(&colliding)), ('c', 1));
    }
}
