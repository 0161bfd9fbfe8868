//! Tests for the store simulation.

use crate::reports;

const BINARY: &str = env!("CARGO_BIN_EXE_kontiki-simulate");

fn report(seed: u64) -> simulation_tests::Report {
    reports(BINARY, seed, 1).remove(0)
}

fn check_seeds(seeds: impl IntoIterator<Item = u64>) {
    let invalid: u64 = seeds.into_iter().map(|seed| report(seed).coverage.of("invalid runs")).sum();
    assert!(invalid <= 1, "{invalid} runs had too little traffic to show anything");
}

fn check_replay(seed: u64) {
    let first = report(seed);
    assert_eq!(first, report(seed));
    assert!(first.coverage.of("events") > 1000, "a short trace shows little:\n{}", first.coverage);
    assert_ne!(first.digest, report(seed + 1000).digest);
}

#[test]
fn a_few_seeds_keep_the_invariants() {
    // Seed 3 is known to detect injected bug M4, in which an acknowledged write is not durable.
    check_seeds([0, 2, 3]);
}

#[test]
fn the_same_seed_gives_the_same_trace() {
    check_replay(1);
}

mod nightly {
    use super::{check_replay, check_seeds};

    #[test]
    fn more_seeds_give_the_same_trace() {
        [3, 5].into_iter().for_each(check_replay);
    }

    #[test]
    fn seeds_that_once_failed() {
        check_seeds([8008, 10_341, 50_007, 103_220]);
    }

    /// Defines tests of eight seeds each, so that they run in parallel.
    macro_rules! parts {
        ($($name:ident: $first:literal,)*) => { $(#[test] fn $name() { check_seeds(($first..).take(8)) })* };
    }

    parts! {
        from_0: 0, from_8: 8, from_16: 16, from_24: 24,
        from_32: 32, from_40: 40, from_48: 48, from_56: 56,
        from_64: 64, from_72: 72, from_80: 80, from_88: 88,
        from_96: 96, from_104: 104, from_112: 112, from_120: 120,
    }

    #[cfg(feature = "known-bugs")]
    bugs! {
        simulation_tests::store::BUGS, 512;
        a_quorum_is_counted_wrongly: M1 from 16,
        stale_acknowledgements_count: M2 from 13,
        entries_are_written_before_the_vote: M3 from 0,
        entries_are_told_durable_before_they_are: M4 from 3,
        the_applied_index_is_written_apart: M5 from 0,
        reads_are_not_confirmed: M6 from 1,
        reads_are_served_under_a_lease: M7 from 1,
        progress_runs_ahead: M8 from 6,
        watches_are_told_twice_after_an_image: M9 from 10,
        slow_watches_lose_changes: M10 from 1,
        deletions_at_the_compacted_revision_go: M11 from 1,
        the_revision_is_taken_from_the_keys: M12 from 3,
        watches_of_the_future_are_told_the_past: M13 from 0,
        reads_depend_on_what_was_removed_here: M14 from 1,
        old_leaders_end_leases: M15 from 91,
        wiped_members_vote: M16 from 5,
        failed_syncs_are_tried_again: M17 from 4,
        damaged_logs_pass_for_shorter_ones: M18 from 2,
    }
}
