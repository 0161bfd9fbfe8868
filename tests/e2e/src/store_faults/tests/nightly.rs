//! The faults and workloads for which `make test` has no time.

use super::check;
use crate::store_faults::{
    bank, cluster,
    contender::Guards,
    crashes::{self, Durability},
    fault::Fault,
    full, isolated, locks, power, reads,
};

/// The number of crashes in the crash-point test, and how many disk operations later each successive crash
/// occurs.
const LIVES: (u32, usize) = (100, 1);
/// The number of crashes in the power-loss test, and how many disk operations later each successive crash
/// occurs.
const LIVES_WITHOUT_POWER: (u32, usize) = (60, 7);

/// A disk that is full of old revisions recovers without manual repair.
#[test]
fn a_compaction_frees_a_full_disk() -> anyhow::Result<()> {
    skip_if!(cluster::missing());
    isolated(full::freed_by_compaction(1))
}

fn check_crashes(left: Durability, (lives, more): (u32, usize)) -> anyhow::Result<()> {
    let power = || (left == Durability::Synced).then(power::missing).flatten();
    skip_if!(cluster::missing().or_else(power));
    let ran = isolated(crashes::after_changes(lives, more, left));
    println!("{left:?}: {:?}", ran?);
    Ok(())
}

/// Acknowledged writes survive a crash at any disk operation.
#[test]
fn a_member_survives_a_crash_at_each_disk_operation() -> anyhow::Result<()> {
    check_crashes(Durability::Written, LIVES)
}

/// Acknowledged writes survive even if each crash loses all unsynced data.
#[test]
fn a_member_survives_power_loss_during_disk_operations() -> anyhow::Result<()> {
    check_crashes(Durability::Synced, LIVES_WITHOUT_POWER)
}

/// A hanging disk blocks only the requests that read from it.
#[test]
fn hanging_reads_do_not_block_other_requests() -> anyhow::Result<()> {
    skip_if!(cluster::missing());
    isolated(reads::check_hanging_reads())
}

fn check_locks(fault: Fault, guards: Guards) -> anyhow::Result<()> {
    skip_if!(cluster::missing());
    let seen = isolated(locks::run(fault, 1, guards))?;
    println!("{fault:?}: {seen:?}");
    Ok(())
}

#[test]
fn locks_outlive_the_leader() -> anyhow::Result<()> {
    check_locks(Fault::KillLeader, Guards::Checked)
}

/// A leader that was paused for longer than the lease TTL must not expire leases when it resumes.
#[test]
fn locks_outlive_a_paused_leader() -> anyhow::Result<()> {
    check_locks(Fault::PauseLeader, Guards::Checked)
}

fn check_bank(fault: Fault) -> anyhow::Result<()> {
    skip_if!(cluster::missing());
    let seen = isolated(bank::run(fault, 1))?;
    println!("{fault:?}: {seen:?}");
    Ok(())
}

#[test]
fn transfers_survive_a_leader_crash() -> anyhow::Result<()> {
    check_bank(Fault::KillLeader)
}

#[test]
fn transfers_survive_a_partition() -> anyhow::Result<()> {
    check_bank(Fault::CutLeader)
}

/// Verifies that the lock checker detects unfenced writes from holders whose lease has expired.
#[test]
fn writes_without_a_lock_are_noticed() -> anyhow::Result<()> {
    skip_if!(cluster::missing());
    let error =
        check_locks(Fault::KillFollower, Guards::Trusted).expect_err("an unfenced write was not detected");
    assert!(format!("{error:#}").contains("was made while"), "{error:#}");
    Ok(())
}

faults! {
    a_follower_is_killed: KillFollower,
    a_majority_is_killed: KillMajority,
    all_are_started_again: RollingRestart,
    the_leader_stumbles: PauseLeaderShortly,
    the_leader_is_paused_for_long: PauseLeaderLong,
    a_follower_is_cut_off: CutFollower,
    the_leader_is_not_heard: MuteLeader,
    the_leader_does_not_hear: DeafenLeader,
    the_leaders_link_flaps: FlapLeader,
    the_leaders_disk_is_slow: SlowDisk,
    the_leaders_disk_fails: FailingDisk,
    one_sync_of_the_leader_fails: FailingDiskOnce,
    the_leaders_disk_is_very_slow: VerySlowDisk,
    the_leader_dies_while_the_other_disks_are_slow: KillLeaderOnSlowDisks,
    a_followers_disk_hangs: HangingFollower,
    the_leaders_disk_hangs: HangingLeader,
    the_leaders_clock_jumps: JumpingClock,
    a_followers_disk_is_full: FullFollower,
    the_leaders_disk_is_full: FullLeader,
    all_disks_are_full: FullDisks,
    the_leaders_links_are_slow: DelayedLeader,
    all_links_are_slow: DelayedLinks,
    the_leaders_links_lose: LossyLeader,
    all_links_lose: LossyLinks,
    the_leaders_links_are_narrow: NarrowLeader,
    the_leader_may_open_no_more_files: FewFiles,
    the_leader_gets_no_more_memory: LittleMemory,
    the_leaders_group_has_little_of_a_core: CpuQuota,
    the_leaders_group_gets_no_more_memory: MemoryQuota,
    a_follower_is_replaced: ReplaceFollower,
    a_follower_is_moved: MoveFollower,
    members_come_and_go: GrowAndShrink,
    a_followers_log_is_flipped: FlipLogOfFollower,
    the_leaders_log_is_flipped: FlipLogOfLeader,
    a_stopped_log_is_flipped: FlipLogOfStopped,
    a_stopped_log_is_truncated: TruncateLogOfStopped,
    a_stopped_log_lacks_a_segment: RemoveLogOfStopped,
    a_damaged_member_begins_anew: MendLogOfStopped,
    a_followers_table_is_flipped: FlipTableOfFollower,
    the_leaders_table_is_flipped: FlipTableOfLeader,
    a_stopped_table_is_truncated: TruncateTableOfStopped,
    a_stopped_table_is_lost: RemoveTableOfStopped,
    a_stopped_manifest_is_lost: RemoveManifestOfStopped,
    a_stopped_current_is_lost: RemoveCurrentOfStopped,
    a_followers_manifest_is_lost: RemoveManifestOfFollower,
}
