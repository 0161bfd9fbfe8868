//! Tests for the cluster simulation.

use crate::{reports, simulate};

const BINARY: &str = env!("CARGO_BIN_EXE_kontiki-simulate-cluster");

#[test]
fn a_few_seeds_keep_the_invariants() {
    reports(BINARY, 56, 2);
}

mod nightly {
    use super::{BINARY, reports, simulate};

    #[test]
    fn three_servers_keep_the_invariants() {
        // Half of these seeds retain so little of the Raft log that a lagging server needs a snapshot.
        let printed = simulate(BINARY, "--seed 56 --seeds 16");
        for scenario in
            ["SlowLeader", "KilledLeader", "ManyTerms", "CutServer", "DeadNode", "LossyNode", "SilentNodes"]
        {
            assert!(printed.contains(&format!("scenario: {scenario}")), "{printed}");
        }
    }

    #[test]
    fn a_lone_server_keeps_the_invariants() {
        simulate(BINARY, "--seed 224 --seeds 4");
    }

    #[test]
    fn a_seed_gives_the_same_trace_regardless_of_earlier_runs() {
        let digests: Vec<u64> = reports(BINARY, 14, 2).iter().map(|report| report.digest).collect();
        assert_ne!(digests[0], digests[1]);
        assert_eq!(reports(BINARY, 15, 1)[0].digest, digests[1]);
        assert!(simulate(BINARY, "--loud --seed 15").ends_with(&format!("seed 15: {:016x}\n", digests[1])));
    }
}
