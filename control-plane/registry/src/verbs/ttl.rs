//! Store leases for objects with a TTL. As upstream, many objects share a lease, because one lease per Event
//! would double the writes.

use std::time::Duration;

use api::Status;
use store_client::LeaseId;
use tokio::{sync::Mutex, time::Instant};

use crate::storage::Storage;

/// How long a lease is reused for new objects. Its TTL is extended by this amount, so that no object expires
/// early.
const SHARED_FOR: Duration = Duration::from_secs(60);
/// Maximum objects per lease. Its expiry deletes them all in one transaction.
const SHARED_BY_MAX: usize = 1_000;

#[derive(Default)]
pub(crate) struct Leases {
    current: Mutex<Option<CurrentLease>>,
}

struct CurrentLease {
    id: i64,
    ttl_s: i64,
    since: Instant,
    objects: usize,
}

impl Leases {
    /// Returns a lease that lasts at least `ttl_s` more seconds.
    pub(super) async fn lease(&self, storage: &Storage, ttl_s: i64) -> Result<i64, Status> {
        let mut current = self.current.lock().await;
        if let Some(lease) = current.as_mut()
            && lease.ttl_s == ttl_s
            && lease.objects < SHARED_BY_MAX
            && lease.since.elapsed() < SHARED_FOR
        {
            lease.objects += 1;
            return Ok(lease.id);
        }
        let slack = i64::try_from(SHARED_FOR.as_secs()).unwrap_or(60);
        let granted = storage.request(storage.kv.lease_grant(LeaseId(0), ttl_s + slack)).await?;
        *current = Some(CurrentLease { id: granted.id.0, ttl_s, since: Instant::now(), objects: 1 });
        Ok(granted.id.0)
    }
}
