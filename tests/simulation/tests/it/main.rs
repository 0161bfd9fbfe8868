//! Fixed seeds keep the invariants, a seed replays, and each known bug is found. Only `make test-all` runs the modules named `extended`.

use std::process::Command;

use simulation_tests::Report;

/// One test for each known bug. A search begins at a seed that is known to find its bug, and tries up to `$seeds` if the code has changed.
macro_rules! bugs {
    ($all:expr, $seeds:literal; $($name:ident: $bug:ident from $seed:literal $(with $flags:literal)?,)*) => {
        $(#[test]
        fn $name() {
            print!("{}", crate::simulate(super::BINARY, concat!("--bug ", stringify!($bug), " --seeds ", $seeds, " --seed ", $seed $(, " ", $flags)?)));
        })*

        #[test]
        fn every_bug_is_looked_for() {
            let all: Vec<String> = $all.iter().map(|bug| format!("{bug:?}")).collect();
            assert_eq!(all, [$(stringify!($bug)),*]);
        }
    };
}

mod builder;
mod cluster;
mod recovery;
mod simulator;
mod store;
mod volumes;

/// Runs a simulation, which must succeed, and returns its output.
fn simulate(binary: &str, arguments: &str) -> String {
    let output = Command::new(binary).args(arguments.split(' ')).output().expect("it starts");
    let printed = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(output.status.success(), "{printed}{}", String::from_utf8_lossy(&output.stderr));
    printed
}

/// Runs `count` seeds of one batch, which must keep the invariants.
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
