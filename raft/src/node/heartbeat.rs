//! Sends heartbeats while this member is the leader, and tracks peer reachability.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, MissedTickBehavior, timeout};

use super::reachability;
use crate::adapter::group::Group;
use crate::metrics::Metrics;

/// Runs until the group stops. A member that does not respond for `silence_max` is considered unreachable.
pub(super) async fn send(group: Arc<Group>, interval: Duration, silence_max: Duration, metrics: Metrics) {
    let mut ticks = tokio::time::interval(interval);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let (mut reachability, mut sent) = (reachability::Tracker::new(silence_max), None::<Instant>);
    let mut changes = group.leadership.changes();
    // With a whole interval, each heartbeat could suppress the next one.
    while let Ok(leads) = group.leadership.heartbeat(interval / 2).await {
        if leads && sent.is_some_and(|sent| sent.elapsed() > interval * 2) {
            metrics.heartbeat_late();
        }
        sent = leads.then(Instant::now);
        reachability.observe(leads, &metrics, || group.status());
        // A single-member group needs no heartbeats, so sleep until the membership changes. Do so only once
        // the member reports itself as the leader. That requires recorded quorum contact, which only the
        // heartbeat step updates.
        if group.reads.is_whole_group() && group.leadership.now().is_self {
            let alone = async {
                while timeout(silence_max, changes.next()).await.is_err() && group.reads.is_whole_group() {}
            };
            group.leadership.without_ticks(alone).await;
            sent = None;
            ticks.reset();
        }
        ticks.tick().await;
    }
}
