//! Limits how many image pulls run at once, and how many start per second.

use std::{sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::Instant,
};

use crate::{ImagePulls, keyed_mutex::KeyedMutex, limits};

/// The queue in which a node's pulls wait.
#[derive(Debug)]
pub struct PullQueue {
    /// The configured limit for the whole node. If it is set, `groups` is unused.
    node: Option<Arc<Semaphore>>,
    groups: KeyedMutex<String, { limits::PULLS_MAX }>,
    /// The average time between two starts. Zero means no limit.
    interval: Duration,
    burst: u32,
    /// When a whole burst is allowed again.
    recovered_at: Mutex<Instant>,
}

impl PullQueue {
    /// Creates an empty queue.
    pub fn new(options: &ImagePulls) -> Self {
        let semaphore = |permits: u32| Arc::new(Semaphore::new(Semaphore::MAX_PERMITS.min(permits as usize)));
        Self {
            node: options.parallel_max.map(semaphore),
            groups: KeyedMutex::default(),
            interval: Duration::from_secs(1).checked_div(options.per_second).unwrap_or_default(),
            burst: options.burst,
            recovered_at: Mutex::new(Instant::now()),
        }
    }

    /// Waits for a pull's turn, which lasts until the result is dropped. By default, a pull waits only for
    /// those of the same pod, or from the same namespace to the same registry. Returns `None` if the pull
    /// exceeds the rate limit, which makes it fail, as in the kubelet.
    pub async fn enter(
        &self,
        pod_uid: &str,
        namespace: &str,
        registry: &str,
    ) -> Option<Vec<OwnedSemaphorePermit>> {
        let permits = match &self.node {
            Some(node) => {
                vec![Arc::clone(node).acquire_owned().await.expect("the semaphore is never closed")]
            }
            None => {
                let of_pod = self.groups.lock(pod_uid.to_owned()).await;
                vec![of_pod, self.groups.lock(format!("{namespace}/{registry}")).await]
            }
        };
        let (now, mut recovered_at) = (Instant::now(), self.recovered_at.lock());
        let debt = recovered_at.saturating_duration_since(now) + self.interval;
        if debt > self.interval * self.burst {
            return None;
        }
        *recovered_at = now + debt;
        Some(permits)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_configured_limit_replaces_the_default_ones() {
        for (parallel_max, registries, expected) in
            [(None, 1, limits::PULLS_MAX), (None, 9, 9), (Some(1), 9, 1), (Some(6), 1, 6)]
        {
            let (queue, mut turns) =
                (PullQueue::new(&ImagePulls { parallel_max, ..ImagePulls::default() }), Vec::new());
            for pod in 0..9_u32 {
                let (uid, registry) = (pod.to_string(), (pod % registries).to_string());
                let turn =
                    tokio::time::timeout(Duration::from_secs(1), queue.enter(&uid, "default", &registry));
                turns.extend(turn.await.ok().flatten());
            }
            assert_eq!(turns.len(), expected, "{parallel_max:?} {registries}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn pulls_beyond_the_rate_limit_fail() {
        let queue = PullQueue::new(&ImagePulls { per_second: 2, burst: 3, ..ImagePulls::default() });
        for (pause_s, expected) in [(0, 3), (1, 2), (60, 3)] {
            tokio::time::advance(Duration::from_secs(pause_s)).await;
            for _ in 0..expected {
                assert!(queue.enter("pod", "default", "r.io").await.is_some());
            }
            assert!(queue.enter("pod", "default", "r.io").await.is_none());
        }
    }
}
