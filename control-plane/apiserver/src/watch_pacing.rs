//! Throttles the watches that nodes resume after this server has started.
//!
//! After a server starts, nodes resume all their watches at once, which in a large cluster would overflow the
//! flow control queues. The watches wait here first, leaving CPU for Lease renewals, the scheduler and the
//! controllers. A delayed watch misses no events. ConfigMap and Secret watches are by far the most numerous
//! and least urgent, so each has its own slower queue.

use tokio::{
    sync::{Semaphore, SemaphorePermit},
    time::{sleep, timeout},
};

use crate::limits;

/// Per-resource queues for resuming watches.
#[derive(Debug)]
pub struct WatchPacing {
    pods: Semaphore,
    config_maps: Semaphore,
    secrets: Semaphore,
    others: Semaphore,
}

impl Default for WatchPacing {
    fn default() -> Self {
        Self {
            pods: Semaphore::new(limits::RESUMING_WATCHES_MAX),
            config_maps: Semaphore::new(limits::RESUMING_CONFIG_WATCHES_MAX),
            secrets: Semaphore::new(limits::RESUMING_CONFIG_WATCHES_MAX),
            others: Semaphore::new(limits::RESUMING_WATCHES_MAX),
        }
    }
}

impl WatchPacing {
    /// Waits for a permit to hold until the watch is established. Returns `None` on timeout, after which the
    /// watch is subject only to priority and fairness.
    pub(crate) async fn acquire_permit(&self, resource: &str) -> Option<SemaphorePermit<'_>> {
        let queue = match resource {
            "pods" => &self.pods,
            "configmaps" => &self.config_maps,
            "secrets" => &self.secrets,
            _ => &self.others,
        };
        let permit = timeout(limits::RESUME_WAIT_MAX, queue.acquire()).await.ok()?.ok()?;
        sleep(limits::RESUME_PAUSE).await;
        Some(permit)
    }
}

#[cfg(test)]
mod tests {
    use futures::future::join_all;
    use tokio::time::Instant;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_burst_is_paced_without_delaying_pod_watches() {
        let (pacing, begin) = (&WatchPacing::default(), Instant::now());
        let wait = |resource: &'static str| async move {
            assert!(pacing.acquire_permit(resource).await.is_some());
            begin.elapsed()
        };
        let crowd = (0..20 * limits::RESUMING_CONFIG_WATCHES_MAX).map(|_| wait("configmaps"));
        let (crowd, pods) = tokio::join!(join_all(crowd), wait("pods"));
        assert!(crowd.into_iter().max().unwrap() >= limits::RESUME_PAUSE * 20);
        assert!(pods < limits::RESUME_PAUSE * 2);
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_watches_delay_others_for_a_limited_time() {
        let pacing = WatchPacing::default();
        let _hanging =
            join_all((0..limits::RESUMING_CONFIG_WATCHES_MAX).map(|_| pacing.acquire_permit("secrets")))
                .await;
        assert!(pacing.acquire_permit("secrets").await.is_none());
    }
}
