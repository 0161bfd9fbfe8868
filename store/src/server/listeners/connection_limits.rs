//! Limits the number of connections and prevents idle connections from locking out new clients.
//!
//! At the limit, a new connection evicts the oldest one that has not sent a request. If there is none, the
//! new connection is refused.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;

use crate::limits::SLOT_TIMEOUT;

/// A connection limit shared by a group of listeners.
pub struct ConnectionLimit {
    slots: Arc<Semaphore>,
    max: usize,
    /// Eviction candidates, oldest first. Some may have since sent a request or closed.
    idle: Mutex<VecDeque<Idle>>,
}

struct Idle {
    has_sent_request: Arc<AtomicBool>,
    close: CancellationToken,
}

/// A permit for one connection, released on drop.
pub struct Slot {
    _permit: OwnedSemaphorePermit,
    has_sent_request: Arc<AtomicBool>,
    /// Canceled when the connection must close.
    pub close: CancellationToken,
}

impl Slot {
    /// Records that the connection has sent a request, which exempts it from eviction.
    pub fn set_has_sent_request(&self) {
        self.has_sent_request.store(true, Ordering::Relaxed);
    }
}

impl ConnectionLimit {
    /// Creates a limit of `max` connections.
    pub fn new(max: usize) -> Self {
        let max = max.clamp(1, Semaphore::MAX_PERMITS);
        Self { slots: Arc::new(Semaphore::new(max)), max, idle: Mutex::default() }
    }

    /// Acquires a slot for a connection, which must close when `stop` is canceled. Returns `None` if the
    /// connection must be refused.
    pub async fn acquire(&self, stop: &CancellationToken) -> Option<Slot> {
        let permit = match self.slots.clone().try_acquire_owned() {
            Ok(permit) => permit,
            Err(_full) => {
                self.close_oldest_idle()?;
                let freed = tokio::time::timeout(SLOT_TIMEOUT, self.slots.clone().acquire_owned());
                freed.await.ok()?.ok()?
            }
        };
        let (has_sent_request, close) = (Arc::new(AtomicBool::new(false)), stop.child_token());
        let mut idle = self.idle.lock();
        while idle.front().is_some_and(Idle::is_over) {
            idle.pop_front();
        }
        if idle.len() > 2 * self.max {
            idle.retain(|connection| !connection.is_over());
        }
        idle.push_back(Idle { has_sent_request: has_sent_request.clone(), close: close.clone() });
        Some(Slot { _permit: permit, has_sent_request, close })
    }

    /// Closes the oldest connection that has not sent a request; `None` if there is none.
    fn close_oldest_idle(&self) -> Option<()> {
        let mut idle = self.idle.lock();
        loop {
            let oldest = idle.pop_front()?;
            if !oldest.is_over() {
                oldest.close.cancel();
                return Some(());
            }
        }
    }
}

impl Idle {
    /// Whether the connection has sent a request, or has ended.
    fn is_over(&self) -> bool {
        self.has_sent_request.load(Ordering::Relaxed) || Arc::strong_count(&self.has_sent_request) == 1
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn the_oldest_idle_connection_makes_room_for_a_new_one() {
        let (limit, stop) = (ConnectionLimit::new(3), CancellationToken::new());
        let active = limit.acquire(&stop).await.unwrap();
        active.set_has_sent_request();
        let oldest = limit.acquire(&stop).await.unwrap();
        let newer = limit.acquire(&stop).await.unwrap();
        let close = oldest.close.clone();
        let closing = async move {
            close.cancelled().await;
            drop(oldest);
        };
        let (newest, ()) = tokio::join!(limit.acquire(&stop), closing);
        newest.as_ref().unwrap().set_has_sent_request();
        newer.set_has_sent_request();
        assert!(limit.acquire(&stop).await.is_none(), "all have sent a request");
        assert!(!active.close.is_cancelled() && !newer.close.is_cancelled());
        drop(newer);
        assert!(limit.acquire(&stop).await.is_some());
    }
}
