//! Each class of fault once.

use clap::ValueEnum as _;
use harness::store_load::workload::Reads;

use crate::store_faults::{
    bank, cluster,
    contender::Guards,
    crashes::{self, Left},
    fault::Fault,
    full, isolated, locks, power, reads, run,
};

/// Lives of a member that is killed again and again, and by how many changes of its disk each is longer.
const LIVES: (u32, usize) = (100, 1);
/// The same where each loses what was not synced.
const LIVES_WITHOUT_POWER: (u32, usize) = (60, 7);

fn check(fault: Fault) -> anyhow::Result<()> {
    if let Some(missing) = fault.lacks() {
        test_support::skip(missing);
        return Ok(());
    }
    let report = isolated(run::run(fault, 1, Reads::Linearizable))?;
    println!("{fault:?}: {report:?}");
    Ok(())
}

/// The harness is checked too: reads that skip the agreement are stale while their member is cut off. In one run or another: its two clients
/// may both wait for the answer to a write.
#[test]
fn stale_reads_are_noticed() -> anyhow::Result<()> {
    if let Some(missing) = cluster::missing() {
        test_support::skip(missing);
        return Ok(());
    }
    for seed in 1..=20 {
        if let Err(error) = isolated(run::run(Fault::CutFollower, seed, Reads::Serializable)) {
            assert!(error.to_string().starts_with("S4"), "{error:#}");
            return Ok(());
        }
    }
    panic!("stale reads were taken for fresh ones")
}

/// No state is there that a human must repair: the disk is full of what nobody needs any more.
#[test]
fn a_compaction_frees_a_full_disk() -> anyhow::Result<()> {
    if let Some(missing) = cluster::missing() {
        test_support::skip(missing);
        return Ok(());
    }
    isolated(full::freed_by_compaction(1))
}

fn check_crashes(left: Left, (lives, more): (u32, usize)) -> anyhow::Result<()> {
    let power = || (left == Left::Synced).then(power::missing).flatten();
    if let Some(missing) = cluster::missing().or_else(power) {
        test_support::skip(missing);
        return Ok(());
    }
    let ran = isolated(crashes::after_changes(lives, more, left));
    println!("{left:?}: {:?}", ran?);
    Ok(())
}

/// Whatever a member was doing with its disk when it was killed.
#[test]
fn a_member_outlives_a_crash_at_each_change_of_its_disk() -> anyhow::Result<()> {
    check_crashes(Left::Written, LIVES)
}

/// The same where all is gone that was not synced by then.
#[test]
fn a_member_outlives_power_cuts_at_changes_of_its_disk() -> anyhow::Result<()> {
    check_crashes(Left::Synced, LIVES_WITHOUT_POWER)
}

/// A disk that hangs is waited for by those who need it.
#[test]
fn reads_that_hang_hold_up_nobody_else() -> anyhow::Result<()> {
    if let Some(missing) = cluster::missing() {
        test_support::skip(missing);
        return Ok(());
    }
    isolated(reads::hold_up_nobody_else())
}

fn check_locks(fault: Fault, guards: Guards) -> anyhow::Result<()> {
    if let Some(missing) = cluster::missing() {
        test_support::skip(missing);
        return Ok(());
    }
    let seen = isolated(locks::run(fault, 1, guards))?;
    println!("{fault:?}: {seen:?}");
    Ok(())
}

#[test]
#[ignore = "one of its kind is enough here; `cargo xtask faults` strikes it too"]
fn locks_outlive_the_leader() -> anyhow::Result<()> {
    check_locks(Fault::KillLeader, Guards::Checked)
}

/// A leader that is away for longer than leases live must not end them when it comes back.
#[test]
fn locks_outlive_a_paused_leader() -> anyhow::Result<()> {
    check_locks(Fault::PauseLeader, Guards::Checked)
}

fn check_bank(fault: Fault) -> anyhow::Result<()> {
    if let Some(missing) = cluster::missing() {
        test_support::skip(missing);
        return Ok(());
    }
    let seen = isolated(bank::run(fault, 1))?;
    println!("{fault:?}: {seen:?}");
    Ok(())
}

#[test]
fn money_outlives_the_leader() -> anyhow::Result<()> {
    check_bank(Fault::KillLeader)
}

#[test]
#[ignore = "one of its kind is enough here; `cargo xtask faults` strikes it too"]
fn money_outlives_a_cut() -> anyhow::Result<()> {
    check_bank(Fault::CutLeader)
}

/// The harness is checked too: silent holders that trust in their lease write when it is over.
#[test]
#[ignore = "the judges have their own tests; this one takes its time"]
fn writes_without_a_lock_are_noticed() -> anyhow::Result<()> {
    if let Some(missing) = cluster::missing() {
        test_support::skip(missing);
        return Ok(());
    }
    let error = check_locks(Fault::KillFollower, Guards::Trusted).expect_err("a stranger's write was taken");
    assert!(format!("{error:#}").contains("was made while"), "{error:#}");
    Ok(())
}

macro_rules! faults {
    ($($(#[$attribute:meta])* $name:ident: $fault:ident,)*) => {
        $($(#[$attribute])* #[test] fn $name() -> anyhow::Result<()> { check(Fault::$fault) })*

        #[test]
        fn every_class_is_tried() {
            let tried = [$(Fault::$fault),*];
            assert!(Fault::value_variants().iter().all(|fault| tried.contains(fault)));
        }
    };
}

faults! {
    the_leader_is_killed: KillLeader,
    a_follower_is_killed: KillFollower,
    a_majority_is_killed: KillMajority,
    all_are_killed: KillAll,
    all_lose_their_power: LosePower,
    all_are_started_again: RollingRestart,
    the_leader_stumbles: PauseLeaderShortly,
    the_leader_is_paused: PauseLeader,
    #[ignore = "takes ten election timeouts; `cargo xtask faults` strikes it too"]
    the_leader_is_paused_for_long: PauseLeaderLong,
    the_leader_is_cut_off: CutLeader,
    a_follower_is_cut_off: CutFollower,
    the_leader_is_not_heard: MuteLeader,
    the_leader_does_not_hear: DeafenLeader,
    the_leaders_link_flaps: FlapLeader,
    the_leaders_disk_is_slow: SlowDisk,
    the_leaders_disk_fails: FailingDisk,
    one_sync_of_the_leader_fails: FailingDiskOnce,
    the_leaders_disk_is_very_slow: VerySlowDisk,
    a_followers_disk_hangs: HangingFollower,
    the_leaders_disk_hangs: HangingLeader,
    the_leaders_clock_jumps: JumpingClock,
    #[ignore = "one of its kind is enough here; `cargo xtask faults` strikes it too"]
    a_followers_disk_is_full: FullFollower,
    the_leaders_disk_is_full: FullLeader,
    #[ignore = "one of its kind is enough here; `cargo xtask faults` strikes it too"]
    all_disks_are_full: FullDisks,
    #[ignore = "one of its kind is enough here; `cargo xtask faults` strikes it too"]
    the_leaders_links_are_slow: DelayedLeader,
    all_links_are_slow: DelayedLinks,
    #[ignore = "one of its kind is enough here; `cargo xtask faults` strikes it too"]
    the_leaders_links_lose: LossyLeader,
    all_links_lose: LossyLinks,
    #[ignore = "one of its kind is enough here; `cargo xtask faults` strikes it too"]
    the_leaders_links_are_narrow: NarrowLeader,
    the_leader_may_open_no_more_files: FewFiles,
    the_leader_gets_no_more_memory: LittleMemory,
    the_leaders_group_has_little_of_a_core: CpuQuota,
    the_leaders_group_gets_no_more_memory: MemoryQuota,
    #[ignore = "one of its kind is enough here; `cargo xtask faults` strikes it too"]
    a_follower_is_replaced: ReplaceFollower,
    the_leader_is_replaced: ReplaceLeader,
    a_follower_is_moved: MoveFollower,
    members_come_and_go: GrowAndShrink,
    #[ignore = "one of its kind is enough here; `cargo xtask faults` strikes it too"]
    a_followers_log_is_flipped: FlipLogOfFollower,
    the_leaders_log_is_flipped: FlipLogOfLeader,
    #[ignore = "one of its kind is enough here; `cargo xtask faults` strikes it too"]
    a_stopped_log_is_flipped: FlipLogOfStopped,
    #[ignore = "one of its kind is enough here; `cargo xtask faults` strikes it too"]
    a_stopped_log_is_truncated: TruncateLogOfStopped,
    #[ignore = "one of its kind is enough here; `cargo xtask faults` strikes it too"]
    a_stopped_log_lacks_a_segment: RemoveLogOfStopped,
    a_damaged_member_begins_anew: MendLogOfStopped,
    a_followers_table_is_flipped: FlipTableOfFollower,
    #[ignore = "one of its kind is enough here; `cargo xtask faults` strikes it too"]
    the_leaders_table_is_flipped: FlipTableOfLeader,
    a_stopped_table_is_truncated: TruncateTableOfStopped,
    #[ignore = "one of its kind is enough here; `cargo xtask faults` strikes it too"]
    a_stopped_table_is_lost: RemoveTableOfStopped,
    #[ignore = "one of its kind is enough here; `cargo xtask faults` strikes it too"]
    a_stopped_manifest_is_lost: RemoveManifestOfStopped,
    #[ignore = "one of its kind is enough here; `cargo xtask faults` strikes it too"]
    a_stopped_current_is_lost: RemoveCurrentOfStopped,
    #[ignore = "one of its kind is enough here; `cargo xtask faults` strikes it too"]
    a_followers_manifest_is_lost: RemoveManifestOfFollower,
}
