//! Decides when the only server of a cluster may skip renewing a Lease that it holds in `kube-system`.
//!
//! A renewal matters only to other leader election candidates, and every candidate, including those built on
//! client-go, polls the Lease with `get`. The holder checks for such reads at its usual renewal interval, so
//! renewals resume within one interval after the first read. The lease duration, and thus the failover time,
//! is unchanged. If a candidate goes unnoticed, it acquires the Lease and fencing stops the former holder
//! (invariant C4).

use std::{collections::BTreeMap, time::Duration};

use api::{GroupVersionResource, identity::SERVER_LEASE, objects::Target};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::{Registry, limits};

const NAMESPACE: &str = "kube-system";

/// Activity by Lease name. Only Lease holders in this process add entries, so client requests cannot grow the
/// map.
#[derive(Default)]
pub(crate) struct IdleLeases(Mutex<BTreeMap<String, Activity>>);

#[derive(Default)]
struct Activity {
    read: Option<Instant>,
    skipped: Option<Instant>,
}

impl IdleLeases {
    /// Called for every `get` request. If the target is a tracked Lease, records the read, which may come
    /// from another leader election candidate.
    pub(crate) fn record_read(&self, target: &Target) {
        if target.scope.namespace == NAMESPACE
            && target.scope.resource == leases()
            && let Some(activity) = self.0.lock().get_mut(&target.name)
        {
            activity.read = Some(Instant::now());
        }
    }

    fn skip(&self, name: &str) -> bool {
        let mut all = self.0.lock();
        let Some(activity) = all.get_mut(name) else {
            // Reads of this Lease have not been tracked so far, so it cannot be considered idle yet.
            all.insert(name.to_owned(), Activity::default());
            return false;
        };
        let is_idle = activity.read.is_none_or(|read| read.elapsed() >= limits::LEASE_READER_TIMEOUT);
        if is_idle {
            activity.skipped = Some(Instant::now());
        }
        is_idle
    }
}

impl Registry {
    /// Whether the holder of a Lease in `kube-system` may skip a renewal. This requires that the Lease is
    /// unchanged since the holder's write at `revision`, that no client has read it recently, and that no
    /// other API server exists to serve such reads.
    ///
    /// Lease renewals are never skipped while the store is out of space. The holder relies on a successful
    /// renewal to learn that writes work again, and then retries its failed work.
    pub fn may_skip_renewal(&self, name: &str, revision: u64) -> bool {
        let Some(leases) = self.cached(&leases()) else { return false };
        let servers = leases
            .in_namespace(NAMESPACE)
            .filter(|lease| lease.labels.iter().any(|(key, _)| key == SERVER_LEASE))
            .count();
        let is_unchanged =
            leases.get(NAMESPACE, name).is_some_and(|lease| lease.revision.cast_unsigned() == revision);
        let is_healthy = !self.is_store_full() && !self.readiness().is_stale;
        servers <= 1 && is_unchanged && is_healthy && self.core.idle_leases.skip(name)
    }

    /// Returns the time since the holder of a Lease in `kube-system` last skipped a renewal. A skipped
    /// renewal proves that the holder was alive.
    pub fn since_skipped_renewal(&self, name: &str) -> Option<Duration> {
        let skipped = self.core.idle_leases.0.lock().get(name)?.skipped?;
        Some(skipped.elapsed())
    }
}

fn leases() -> GroupVersionResource {
    GroupVersionResource::new("coordination.k8s.io", "v1", "leases")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_lease_is_renewed_only_while_it_has_readers() {
        let idle = IdleLeases::default();
        assert!(!idle.skip("a"));
        idle.record_read(&Target::new(leases(), NAMESPACE, "b"));
        idle.record_read(&Target::new(leases(), "default", "a"));
        assert!(idle.skip("a"));
        assert_eq!(idle.0.lock().len(), 1);
        idle.record_read(&Target::new(leases(), NAMESPACE, "a"));
        assert!(!idle.skip("a"));
        tokio::time::sleep(limits::LEASE_READER_TIMEOUT).await;
        assert!(idle.skip("a"));
    }
}
