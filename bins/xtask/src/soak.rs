//! `cargo xtask soak`: runs the randomized tests of `make test` with new seeds for a given time.

use std::process::Command;
use std::time::{Duration, Instant, SystemTime};

use anyhow::ensure;

use crate::cargo::{cargo, passes_with, target_directory};
use crate::machine::{has, is_root};
use crate::program::{self, CHAOS, ETCD, FAULTS, SIMULATE, SIMULATE_CLUSTER};

/// Command-line options of the `soak` task.
#[derive(clap::Args)]
pub struct Options {
    /// Duration in minutes. The part that is running at the deadline still completes.
    #[arg(long, default_value_t = 60)]
    minutes: u64,
    /// The first seed. Defaults to the current time.
    #[arg(long)]
    seed: Option<u64>,
}

/// One test suite in a soak round.
struct Part {
    name: &'static str,
    /// Approximate duration on two cores.
    minutes: u64,
    /// Returns a prerequisite that this machine lacks, if any.
    lacks: fn() -> Option<&'static str>,
    /// Runs the suite, starting at the given seed.
    run: fn(&str) -> anyhow::Result<()>,
}

const PARTS: &[Part] = &[
    Part {
        name: "simulated stores",
        minutes: 5,
        lacks: || None,
        run: |seed| program::run(&SIMULATE, &["--seeds", "1000", "--seed", seed]),
    },
    Part {
        name: "simulated clusters",
        minutes: 5,
        lacks: || None,
        run: |seed| program::run(&SIMULATE_CLUSTER, &["--seeds", "200", "--seed", seed]),
    },
    Part {
        name: "recovery commands on machines with systemd",
        minutes: 15,
        lacks: || {
            let tool = ["mmdebstrap", "kubectl"].into_iter().find(|tool| !has(&[tool]));
            tool.or((!is_root()).then_some("root"))
        },
        run: recovery_commands,
    },
    Part {
        name: "faults in real processes",
        minutes: 8,
        lacks: || (!is_root()).then_some("root"),
        run: |seed| program::run(&FAULTS, &["--runs", "50", "--seed", seed]),
    },
    Part {
        name: "faults in a whole cluster of real processes",
        minutes: 17,
        lacks: || (!is_root()).then_some("root"),
        run: |seed| program::run(&CHAOS, &["--minutes", "15", "--seed", seed]),
    },
    Part {
        name: "differential test against etcd",
        minutes: 2,
        lacks: || (!has(&["etcd"])).then_some("etcd"),
        run: |seed| program::run(&ETCD, &["--calls", "100000", "--seed", seed]),
    },
    Part {
        name: "differential test against etcd, with changing users",
        minutes: 2,
        lacks: || (!has(&["etcd"])).then_some("etcd"),
        run: |seed| program::run(&ETCD, &["--users", "--calls", "40000", "--seed", seed]),
    },
    Part {
        name: "randomized tests",
        minutes: 5,
        lacks: || None,
        run: |seed| {
            let packages =
                ["kontiki-store", "fuzz-tests", "kontiki-apiserver", "kontiki-runtime", "kontiki-ingress"];
            tests(seed, packages.map(|package| ["--package", package]).as_flattened())
        },
    },
    Part {
        name: "fault tests that `make test` skips",
        minutes: 4,
        lacks: || (!is_root()).then_some("root"),
        run: |seed| tests(seed, &["--package", "e2e", "--run-ignored", "only"]),
    },
];

/// Maximum number of seeds per round. The next round starts after them.
const SEEDS: usize = 10_000;

/// Runs rounds until the time is up. Returns an error at the end if any part failed.
pub fn run(options: &Options) -> anyhow::Result<()> {
    let parts: Vec<&Part> = PARTS.iter().filter(|part| is_possible(part)).collect();
    let longest = parts.iter().map(|part| part.minutes).max().unwrap_or_default();
    let round: u64 = parts.iter().map(|part| part.minutes).sum();
    println!("takes {} minutes, and up to {longest} more; a round takes {round}", options.minutes);
    let now = || SystemTime::UNIX_EPOCH.elapsed().map_or(0, |since| since.as_secs());
    let first = options.seed.unwrap_or_else(now);
    let (begin, mut failed) = (Instant::now(), Vec::new());
    let rounds = (first..).step_by(SEEDS).flat_map(|seed| parts.iter().map(move |part| (seed, part)));
    for (seed, part) in rounds {
        let passed = begin.elapsed();
        if passed > Duration::from_secs(options.minutes * 60) {
            break;
        }
        println!("[{} min] {}, starting at seed {seed}", passed.as_secs() / 60, part.name);
        if let Err(error) = (part.run)(&seed.to_string()) {
            println!("FAILED: {error:#}");
            failed.push(format!("{} starting at seed {seed}", part.name));
        }
    }
    ensure!(failed.is_empty(), "failed: {}", failed.join("; "));
    Ok(())
}

fn is_possible(part: &Part) -> bool {
    let lacks = (part.lacks)();
    lacks.iter().for_each(|what| println!("skipped, requires {what}: {}", part.name));
    lacks.is_none()
}

/// Runs a random sequence of disasters and recoveries on one cluster.
fn recovery_commands(seed: &str) -> anyhow::Result<()> {
    cargo(&["build", "--release", "--package", "kontiki-cli"])?;
    let xtask = std::env::var("CARGO_MANIFEST_DIR")?;
    let mut script = Command::new(format!("{xtask}/../../tests/e2e/machines/recovery.sh"));
    script.env("KONTIKI", target_directory()?.join("release/kontiki")).env("SEED", seed);
    ensure!(script.status()?.success(), "see above");
    Ok(())
}

/// Runs the tests that the `soak` profile in `.config/nextest.toml` selects in the given packages.
fn tests(seed: &str, which: &[&str]) -> anyhow::Result<()> {
    let run = ["nextest", "run", "--cargo-profile", "release", "--profile", "soak"];
    ensure!(passes_with(&[("KONTIKI_SOAK", seed)], &[&run[..], which].concat())?, "see above");
    Ok(())
}
