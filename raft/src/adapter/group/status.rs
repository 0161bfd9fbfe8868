//! openraft's metrics as the [`Status`] of this member.

use openraft::async_runtime::watch::WatchReceiver as _;

use super::Group;
use crate::adapter::convert;
use crate::member::{MemberId, Status};
use crate::state_machine::{LogIndex, Term};

impl Group {
    /// What this member knows of itself and of the group at this moment.
    pub(crate) fn status(&self) -> Status {
        let consensus = &self.consensus;
        let metrics = consensus.metrics.borrow_watched();
        let index = |id: &Option<_>| LogIndex(convert::log_id_option_record(id).map_or(0, |id| id.index));
        let matched =
            metrics.replication.iter().flatten().map(|(id, matched)| (MemberId(*id), index(matched)));
        let answering = metrics.heartbeat.iter().flatten().map(|(id, _)| *id);
        let answering = answering.filter(|id| consensus.is_answering(&metrics, *id));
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
            // Not from `metrics`: openraft publishes the server metrics earlier, and the leadership is taken
            // from those. So a member that learns that it leads finds itself among the members.
            members: consensus.members(),
            matched: matched.collect(),
            answering: answering.map(MemberId).collect(),
        }
    }
}
