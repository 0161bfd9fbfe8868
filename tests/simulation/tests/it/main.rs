//! Checks that the invariants hold for fixed seeds, and that seeds replay deterministically.

use std::process::Command;

use simulation_tests::Report;

mod builder;
mod cluster;
mod controllers;
mod matrix;
mod recovery;
mod sets;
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
