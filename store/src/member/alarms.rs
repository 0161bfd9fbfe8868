//! Alarms: members that have no space left, and members whose data is corrupt.
//!
//! As in etcd, alarms are replicated, and an operator can raise and clear them. Unlike in etcd, automatically
//! raised alarms clear themselves once their cause is gone.
//!
//! A member whose disk is nearly full rejects puts. If it is the leader, it transfers leadership to a member
//! with free space, because all puts go through the leader. While a manually raised alarm is active, no
//! member accepts puts.
//!
//! While a replicated `CORRUPT` alarm is active, no member proposes changes to keys or leases. The check
//! precedes the log, so members of any version apply the same commands.

use std::collections::BTreeSet;

use futures::future::BoxFuture;
use raft::MemberId;
use store_client::Error;
use tokio::time::timeout;

use super::{Handle, Maintenance};
use crate::limits::{ALARM_LIST_WAIT, ALARM_TIMEOUT};
use crate::machine::command::Command;
use crate::mvcc::alarms::{Alarm, PROMOTION_REQUEST};

/// etcd's alarm type for a nearly full disk.
pub const NO_SPACE: u8 = 1;
/// etcd's alarm type for a member whose data differs from that of its peers.
pub const CORRUPT: u8 = 2;

impl<'a> Maintenance<'a> {
    /// Returns all alarms known to this member as (member ID, alarm type).
    pub(crate) fn alarms(self) -> BTreeSet<(u64, u8)> {
        let members = self.member.raft().status().members;
        let replicated = self.member.machine().alarms();
        let replicated = replicated.iter().filter(|raised| {
            // Ignore automatic alarms of removed members.
            raised.kind != PROMOTION_REQUEST
                && (raised.by_hand || members.contains_key(&MemberId(raised.member)))
        });
        let mut alarms: BTreeSet<_> = replicated.map(|raised| (raised.member, raised.kind)).collect();
        if self.member.shared.disk_space.is_full() {
            alarms.insert((self.member.member_id().0, NO_SPACE));
        }
        alarms.extend(self.corrupt_members().into_iter().map(|id| (id.0, CORRUPT)));
        alarms
    }

    /// Catches up before alarms are listed, because one may just have been raised or disarmed through another
    /// member. The wait is short, because operators need the list most when this member cannot catch up.
    pub(crate) async fn prepare_alarm_list(self) {
        if self.member.is_ready() && self.member.leadership_now().leader.is_some() {
            let _elapsed = timeout(ALARM_LIST_WAIT, self.refresh_alarms()).await;
        }
    }

    /// Raises a manual alarm.
    pub(crate) async fn raise_alarm(self, member: u64, kind: u8) -> Result<(), Error> {
        self.set_alarm(Alarm { member, kind, by_hand: true }, true).await
    }

    /// Clears a manual or automatic alarm and returns whether it was active. It is raised again if the cause
    /// persists.
    pub(crate) async fn end_alarm(self, member: u64, kind: u8) -> Result<bool, Error> {
        self.member.read_index().await?;
        let replicated = self.member.machine().alarms();
        let concerned = replicated.iter().filter(|raised| (raised.member, raised.kind) == (member, kind));
        let mut ended = kind == CORRUPT && self.forget_corrupt(MemberId(member)).await;
        for raised in concerned {
            self.set_alarm(*raised, false).await?;
            ended = true;
        }
        Ok(ended)
    }

    /// Whether this member refuses puts, because its disk is nearly full or because an operator raised the
    /// alarm.
    pub fn no_space(self) -> bool {
        let by_hand = |raised: &Alarm| raised.by_hand && raised.kind == NO_SPACE;
        self.member.shared.disk_space.is_full() || self.member.machine().alarms().iter().any(by_hand)
    }

    /// Whether a replicated `CORRUPT` alarm is active.
    pub fn is_cluster_corrupt(self) -> bool {
        let is_member = |id| self.member.raft().status().members.contains_key(&MemberId(id));
        let is_active = |it: &Alarm| it.kind == CORRUPT && (it.by_hand || is_member(it.member));
        self.member.machine().alarms().iter().any(is_active)
    }

    /// Fails if puts are rejected for lack of space.
    pub(super) async fn check_space(self) -> Result<(), Error> {
        let Err(refusal) = self.member.check_disk_space() else { return Ok(()) };
        // A member without space may be unable to catch up.
        if self.member.shared.disk_space.is_full() {
            return Err(refusal);
        }
        self.refresh_alarms().await;
        self.member.check_disk_space()
    }

    /// Catches up before a write is rejected, because the alarm may just have been disarmed through another
    /// member. Without a quorum, the alarm stands. Boxed so that it does not inflate the future of every write.
    pub(super) fn refresh_alarms(self) -> BoxFuture<'a, ()> {
        Box::pin(async move { drop(self.member.read_index().await) })
    }

    /// Replaces the automatic `CORRUPT` alarms with alarms for `suspects`.
    pub(super) async fn set_suspects(self, suspects: &[MemberId]) -> Result<(), Error> {
        let wanted: BTreeSet<_> =
            suspects.iter().map(|id| Alarm { member: id.0, kind: CORRUPT, by_hand: false }).collect();
        let mut raised = BTreeSet::clone(&self.member.machine().alarms());
        raised.retain(|alarm| alarm.kind == CORRUPT && !alarm.by_hand);
        for alarm in &wanted - &raised {
            self.set_alarm(alarm, true).await?;
        }
        for alarm in &raised - &wanted {
            self.set_alarm(alarm, false).await?;
        }
        Ok(())
    }

    async fn set_alarm(self, raised: Alarm, on: bool) -> Result<(), Error> {
        self.member.propose(&Command::Alarm { alarm: raised, on }).await.map(drop)
    }
}

/// Raises or clears this member's disk space alarm. On failure, the next disk check retries.
pub(super) async fn report_space(member: &Handle, is_full: bool) {
    let raised = Alarm { member: member.member_id().0, kind: NO_SPACE, by_hand: false };
    if member.machine().alarms().contains(&raised) == is_full {
        return;
    }
    match timeout(ALARM_TIMEOUT, member.maintenance().set_alarm(raised, is_full)).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => tracing::debug!(%error, "failed to update the disk space alarm; will retry"),
        Err(_elapsed) => tracing::debug!("timed out updating the disk space alarm; will retry"),
    }
}

/// If this member is the leader, transfers leadership to a member with free disk space, if any.
pub(super) async fn hand_over_leadership(member: &Handle) {
    if !member.leadership_now().is_self {
        return;
    }
    let (status, alarms) = (member.raft().status(), member.maintenance().alarms());
    let is_fit = |id: &MemberId| {
        let votes = status.members.get(id).is_some_and(|(_, voter)| *voter);
        votes && status.responsive.contains(id) && !alarms.iter().any(|(member, _)| *member == id.0)
    };
    let fit = status.matched.iter().filter(|(id, _)| is_fit(id));
    let Some((new_leader, _)) = fit.max_by_key(|(_, matched)| **matched) else { return };
    match member.raft().transfer_leadership(*new_leader).await {
        Ok(()) => tracing::info!(%new_leader, "transferred leadership to a member with free disk space"),
        Err(error) => tracing::info!(%new_leader, %error, "failed to transfer leadership; will retry"),
    }
}
