//! Runs each type of fault once.

use clap::ValueEnum as _;
use harness::store_load::workload::Reads;

use crate::store_faults::{cluster, fault::Fault, isolated, run};

/// Defines a test for each fault, and lists the faults in `TESTED`.
macro_rules! faults {
    ($($name:ident: $fault:ident,)*) => {
        $(#[test] fn $name() -> anyhow::Result<()> { check(Fault::$fault) })*

        pub(super) const TESTED: &[Fault] = &[$(Fault::$fault),*];
    };
}

/// Skips the test if the argument names a missing requirement.
macro_rules! skip_if {
    ($missing:expr) => {
        if let Some(missing) = $missing {
            test_support::skip(missing);
            return Ok(());
        }
    };
}

mod nightly;

faults! {
    the_leader_is_killed: KillLeader,
    all_are_killed: KillAll,
    all_lose_their_power: LosePower,
    the_leader_is_paused: PauseLeader,
    the_leader_is_cut_off: CutLeader,
    the_leader_is_replaced: ReplaceLeader,
}

#[test]
fn every_class_is_exercised() {
    let tested = [TESTED, nightly::TESTED].concat();
    assert!(Fault::value_variants().iter().all(|fault| tested.contains(fault)));
}

fn check(fault: Fault) -> anyhow::Result<()> {
    skip_if!(fault.missing_requirement());
    let report = isolated(run::run(fault, 1, Reads::Linearizable))?;
    println!("{fault:?}: {report:?}");
    Ok(())
}

/// Verifies that the linearizability checker detects stale serializable reads from a partitioned member. This
/// may take several seeds, because both of the member's clients can be blocked on writes and never read.
#[test]
fn stale_reads_are_noticed() -> anyhow::Result<()> {
    skip_if!(cluster::missing());
    for seed in 1..=20 {
        if let Err(error) = isolated(run::run(Fault::CutFollower, seed, Reads::Serializable)) {
            assert!(error.to_string().starts_with("S4"), "{error:#}");
            return Ok(());
        }
    }
    panic!("stale reads were taken for fresh ones")
}
