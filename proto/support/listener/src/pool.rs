//! Counts open connections, and makes room for new ones.

use std::{
    net::IpAddr,
    sync::{Arc, OnceLock},
};

use fair_share::{Budget, Tenant, subscriber};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;

use crate::{
    Limits, WhenFull, limits,
    pending::{Key, Pending},
};

/// The connections that count toward one set of [`Limits`]. Clones refer to the same pool.
#[derive(Clone, Debug)]
pub struct Pool(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    limits: Limits,
    slots: Arc<Semaphore>,
    pending: Mutex<Pending>,
    tenants: Budget,
}

/// Counts a connection as open until the last clone is dropped.
#[derive(Clone, Debug)]
pub struct Permit(Arc<Entry>);

#[derive(Debug)]
struct Entry {
    pool: Arc<Shared>,
    /// The key in the table of pending connections, or `None` if the pool never evicts.
    key: Option<Key>,
    evicted: CancellationToken,
    /// Set by [`Permit::establish_for`]. Holds `None` if the tenant's share was exhausted.
    share: OnceLock<Option<fair_share::Permit>>,
    _slot: OwnedSemaphorePermit,
}

impl Pool {
    /// Creates a pool without connections.
    pub fn new(limits: Limits) -> Self {
        let slots = limits.connections_max.clamp(1, Semaphore::MAX_PERMITS);
        let established = slots.saturating_sub(limits.pending_max);
        let reserve = established / limits::RESERVE_DIVISOR;
        let shares = fair_share::Limits { reserve, ..fair_share::Limits::fair(established - reserve) };
        let (slots, tenants) = (Arc::new(Semaphore::new(slots)), Budget::new(shares));
        Self(Arc::new(Shared { limits, slots, pending: Mutex::default(), tenants }))
    }

    /// Makes room for a connection from `client`. Returns `None` if it must be refused. Cancel-safe.
    pub(crate) async fn admit(&self, client: IpAddr) -> Option<Permit> {
        let (slot, evicted) = (self.acquire_slot().await?, CancellationToken::new());
        let pending_max = self.0.limits.pending_max;
        let key = (pending_max > 0).then(|| {
            let mut pending = self.0.pending.lock();
            if pending.count() >= pending_max {
                pending.evict();
            }
            pending.insert(subscriber(client), evicted.clone())
        });
        let pool = Arc::clone(&self.0);
        Some(Permit(Arc::new(Entry { pool, key, evicted, share: OnceLock::new(), _slot: slot })))
    }

    async fn acquire_slot(&self) -> Option<OwnedSemaphorePermit> {
        let Shared { limits, slots, pending, .. } = &*self.0;
        loop {
            if let Ok(slot) = Arc::clone(slots).try_acquire_owned() {
                return Some(slot);
            }
            if !pending.lock().evict() && limits.when_full == WhenFull::Refuse {
                return None;
            }
            // Serve the requests that have arrived, before a full backlog can evict their connections.
            tokio::task::yield_now().await;
            let freed = tokio::time::timeout(limits::EVICTION_TIMEOUT, Arc::clone(slots).acquire_owned());
            if let Ok(slot) = freed.await {
                return slot.ok();
            }
        }
    }

    /// Returns whether a connection must be refused because its file descriptor is reserved. If so, also
    /// evicts half of the pending connections to make room for the next clients.
    pub(crate) fn refuses_descriptor(
        &self,
        descriptor: u64,
        files_max: impl FnOnce() -> Option<u64>,
    ) -> bool {
        // The kernel assigns the lowest free number, so all lower ones are in use.
        let is_reserved = self.0.limits.reserves_files
            && files_max().is_some_and(|max| descriptor >= max - limits::FILES_RESERVED.min(max / 4));
        if is_reserved {
            let mut pending = self.0.pending.lock();
            for _ in 0..pending.count() / 2 {
                pending.evict();
            }
        }
        is_reserved
    }
}

impl Permit {
    /// Exempts the connection from eviction, unless it has already been evicted.
    pub fn establish(&self) {
        self.0.leave_pending();
    }

    /// Establishes the connection if the tenant has not used up its share of the capacity that pending
    /// connections cannot take. Otherwise, the connection is served but stays pending. Only the first call
    /// has an effect.
    pub fn establish_for(&self, tenant: impl FnOnce() -> Tenant) {
        let entry = &*self.0;
        entry
            .share
            .get_or_init(|| entry.pool.tenants.try_acquire(&tenant()).filter(|_| entry.leave_pending()));
    }

    /// Resolves when the connection is evicted. The server must then close it and drop the permit.
    pub async fn evicted(&self) {
        self.0.evicted.cancelled().await;
    }
}

impl Entry {
    /// Returns whether the connection was pending.
    fn leave_pending(&self) -> bool {
        self.key.is_some_and(|key| self.pool.pending.lock().remove(key).is_some())
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        self.leave_pending();
    }
}
