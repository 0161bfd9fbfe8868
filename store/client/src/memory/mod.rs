//! An in-memory store for tests, and the reference model for the replicated store.
//!
//! It keeps full histories in ordered maps and favors simplicity over speed. It has no persistence or
//! replication. It requires a Tokio runtime, and leases expire by Tokio's clock, so tests can control expiry
//! with paused time.

mod past;
mod state;
mod watch;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use parking_lot::Mutex;
use tasks::Task;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::past::{Author, Past};
use crate::{
    Error, Kv, Lease, LeaseId, Range, RangeResult, Revision, Txn, TxnResult, Watch, WatchStream, validate,
};
use state::State;

/// A [`Kv`] in memory. Clones share the same content.
#[derive(Clone, Debug, Default)]
pub struct MemoryKv {
    shared: Arc<Shared>,
    expiry: Arc<Mutex<Option<Task>>>,
}

#[derive(Debug, Default)]
struct Shared {
    state: Mutex<State>,
    /// Notified when a lease is granted, because the next deadline may now be earlier.
    leases_changed: Notify,
    is_full: AtomicBool,
}

impl MemoryKv {
    /// An empty store at revision 1.
    pub fn new() -> Self {
        Self::default()
    }

    /// The newest revision.
    pub fn revision(&self) -> Revision {
        Revision(self.shared.state.lock().revision)
    }

    /// Sets what [`Kv::is_full`] reports. Writes are not affected.
    pub fn report_full(&self, is_full: bool) {
        self.shared.is_full.store(is_full, Ordering::Relaxed);
    }

    /// Starts the lease expiry task unless it is running. It stops when the last clone is dropped.
    fn start_expiry(&self) {
        let mut task = self.expiry.lock();
        if task.is_none() {
            *task = Some(tasks::spawn("lease expiry", expire(self.shared.clone())));
        }
    }
}

async fn expire(shared: Arc<Shared>) {
    loop {
        let next = {
            let mut state = shared.state.lock();
            state.expire(Instant::now());
            state.next_deadline()
        };
        // If there are no leases, wait until one is granted.
        let wait = next.map_or(Duration::MAX, |at| at.saturating_duration_since(Instant::now()));
        let _woken_or_due = tokio::time::timeout(wait, shared.leases_changed.notified()).await;
    }
}

#[async_trait]
impl Kv for MemoryKv {
    async fn range(&self, range: Range) -> Result<RangeResult, Error> {
        validate::range(&range)?;
        self.shared.state.lock().range(&range)
    }

    async fn txn(&self, txn: Txn) -> Result<TxnResult, Error> {
        validate::txn(&txn)?;
        self.shared.state.lock().txn(&txn, None)
    }

    async fn txn_by(&self, txn: Txn, author: Author) -> Result<TxnResult, Error> {
        validate::txn(&txn)?;
        validate::author(&author)?;
        self.shared.state.lock().txn(&txn, Some(&author))
    }

    fn past(&self) -> Option<&dyn Past> {
        Some(self)
    }

    fn is_full(&self) -> bool {
        self.shared.is_full.load(Ordering::Relaxed)
    }

    async fn watch(&self, watch: Watch) -> Result<WatchStream, Error> {
        validate::keys(&watch.keys)?;
        Ok(self.shared.state.lock().watch(watch))
    }

    async fn read_revision(&self) -> Result<Revision, Error> {
        Ok(self.revision())
    }

    async fn lease_grant(&self, id: LeaseId, ttl_s: i64) -> Result<Lease, Error> {
        validate::lease_grant(ttl_s)?;
        let lease = self.shared.state.lock().lease_grant(id, ttl_s, Instant::now())?;
        self.start_expiry();
        self.shared.leases_changed.notify_one();
        Ok(lease)
    }

    async fn lease_revoke(&self, id: LeaseId) -> Result<Revision, Error> {
        self.shared.state.lock().lease_revoke(id)
    }

    async fn lease_keep_alive(&self, id: LeaseId) -> Result<Lease, Error> {
        self.shared.state.lock().lease_keep_alive(id, Instant::now())
    }

    async fn lease_time_to_live(&self, id: LeaseId, keys: bool) -> Result<Lease, Error> {
        Ok(self.shared.state.lock().lease_time_to_live(id, keys, Instant::now()))
    }

    async fn compact(&self, revision: Revision) -> Result<(), Error> {
        self.shared.state.lock().compact(revision)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing;

    #[tokio::test(start_paused = true)]
    async fn passes_the_suite() {
        testing::suite(|| async { MemoryKv::new() }).await;
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_watcher_is_disconnected_after_its_queued_events() {
        let kv = MemoryKv::new();
        let stream = kv.watch(testing::watch_prefix("k", 0)).await.unwrap();
        for i in 0..crate::limits::MEMORY_WATCH_MESSAGES_MAX + 10 {
            testing::put(&kv, "k", &i.to_string()).await;
        }
        let all: Vec<_> = futures::StreamExt::collect(stream).await;
        assert!(all.len() >= crate::limits::MEMORY_WATCH_MESSAGES_MAX);
        assert!(matches!(all.last(), Some(Err(Error::Slow))));
    }
}
