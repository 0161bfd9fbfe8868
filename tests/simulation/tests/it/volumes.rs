//! The simulation of volume backups, moves and restores.

use crate::simulate;

const BINARY: &str = env!("CARGO_BIN_EXE_kontiki-simulate-cluster");

#[test]
fn interrupted_moves_lose_no_write() {
    let printed = simulate(BINARY, "--volumes --seeds 3");
    assert!(printed.contains("moved copies in use"), "{printed}");
}

mod nightly {
    use super::{BINARY, simulate};

    #[test]
    fn one_and_three_servers_keep_one_valid_copy() {
        let printed = simulate(BINARY, "--volumes --seed 10 --seeds 24");
        for event in ["restored copies in use", "request: Cancel", "the location fails", "a server is killed"]
        {
            assert!(printed.contains(event), "{printed}");
        }
    }

    #[test]
    fn a_seed_with_volume_operations_replays() {
        let flags = "--volumes --worker --seeds 2";
        assert_eq!(simulate(BINARY, flags), simulate(BINARY, flags));
    }
}
