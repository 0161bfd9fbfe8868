//! Sends heartbeats for as long as this member leads, and looks who answers.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, MissedTickBehavior, timeout};

use super::reachability;
use crate::adapter::group::Group;
use crate::metrics::Metrics;

/// Works until the group has ended. A member that does not answer for `silence_max` counts as unreachable.
pub(super) async fn send(group: Arc<Group>, interval: Duration, silence_max: Duration, metrics: Metrics) {
    let mut ticks = tokio::time::interval(interval);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let (mut reachability, mut sent) = (reachability::Tracker::new(silence_max), None::<Instant>);
    let mut changes = group.leadership.changes();
    while let Ok(leads) = group.leadership.heartbeat().await {
        if leads && sent.is_some_and(|sent| sent.elapsed() > interval * 2) {
            metrics.heartbeat_late();
        }
        sent = leads.then(Instant::now);
        reachability.look(leads, &metrics, || group.status());
        // A lone member has no peer to send to or to lose an election to, so it sleeps until the membership changes.
        // Only a heartbeat restores contact with the quorum, so the member must already report itself as the leader.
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
