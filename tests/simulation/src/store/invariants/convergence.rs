//! Once all faults are healed, the members converge on the same applied index, revision, hash and leases.

use store_client::Revision;

/// A summary of a member's state.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct MemberSummary {
    /// The applied log index.
    pub applied: u64,
    /// The state hash, the compacted revision and the current revision.
    pub state: (u32, Revision, Revision),
    /// The IDs of the stored leases.
    pub leases: Vec<i64>,
    /// The leader according to this member.
    pub leader: Option<u64>,
}

/// Returns whether all members have converged, or an error if their states differ at the same index.
pub fn agreed(stands: &[MemberSummary]) -> Result<bool, String> {
    let Some(first) = stands.first() else { return Ok(false) };
    let together = stands.iter().all(|stand| stand.applied == first.applied && stand.leader.is_some());
    if !together {
        return Ok(false);
    }
    match stands.iter().find(|stand| stand.state != first.state || stand.leases != first.leases) {
        None => Ok(stands.iter().all(|stand| stand.leader == first.leader)),
        Some(other) => Err(format!("at the same index one has {first:?} and another {other:?}")),
    }
}
