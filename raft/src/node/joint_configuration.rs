//! Completes membership changes that a previous leader started.
//!
//! Changing voters takes two log entries, usually from the same leader. If that leader fails between them,
//! the group stays in the joint configuration and needs quorums of both the old and the new voters until this
//! task completes the change on the next leader.

use std::sync::Arc;

use tokio::time::MissedTickBehavior;

use crate::adapter::group::Group;
use crate::limits;

/// Periodically completes abandoned membership changes. Runs until aborted.
pub(super) async fn complete(group: Arc<Group>) {
    let mut ticks = tokio::time::interval(limits::CHANGE_STEP_MAX);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut before = None;
    loop {
        ticks.tick().await;
        let now = group.membership.joint_since();
        // A joint configuration that has lasted a full interval is considered abandoned.
        if now.is_some() && now == before {
            group.membership.leave_joint().await;
        }
        before = now;
    }
}
