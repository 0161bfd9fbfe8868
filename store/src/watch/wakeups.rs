//! Wakes a task that serves many watchers, such as a gRPC stream with thousands of watches, and reports which
//! are ready.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};

use futures::task::AtomicWaker;
use parking_lot::Mutex;

/// The set of ready watchers, by the IDs that the waiting task assigned.
#[derive(Debug, Default)]
pub struct Wakeups {
    woken: Mutex<Vec<i64>>,
    /// Whether `woken` is non-empty. Lets most polls skip the lock.
    some: AtomicBool,
    waiting: AtomicWaker,
}

impl Wakeups {
    /// Marks a watcher as ready and wakes the task.
    pub(super) fn wake(&self, id: i64) {
        {
            let mut woken = self.woken.lock();
            woken.push(id);
            self.some.store(true, Ordering::Release);
        }
        self.waiting.wake();
    }

    /// Appends the IDs of the watchers that became ready since the last call, or registers the waker if there
    /// are none.
    pub fn poll_woken(&self, context: &mut Context<'_>, ids: &mut VecDeque<i64>) -> Poll<()> {
        self.poll(context, |woken| ids.extend(woken.drain(..)))
    }

    /// Waits until any watcher is ready.
    pub(super) async fn any(&self) {
        poll_fn(|context| self.poll(context, Vec::clear)).await;
    }

    fn poll(&self, context: &mut Context<'_>, take: impl FnOnce(&mut Vec<i64>)) -> Poll<()> {
        if !self.some.load(Ordering::Acquire) {
            // Register before rechecking, so that no wakeup is lost.
            self.waiting.register(context.waker());
            if !self.some.load(Ordering::Acquire) {
                return Poll::Pending;
            }
        }
        let mut woken = self.woken.lock();
        self.some.store(false, Ordering::Relaxed);
        take(&mut woken);
        Poll::Ready(())
    }
}
