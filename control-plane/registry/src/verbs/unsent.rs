//! The initial objects or replayed changes that a watch has yet to send.
//!
//! They are shared with the cache at first, but the watch keeps them in memory after the cache has moved on. A
//! watch is not polled while its client does not read, so a task discards them.

use std::{
    collections::VecDeque,
    sync::{Arc, Weak},
};

use parking_lot::Mutex;

use crate::limits;

/// The items, or `None` once they have been discarded.
type Items<T> = Mutex<Option<VecDeque<T>>>;

/// A queue that is discarded if nothing is taken from it for [`limits::WATCH_STALL_PERIOD`].
pub(super) struct Unsent<T>(Option<Arc<Items<T>>>);

impl<T: Send + 'static> Unsent<T> {
    pub(super) fn new(items: VecDeque<T>, size: impl Fn(&T) -> usize) -> Self {
        if items.is_empty() {
            return Self(None);
        }
        let (count, bytes) = (items.len(), items.iter().map(size).sum::<usize>());
        let items = Arc::new(Mutex::new(Some(items)));
        if bytes > limits::WATCH_STALL_BYTES_MAX {
            tasks::detach("stalled watch check", discard_when_stalled(Arc::downgrade(&items), count));
        }
        Self(Some(items))
    }

    /// Takes the next item, or returns `Some(None)` if it was discarded.
    pub(super) fn pop(&mut self) -> Option<Option<T>> {
        let Some(item) = self.0.as_ref()?.lock().as_mut().map(VecDeque::pop_front) else { return Some(None) };
        if item.is_none() {
            self.0 = None;
        }
        item.map(Some)
    }
}

async fn discard_when_stalled<T>(items: Weak<Items<T>>, mut count: usize) {
    loop {
        tokio::time::sleep(limits::WATCH_STALL_PERIOD).await;
        let Some(shared) = items.upgrade() else { return };
        let mut unsent = shared.lock();
        match unsent.as_ref().map(VecDeque::len) {
            Some(left) if left < count => count = left,
            Some(_) | None => {
                *unsent = None;
                return;
            }
        }
    }
}
