//! Builds this member's [`Status`] from openraft's metrics.

use openraft::async_runtime::watch::WatchReceiver as _;

use super::Group;
use crate::adapter::convert;
use crate::member::{MemberId, Status};
use crate::state_machine::{LogIndex, Term};

impl Group {
    /// Returns this member's current view of itself and the group.
    pub(crate) fn status(&self) -> Status {
        let consensus = &self.consensus;
        let metrics = consensus.metrics.borrow_watched();
        let index = |id: &Option<_>| LogIndex(convert::log_id_option_record(id).map_or(0, |id| id.index));
        let matched =
            metrics.replication.iter().flatten().map(|(id, matched)| (MemberId(*id), index(matched)));
        let responsive = metrics.heartbeat.iter().flatten().map(|(id, _)| *id);
        let responsive = responsive.filter(|id| consensus.is_responsive(&metrics, *id));
        let in_contact = self.leadership.contact().is_in_contact() && !self.ending.is_cancelled();
        Status {
            id: consensus.id,
            cluster_id: self.cluster_id,
            term: Term(metrics.current_term),
            leader: metrics.current_leader.map(MemberId).filter(|_| in_contact),
            last_index: LogIndex(metrics.last_log_index.unwrap_or(0)),
            committed: index(&metrics.local_committed),
            applied: index(&metrics.last_applied),
            snapshot_index: index(&metrics.snapshot),
            purged_index: index(&metrics.purged),
            // Use the server metrics, which openraft publishes before `metrics` and which also determine
            // leadership. This ensures that a new leader appears in its own member list.
            members: consensus.members(),
            matched: matched.collect(),
            responsive: responsive.map(MemberId).collect(),
        }
    }
}
