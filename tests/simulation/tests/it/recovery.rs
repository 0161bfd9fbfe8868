//! Tests for the cluster simulation's recovery mode.

use crate::simulate;

const BINARY: &str = env!("CARGO_BIN_EXE_kontiki-simulate-cluster");

#[test]
fn a_few_seeds_lose_no_data() {
    simulate(BINARY, "--recovery --seeds 4");
}

#[test]
fn two_old_servers_accept_no_write_after_a_restore() {
    simulate(BINARY, "--recovery --seeds 1 --in-order --operations join,join,backup,restore");
}

#[test]
fn agents_forget_the_old_cluster_and_adopt_their_containers_after_each_restore() {
    simulate(BINARY, "--recovery --seeds 2 --in-order --operations undo-pod-deletion,undo-pod-deletion");
}

#[test]
fn moves_lose_no_write() {
    let printed = simulate(BINARY, "--recovery --seeds 1 --steps 4 --operations move-volume");
    assert!(printed.contains("Move by Request Succeeded"), "{printed}");
}

/// The nightly part `pairs` runs all of them.
#[test]
fn a_move_loses_no_write_if_the_cluster_is_restored_or_its_server_restarts() {
    let printed = simulate(BINARY, "--recovery --pairs --first move-volume --second restore,restart-server");
    assert!(printed.contains("2 pairs passed"), "{printed}");
}

mod nightly {
    use super::{BINARY, simulate};

    #[test]
    fn one_and_three_servers_lose_no_data() {
        let printed = simulate(BINARY, "--recovery --seeds 64");
        for event in [
            "operation: Restore",
            "operation: RevertServerDisk",
            "rotations completed",
            "dry runs that matched",
            "deleted volumes back in use",
            "volumes erased on request",
            "recovered volumes in use",
            "rolled back volumes in use",
            "VolumeSnapshots restored",
            "indexes repaired",
            "interruption in Copying",
            "protected volumes checked",
        ] {
            assert!(printed.contains(event), "{printed}");
        }
    }

    #[test]
    fn a_seed_with_a_restore_replays() {
        let flags =
            "--recovery --worker --seeds 1 --in-order --operations delete-set,backup,undelete,restore,join";
        assert_eq!(simulate(BINARY, flags), simulate(BINARY, flags));
    }

    #[test]
    fn a_seed_with_volume_operations_replays() {
        let flags =
            "--recovery --worker --seeds 2 --in-order --operations move-volume,damage-backup,lose-machine";
        assert_eq!(simulate(BINARY, flags), simulate(BINARY, flags));
    }

    #[test]
    fn backups_resume_in_a_full_and_damaged_location() {
        let printed = simulate(BINARY, "--recovery --seeds 8 --steps 1 --operations fill-location");
        assert!(printed.contains("indexes repaired"), "{printed}");
    }

    #[test]
    fn backups_resume_after_a_lost_disk_returns() {
        simulate(
            BINARY,
            "--recovery --seeds 8 --in-order --operations lose-node-disk,wait,revert-node-disk,skip-ahead",
        );
    }

    #[test]
    fn a_founder_that_is_reverted_to_before_the_joins_is_replaced() {
        let printed =
            simulate(BINARY, "--recovery --seeds 1 --in-order --operations join,join,revert-server-disk");
        assert!(printed.contains("servers replaced"), "{printed}");
    }
}
