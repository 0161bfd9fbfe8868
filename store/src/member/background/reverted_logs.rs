//! Lets a member catch up whose disk was reverted to an earlier state, such as a snapshot of a virtual machine.
//!
//! A leader never resends entries that a member has acknowledged, so such a member makes no progress for the rest of the
//! term. A new leader starts without that assumption, so the leader transfers leadership. Nothing is deleted.

use std::collections::{BTreeMap, BTreeSet};

use proto::store::LevelRequest;
use raft::{LogIndex, MemberId, Status};

use super::super::Handle;
use super::ticks;
use crate::Error;
use crate::limits::{JOIN_TIMEOUT, REVERTED_CHECK_INTERVAL};

/// The response metadata in which a member reports the last index of its log.
pub const LAST_INDEX: &str = "kontiki-last-index";

/// As the leader, checks the members that answer but make no progress.
pub async fn run(member: Handle) -> Result<(), Error> {
    let (mut ticks, mut before) = (ticks(REVERTED_CHECK_INTERVAL), BTreeMap::new());
    let mut reported = BTreeSet::new();
    loop {
        ticks.tick().await;
        let (status, mut reverted) = (member.raft().status(), BTreeSet::new());
        for (id, matched) in &status.matched {
            let is_stalled = *matched < status.last_index && before.get(id) == Some(matched);
            if is_stalled
                && status.answering.contains(id)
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

/// The intact voter with the longest log, other than the leader.
fn successor(status: &Status, reverted: &BTreeSet<MemberId>) -> Option<MemberId> {
    let votes = |id: &MemberId| status.members.get(id).is_some_and(|(_, votes)| *votes);
    let intact = status.answering.difference(reverted).copied();
    intact.filter(|id| *id != status.id && votes(id)).max_by_key(|id| status.matched.get(id).copied())
}

async fn last_index(member: &Handle, url: &str) -> Option<LogIndex> {
    let mut other = member.peers().members_client(url, JOIN_TIMEOUT).ok()?;
    let response = other.level(LevelRequest { cluster_id: member.cluster_id() }).await.ok()?;
    response.metadata().get(LAST_INDEX)?.to_str().ok()?.parse().ok().map(LogIndex)
}
