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
    // Seed 3 is known to detect an acknowledged write that is not durable.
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
}
