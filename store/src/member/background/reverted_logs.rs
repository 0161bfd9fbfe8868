//! Lets a member catch up after its disk was reverted to an earlier state, for example by restoring a VM
//! snapshot.
//!
//! A leader never resends entries that a member has acknowledged, so a reverted member makes no progress for
//! the rest of the term. The leader therefore transfers leadership: its successor has no record of those
//! acknowledgments and resends the entries. No data is deleted.

use std::collections::{BTreeMap, BTreeSet};

use proto::store::LevelRequest;
use raft::{LogIndex, MemberId, Status};

use super::super::Handle;
use super::ticks;
use crate::Error;
use crate::limits::{JOIN_TIMEOUT, REVERTED_CHECK_INTERVAL};

/// The response metadata in which a member reports the last index of its log.
pub const LAST_INDEX: &str = "kontiki-last-index";

/// On the leader, checks whether members that respond but make no replication progress have had their logs
/// reverted.
pub async fn run(member: Handle) -> Result<(), Error> {
    let (mut ticks, mut before) = (ticks(REVERTED_CHECK_INTERVAL), BTreeMap::new());
    let mut reported = BTreeSet::new();
    loop {
        ticks.tick().await;
        let (status, mut reverted) = (member.raft().status(), BTreeSet::new());
        for (id, matched) in &status.matched {
            let is_stalled = *matched < status.last_index && before.get(id) == Some(matched);
            if is_stalled
                && status.responsive.contains(id)
                && let Some((other, _)) = status.members.get(id)
                && last_index(&member, &other.peer_url).await.is_some_and(|last| last < *matched)
            {
                reverted.insert(*id);
            }
        }
        match successor(&status, &reverted) {
            _ if reverted.is_empty() => {}
            Some(to) => {
                tracing::warn!(?reverted, %to, "members have lost acknowledged entries; transferring leadership so that they catch up");
                if let Err(error) = member.raft().transfer_leadership(to).await {
                    tracing::warn!(%error, "cannot transfer leadership");
                }
            }
            None if reverted == reported => {}
            None => tracing::error!(
                ?reverted,
                "members have lost acknowledged entries, and no other voter can lead: stop them, restart this member, and start them one at a time"
            ),
        }
        (before, reported) = (status.matched, reverted);
    }
}

/// Returns the voter with the longest log, excluding the leader and reverted members.
fn successor(status: &Status, reverted: &BTreeSet<MemberId>) -> Option<MemberId> {
    let votes = |id: &MemberId| status.members.get(id).is_some_and(|(_, votes)| *votes);
    let intact = status.responsive.difference(reverted).copied();
    intact.filter(|id| *id != status.id && votes(id)).max_by_key(|id| status.matched.get(id).copied())
}

async fn last_index(member: &Handle, url: &str) -> Option<LogIndex> {
    let mut other = member.peers().members_client(url, JOIN_TIMEOUT).ok()?;
    let response = other.level(LevelRequest { cluster_id: member.cluster_id() }).await.ok()?;
    response.metadata().get(LAST_INDEX)?.to_str().ok()?.parse().ok().map(LogIndex)
}
