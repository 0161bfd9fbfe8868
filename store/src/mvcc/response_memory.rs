//! The shared memory budget for read responses.
//!
//! A response reserves memory in steps as it is built and releases it once sent. Otherwise, slow clients with
//! large requests could exhaust a member's memory (invariant S8). Small responses are not counted.

use std::cell::{Cell, RefCell};
use std::fmt;
use std::sync::{Arc, Weak};

use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::limits::{
    RANGE_BYTES_MAX, RESPONSE_MEMORY_BYTES_MIN, RESPONSE_MEMORY_DIVISOR, RESPONSE_STEP_BYTES,
};
use crate::process::memory;

/// The memory budget for all responses of a member.
#[derive(Clone, Debug)]
pub struct ResponseMemory {
    /// A permit for each step of [`RESPONSE_STEP_BYTES`].
    free: Arc<Semaphore>,
    bytes: usize,
}

impl Default for ResponseMemory {
    /// Uses a fraction of the process's memory limit.
    fn default() -> Self {
        Self::with_bytes((memory::bytes_max() / RESPONSE_MEMORY_DIVISOR).max(RESPONSE_MEMORY_BYTES_MIN))
    }
}

impl ResponseMemory {
    /// Creates a budget of `bytes` bytes.
    pub fn with_bytes(bytes: usize) -> Self {
        Self { free: Arc::new(Semaphore::new(bytes / RESPONSE_STEP_BYTES)), bytes }
    }

    /// Starts an empty reservation for one response.
    pub fn reserve(&self) -> Reservation {
        Reservation {
            free: Some(self.free.clone()),
            bytes_max: self.bytes.min(RANGE_BYTES_MAX),
            bytes: Cell::new(RESPONSE_STEP_BYTES),
            permit: RefCell::default(),
            requester: None,
        }
    }
}

/// The memory reserved for one response. Released on drop.
pub struct Reservation {
    /// The shared budget, or `None` for an unlimited reservation.
    free: Option<Arc<Semaphore>>,
    bytes_max: usize,
    /// The response size that the reservation covers so far. The first `RESPONSE_STEP_BYTES` do not count
    /// against the budget.
    bytes: Cell<usize>,
    permit: RefCell<Option<OwnedSemaphorePermit>>,
    /// Alive while the request waits for the response, if it is built on another thread.
    requester: Option<Weak<()>>,
}

impl Reservation {
    /// Creates a reservation that does not count against any budget.
    pub fn unlimited() -> Self {
        let bytes = Cell::new(usize::MAX);
        Self { free: None, bytes_max: RANGE_BYTES_MAX, bytes, permit: RefCell::default(), requester: None }
    }

    /// Returns a guard that marks the response as [abandoned](Self::is_abandoned) when it is dropped.
    pub fn abandon_on_drop(&mut self) -> Arc<()> {
        let guard = Arc::new(());
        self.requester = Some(Arc::downgrade(&guard));
        guard
    }

    /// Whether the request was canceled, so that building its response should stop.
    pub fn is_abandoned(&self) -> bool {
        self.requester.as_ref().is_some_and(|requester| requester.strong_count() == 0)
    }

    /// Returns the maximum response size, assuming no concurrent responses.
    pub fn bytes_max(&self) -> usize {
        self.bytes_max
    }

    /// Grows the reservation to a total of `bytes`. Returns `false` if the budget is exhausted.
    pub fn grow_to(&self, bytes: usize) -> bool {
        while self.bytes.get() < bytes {
            let more = self.free.clone().and_then(|free| free.try_acquire_owned().ok());
            let Some(more) = more else { return false };
            match &mut *self.permit.borrow_mut() {
                Some(permit) => permit.merge(more),
                none => *none = Some(more),
            }
            self.bytes.set(self.bytes.get() + RESPONSE_STEP_BYTES);
        }
        true
    }

    /// Returns the permit to hold until the response is sent, or `None` if the response is too small to
    /// count.
    pub fn into_permit(self) -> Option<OwnedSemaphorePermit> {
        self.permit.into_inner()
    }
}

impl fmt::Debug for Reservation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Reservation").field("bytes", &self.bytes.get()).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn responses_share_the_budget_until_they_are_sent() {
        let memory = ResponseMemory::with_bytes(3 * RESPONSE_STEP_BYTES);
        let (first, second) = (memory.reserve(), memory.reserve());
        assert!(first.grow_to(3 * RESPONSE_STEP_BYTES));
        assert!(second.grow_to(2 * RESPONSE_STEP_BYTES));
        assert!(
            !second.grow_to(2 * RESPONSE_STEP_BYTES + 1),
            "there were three steps besides the first of each"
        );
        assert!(memory.reserve().grow_to(RESPONSE_STEP_BYTES), "small ones always fit");
        drop(first.into_permit());
        assert!(second.grow_to(4 * RESPONSE_STEP_BYTES));
        assert!(Reservation::unlimited().grow_to(usize::MAX));
        assert_eq!(
            (memory.reserve().bytes_max(), Reservation::unlimited().bytes_max()),
            (3 * RESPONSE_STEP_BYTES, RANGE_BYTES_MAX)
        );
    }
}
