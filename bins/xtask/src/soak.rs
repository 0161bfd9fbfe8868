//! `cargo xtask soak`: what `make test` tries with a few seeds, tried with others for as long as one likes.

use std::process::Command;
use std::time::{Duration, Instant, SystemTime};

use anyhow::ensure;

use crate::cargo::{cargo, passes_with, target_directory};
use crate::machine::{has, is_root};
use crate::program::{self, CHAOS, ETCD, FAULTS, SIMULATE, SIMULATE_CLUSTER};

/// Options of the task.
#[derive(clap::Args)]
pub struct Options {
    /// How long. The part that is under way then comes to its end.
    #[arg(long, default_value_t = 60)]
    minutes: u64,
    /// The first seed; another one each time if it is not given.
    #[arg(long)]
    seed: Option<u64>,
}

/// A part of each round.
struct Part {
    name: &'static str,
    /// How long it takes on two cores.
    minutes: u64,
    /// What it needs that this machine lacks.
    lacks: fn() -> Option<&'static str>,
    /// Runs it from a seed on.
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
        name: "the same calls to our store and to etcd",
        minutes: 2,
        lacks: || (!has(&["etcd"])).then_some("etcd"),
        run: |seed| program::run(&ETCD, &["--calls", "100000", "--seed", seed]),
    },
    Part {
        name: "the same by users who come and go",
        minutes: 2,
        lacks: || (!has(&["etcd"])).then_some("etcd"),
        run: |seed| program::run(&ETCD, &["--users", "--calls", "40000", "--seed", seed]),
    },
    Part {
        name: "tests that make up their input",
        minutes: 5,
        lacks: || None,
        run: |seed| {
            let packages =
                ["kontiki-store", "fuzz-tests", "kontiki-apiserver", "kontiki-runtime", "kontiki-ingress"];
            tests(seed, packages.map(|package| ["--package", package]).as_flattened())
        },
    },
    Part {
        name: "faults that make test leaves out",
        minutes: 4,
        lacks: || (!is_root()).then_some("root"),
        run: |seed| tests(seed, &["--package", "e2e", "--run-ignored", "only"]),
    },
];

/// Seeds of a round, at most; the next one begins after them.
const SEEDS: usize = 10_000;

/// Goes round until the time is over, and fails at its end if anything did.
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
        println!("[{} min] {}, from seed {seed} on", passed.as_secs() / 60, part.name);
        if let Err(error) = (part.run)(&seed.to_string()) {
            println!("FAILED: {error:#}");
            failed.push(format!("{} from seed {seed} on", part.name));
        }
    }
    ensure!(failed.is_empty(), "failed: {}", failed.join("; "));
    Ok(())
}

fn is_possible(part: &Part) -> bool {
    let lacks = (part.lacks)();
    lacks.iter().for_each(|what| println!("left out without {what}: {}", part.name));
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

/// Runs tests of some packages; the profile `soak` in `.config/nextest.toml` says which.
fn tests(seed: &str, which: &[&str]) -> anyhow::Result<()> {
    let run = ["nextest", "run", "--cargo-profile", "release", "--profile", "soak"];
    ensure!(passes_with(&[("KONTIKI_SOAK", seed)], &[&run[..], which].concat())?, "see above");
    Ok(())
}
