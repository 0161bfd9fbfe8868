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
fn moves_lose_no_write() {
    let printed = simulate(BINARY, "--recovery --seeds 1 --steps 4 --operations move-volume");
    assert!(printed.contains("Move by Request Succeeded"), "{printed}");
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

    // Any change to the cluster's code alters which seeds trigger a bug. Restricting the simulated operations
    // keeps the search for such a seed short.
    bugs! {
        simulation_tests::RECOVERY_BUGS, 128;
        a_lost_store_founds_an_empty_cluster: R1 from 1 with "--recovery --steps 4 --operations write,scale,lose-server-disk",
        a_restore_erases_an_undeleted_volume: R2 from 14 with "--recovery --in-order --operations delete-set,backup,undelete,restore",
        a_stale_order_erases_an_undeleted_volume: R3 from 3 with "--recovery --in-order --operations \
            delete-namespace,node-outage,delete-volume,delete-volume,undelete-volume,undelete-volume,undelete,delete-set,delete-set",
        a_rollback_deletes_claims: R4 from 2 with "--recovery --operations scale,rollback",
        a_lost_pack_spoils_later_backups: V1 from 3 with "--recovery --steps 4 --operations damage-backup",
        a_cluster_restore_reverts_a_live_volume: V2 from 0 with "--recovery --in-order --operations backup,add-node,restore,wait",
        recovery_ignores_the_source_of_a_move: V3 from 121 with "--recovery --steps 1 --operations lose-target",
    }
}
