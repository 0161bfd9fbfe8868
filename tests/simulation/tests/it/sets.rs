//! Tests for the simulation of cluster sets.

use crate::simulate;

const BINARY: &str = env!("CARGO_BIN_EXE_kontiki-simulate-cluster");

#[test]
fn a_few_seeds_keep_the_rules_of_placement() {
    simulate(BINARY, "--sets --seeds 4");
}

mod nightly {
    use super::{BINARY, simulate};

    #[test]
    fn a_batch_of_seeds_reaches_every_check() {
        let printed = simulate(BINARY, "--sets --seeds 32");
        for event in ["withdrawn objects deleted", "rollouts completed", "hubs restored", "members restored"]
        {
            assert!(printed.contains(event), "{printed}");
        }
    }

    #[test]
    fn a_seed_replays() {
        let flags = "--sets --worker --seeds 2";
        assert_eq!(simulate(BINARY, flags), simulate(BINARY, flags));
    }
}
