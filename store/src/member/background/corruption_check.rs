//! Periodically verifies that all members have the same data, like etcd's corruption check.
//!
//! ```text
//! leader: hashes a revision range                   ──► each member hashes the same range
//!         accepts the hash of a majority of voters  ──► sends all members the list of mismatches
//! member: confirms that its own hash differs        ──► marks itself as damaged and stops (S7)
//! ```
//!
//! A member stops only if the hash that it computed itself differs from the majority's hash. If no hash has a
//! majority, no member stops. Instead, the leader raises a replicated alarm for each, which rejects writes until
//! it is disarmed or a later check finds a majority. Hashing is throttled to leave most disk bandwidth to
//! clients.

use std::collections::BTreeMap;

use futures::future::{join, join_all};
use parking_lot::Mutex;
use proto::store::{StateHashRequest, VerdictRequest};
use raft::MemberId;
use tokio::time::{Duration, Instant};

use super::super::{Handle, Maintenance, run_blocking};
use crate::Error;
use crate::limits::{ALARM_TIMEOUT, HASH_CHECK_FIRST, HASH_CHECK_TIMEOUT};
use crate::mvcc::{self, Revisions};

/// The result of a corruption check.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Verdict {
    /// The hash reported by a majority of the voters.
    pub hash: Option<u32>,
    /// The members whose hash differs from the majority's. If the hashes differ and none has a majority, this
    /// lists every member that responded.
    pub corrupt: Vec<MemberId>,
}

/// This member's results from the last corruption check.
#[derive(Default)]
pub struct Findings(Mutex<CheckState>);

#[derive(Default)]
struct CheckState {
    /// The hash that this member reported and the revisions it covers.
    reported: Option<(Revisions, u32)>,
    corrupt: Vec<MemberId>,
}

impl Findings {
    /// Remembers the hash that this member reports.
    fn report(&self, requested: Revisions, hash: Option<u32>) {
        self.0.lock().reported = hash.map(|hash| (requested, hash));
    }

    /// Clears a member's corrupt status until the next check. Returns whether it was set.
    fn forget(&self, id: MemberId) -> bool {
        let corrupt = &mut self.0.lock().corrupt;
        let before = corrupt.len();
        corrupt.retain(|other| *other != id);
        corrupt.len() < before
    }
}

impl Maintenance<'_> {
    /// Members whose data differed at the last check.
    pub fn corrupt_members(self) -> Vec<MemberId> {
        let found = self.member.shared.findings.0.lock().corrupt.clone();
        if found.is_empty() {
            return found;
        }
        let members = self.member.raft().status().members;
        found.into_iter().filter(|id| members.contains_key(id)).collect()
    }

    /// Clears a member's corrupt status on all reachable members, until the next check. Returns whether it was
    /// set.
    pub(crate) async fn forget_corrupt(self, id: MemberId) -> bool {
        if !self.member.shared.findings.forget(id) {
            return false;
        }
        let verdict = Verdict { hash: None, corrupt: self.corrupt_members() };
        let (members, revisions) = (self.member.raft().status().members, self.member.machine().revisions());
        let others = members.iter().filter(|(other, _)| **other != self.member.member_id());
        let urls: Vec<_> = others.map(|(_, (other, _))| other.peer_url.clone()).collect();
        let sent = join_all(urls.iter().map(|url| send_verdict(self.member, url, revisions, &verdict)));
        // The corrupt member is usually down, and may never respond.
        let _in_time = tokio::time::timeout(ALARM_TIMEOUT, sent).await;
        true
    }

    /// Hashes a revision range after catching up with the leader. Returns `None` if this member does not have
    /// the whole range.
    pub(crate) async fn hash_for_check(
        self,
        requested: Revisions,
    ) -> Result<Option<u32>, store_client::Error> {
        self.member.read_index().await?;
        let machine = self.member.machine().clone();
        let hash = self.member.run_read(move || Ok(machine.hash_between(requested)?)).await?;
        self.member.shared.findings.report(requested, hash);
        Ok(hash)
    }

    /// Records the corrupt members, and stops this member if its own hash differs from the majority's.
    pub(crate) fn accept_verdict(self, requested: Revisions, verdict: &Verdict) {
        let reported = {
            let mut found = self.member.shared.findings.0.lock();
            found.corrupt.clone_from(&verdict.corrupt);
            found.reported
        };
        let (Some(right), Some((revisions, hash))) = (verdict.hash, reported) else { return };
        if revisions == requested && hash != right {
            let detail =
                format!("hash {hash:08x} at revision {}, a majority has {right:08x}", requested.current);
            self.member.stop_unreadable(mvcc::Error::corrupt("state", detail));
        }
    }
}

/// Determines the majority hash from each member's voter status and reported hash.
fn majority_verdict(responses: &BTreeMap<MemberId, (bool, Option<u32>)>) -> Verdict {
    let voters = responses.values().filter(|(votes, _)| *votes).count();
    let mut counts: BTreeMap<u32, usize> = BTreeMap::new();
    for hash in responses.values().filter(|(votes, _)| *votes).filter_map(|(_, hash)| *hash) {
        *counts.entry(hash).or_default() += 1;
    }
    let hash = counts.iter().find(|(_, count)| **count * 2 > voters).map(|(hash, _)| *hash);
    let given = || responses.iter().filter_map(|(id, (_, hash))| hash.map(|hash| (*id, hash)));
    let corrupt: Vec<_> = match hash {
        Some(right) => given().filter(|(_, hash)| *hash != right).map(|(id, _)| id).collect(),
        None if counts.len() > 1 => given().map(|(id, _)| id).collect(),
        None => Vec::new(),
    };
    Verdict { hash, corrupt }
}

/// Returns the `corrupt` members that reported no hash. They stay corrupt, because a corrupt member stops.
fn unverified(
    mut corrupt: Vec<MemberId>,
    responses: &BTreeMap<MemberId, (bool, Option<u32>)>,
) -> Vec<MemberId> {
    corrupt.retain(|id| matches!(responses.get(id), Some((_, None))));
    corrupt
}

/// On the leader, runs the check at the configured interval.
pub async fn run(member: Handle) -> Result<(), Error> {
    let interval = Duration::from_secs(member.options().hash_check_interval_s);
    let mut next = Instant::now() + interval.min(HASH_CHECK_FIRST);
    // Start as `true` so that a new leader publishes its first result, which replaces the one that the
    // previous leader reported.
    let mut was_reported = true;
    loop {
        tokio::time::sleep_until(next).await;
        next = Instant::now() + interval;
        if member.leadership_now().is_self {
            check(&member, &mut was_reported).await?;
        } else {
            was_reported = true;
        }
    }
}

async fn check(member: &Handle, was_reported: &mut bool) -> Result<(), Error> {
    let machine = member.machine().clone();
    let (revisions, work) = (machine.revisions(), machine.work());
    let others = member.raft().status().members;
    let others = others.into_iter().filter(|(id, _)| *id != member.member_id());
    let others: Vec<_> = others.map(|(id, (other, votes))| (id, other.peer_url, votes)).collect();
    let responses = join_all(others.iter().map(|(_, url, _)| fetch_hash(member, url, revisions)));
    // Hash on all members concurrently. Otherwise, the revisions could be compacted before the last member
    // hashes them.
    let (own, responses) = join(run_blocking(work, move || machine.hash_between(revisions)), responses).await;
    let own = own?;
    member.shared.findings.report(revisions, own);
    let mut all = BTreeMap::from([(member.member_id(), (true, own))]);
    all.extend(others.iter().zip(responses).map(|((id, _, votes), hash)| (*id, (*votes, hash))));
    let mut verdict = majority_verdict(&all);
    if !verdict.corrupt.is_empty() {
        tracing::error!(revision = revisions.current, hashes = ?all, corrupt = ?verdict.corrupt, "the members' states differ");
    }
    // A check in which too few members responded proves nothing, so it leaves the alarms unchanged.
    if verdict.hash.is_some() || !verdict.corrupt.is_empty() {
        let suspects = if verdict.hash.is_none() { std::mem::take(&mut verdict.corrupt) } else { Vec::new() };
        if let Err(error) = member.maintenance().set_suspects(&suspects).await {
            tracing::warn!(%error, "failed to update the corruption alarms; the next check retries");
            verdict.corrupt.extend(suspects);
        }
    }
    verdict.corrupt.extend(unverified(member.maintenance().corrupt_members(), &all));
    if verdict.corrupt.is_empty() && !*was_reported {
        return Ok(());
    }
    *was_reported = !verdict.corrupt.is_empty();
    join_all(others.iter().map(|(_, url, _)| send_verdict(member, url, revisions, &verdict))).await;
    member.maintenance().accept_verdict(revisions, &verdict);
    Ok(())
}

async fn fetch_hash(member: &Handle, url: &str, revisions: Revisions) -> Option<u32> {
    let Revisions { current: revision, compacted } = revisions;
    let request = StateHashRequest { cluster_id: member.cluster_id(), compacted, revision };
    let mut other = member.peers().members_client(url, HASH_CHECK_TIMEOUT).ok()?;
    match other.state_hash(request).await {
        Ok(response) => response.into_inner().hash,
        Err(error) => {
            tracing::debug!(url, %error, "failed to get a member's state hash");
            None
        }
    }
}

async fn send_verdict(member: &Handle, url: &str, revisions: Revisions, verdict: &Verdict) {
    let request = VerdictRequest {
        cluster_id: member.cluster_id(),
        compacted: revisions.compacted,
        revision: revisions.current,
        hash: verdict.hash.unwrap_or_default(),
        corrupt: verdict.corrupt.iter().map(|id| id.0).collect(),
        agreed: verdict.hash.is_some(),
    };
    let Ok(mut other) = member.peers().members_client(url, HASH_CHECK_TIMEOUT) else { return };
    if let Err(error) = other.verdict(request).await {
        tracing::info!(url, %error, "failed to send the corruption check result to a member");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_member_is_corrupt_until_it_reports_a_hash_or_is_removed() {
        let responses = [(1, Some(5)), (2, None), (3, None)].map(|(id, hash)| (MemberId(id), (true, hash)));
        assert_eq!(unverified([1, 2, 4].map(MemberId).to_vec(), &responses.into()), [MemberId(2)]);
    }

    #[test]
    fn only_a_majority_of_voters_decides() {
        let check = |responses: &[(u64, bool, Option<u32>)], hash: Option<u32>, corrupt: &[u64]| {
            let responses =
                responses.iter().map(|(id, votes, hash)| (MemberId(*id), (*votes, *hash))).collect();
            let corrupt = corrupt.iter().map(|id| MemberId(*id)).collect();
            assert_eq!(majority_verdict(&responses), Verdict { hash, corrupt }, "{responses:?}");
        };
        check(&[(1, true, Some(5))], Some(5), &[]);
        check(&[(1, true, Some(5)), (2, true, Some(5)), (3, true, Some(6))], Some(5), &[3]);
        check(&[(1, true, Some(6)), (2, true, Some(5)), (3, true, Some(5))], Some(5), &[1]);
        check(&[(1, true, Some(5)), (2, true, Some(5)), (3, true, None)], Some(5), &[]);
        check(&[(1, true, Some(5)), (2, true, None), (3, true, None)], None, &[]);
        check(&[(1, true, Some(5)), (2, true, Some(6))], None, &[1, 2]);
        check(&[(1, true, Some(5)), (2, false, Some(6)), (3, false, Some(6))], Some(5), &[2, 3]);
        check(&[(1, true, Some(5)), (2, true, Some(6)), (3, true, None)], None, &[1, 2]);
    }
}
