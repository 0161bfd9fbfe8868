//! Checks that the invariants hold for fixed seeds, that seeds replay deterministically, and that each known
//! bug is detected.

use std::process::Command;

use simulation_tests::Report;

/// Generates one test per known bug. Each test starts at a seed known to trigger the bug, and tries up to
/// `$seeds` seeds in case code changes have altered the run.
macro_rules! bugs {
    ($all:expr, $seeds:literal; $($name:ident: $bug:ident from $seed:literal $(with $flags:literal)?,)*) => {
        mod known_bugs {
            $(#[test]
            fn $name() {
                print!("{}", crate::simulate(super::super::BINARY, concat!("--bug ", stringify!($bug), " --seeds ", $seeds, " --seed ", $seed $(, " ", $flags)?)));
            })*

            #[test]
            fn every_bug_has_a_search() {
                let all: Vec<String> = $all.iter().map(|bug| format!("{bug:?}")).collect();
                assert_eq!(all, [$(stringify!($bug)),*]);
            }
        }
    };
}

mod builder;
mod cluster;
mod recovery;
mod simulator;
mod store;
mod verdicts;

/// Runs a simulation, which must succeed, and returns its output.
fn simulate(binary: &str, arguments: &str) -> String {
    let output = Command::new(binary).args(arguments.split(' ')).output().expect("it starts");
    let printed = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(output.status.success(), "{printed}{}", String::from_utf8_lossy(&output.stderr));
    printed
}

/// Runs `count` seeds from one batch and asserts that the invariants hold.
fn reports(binary: &str, first: u64, count: usize) -> Vec<Report> {
    let printed = simulate(binary, &format!("--worker --seed {first} --seeds {count}"));
    let reports: Vec<Report> =
        printed.lines().map(|line| serde_json::from_str(line).expect("it is a report")).collect();
    assert_eq!(reports.len(), count);
    for Report { seed, failure, .. } in &reports {
        if let Some(failure) = failure {
            panic!("seed {seed}: {failure}\nto replay it: {binary} --seed {seed} --loud");
        }
    }
    reports
}
