//! Tests for the cluster simulation's fault matrix. The nightly part `matrix` runs all of its cells.

use std::process::Command;

use crate::simulate;

const BINARY: &str = env!("CARGO_BIN_EXE_kontiki-simulate-cluster");

#[test]
fn the_application_survives_a_leader_that_loses_power_or_fills_its_disk() {
    let flags = "--matrix --faults power-off,nearly-full-disk --victims leader-of-all --moments started";
    let printed = simulate(BINARY, flags);
    assert_eq!(printed.matches(" 0 of 1 ").count(), 2, "{printed}");
}

#[test]
fn an_agent_that_stays_on_a_full_server_fails_the_cell() {
    fails("nearly-full-disk", "stuck-agent", "nodes");
}

/// Requires a cell with this defect to fail `check`, and to print its replay command.
fn fails(fault: &str, defect: &str, check: &str) {
    let flags = format!("--matrix --faults={fault} --victims=leader --moments=steady --defect={defect}");
    let output = Command::new(BINARY).args(flags.split(' ')).output().expect("it starts");
    let printed = String::from_utf8_lossy(&output.stdout);
    assert!(!output.status.success() && printed.starts_with(&format!("seed 0: {check}")), "{printed}");
    assert!(printed.contains(&format!("{flags} --seed 0 --loud")), "{printed}");
}

mod nightly {
    use super::fails;

    #[test]
    fn every_check_can_fail() {
        for (fault, defect, check) in [
            ("power-off", "stuck-client", "api"),
            ("clock-ahead", "deleted-pod", "pods"),
            ("clock-ahead", "firewall", "endpoints"),
            ("power-off", "cordon", "replicas"),
            ("power-off", "no-repair", "repair"),
        ] {
            fails(fault, defect, check);
        }
    }
}
