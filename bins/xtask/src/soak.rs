//! `cargo xtask soak`: runs the randomized tests of `make test` with new seeds for a given time.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};

use crate::cargo::{cargo, passes_with, root, target_directory};
use crate::machine::{find, is_root};
use crate::program::{self, CHAOS, ETCD, FAULTS, Program, SIMULATE, SIMULATE_CLUSTER};
use crate::verify::WORKSPACE;

/// Command-line options of the `soak` task.
#[derive(clap::Args)]
pub struct Options {
    /// Duration in minutes. The part that is running at the deadline still completes.
    #[arg(long, default_value_t = 60)]
    minutes: u64,
    /// The first seed. Defaults to the current time.
    #[arg(long)]
    seed: Option<u64>,
    /// Test the kontiki and kontiki-store binaries in this directory, and skip the parts that use neither.
    #[arg(long)]
    binaries: Option<PathBuf>,
}

/// One test suite in a soak round.
struct Part {
    name: &'static str,
    /// Approximate duration on two cores.
    minutes: u64,
    /// The required binaries, and `root` if the part needs privileges.
    needs: &'static [&'static str],
    suite: Suite,
}

enum Suite {
    /// A test binary and its arguments, without the seed.
    Program(Program, &'static str),
    /// A random sequence of disasters and recoveries on one cluster.
    Recovery,
    /// The `soak` profile of `.config/nextest.toml`, with these nextest arguments.
    Tests(&'static str),
}

const PARTS: &[Part] = &[
    Part {
        name: "simulated stores",
        minutes: 5,
        needs: &[],
        suite: Suite::Program(SIMULATE, "--seeds 1000"),
    },
    Part {
        name: "simulated clusters",
        minutes: 5,
        needs: &[],
        suite: Suite::Program(SIMULATE_CLUSTER, "--seeds 200"),
    },
    Part {
        name: "recovery commands on machines with systemd",
        minutes: 15,
        needs: &["mmdebstrap", "kubectl", "root"],
        suite: Suite::Recovery,
    },
    Part {
        name: "faults in real processes",
        minutes: 8,
        needs: &["root"],
        suite: Suite::Program(FAULTS, "--runs 50"),
    },
    Part {
        name: "faults in a whole cluster of real processes",
        minutes: 17,
        needs: &["root"],
        suite: Suite::Program(CHAOS, "--minutes 15"),
    },
    Part {
        name: "differential test against etcd",
        minutes: 2,
        needs: &["etcd"],
        suite: Suite::Program(ETCD, "--calls 100000"),
    },
    Part {
        name: "differential test against etcd, with changing users",
        minutes: 2,
        needs: &["etcd"],
        suite: Suite::Program(ETCD, "--users --calls 40000"),
    },
    Part {
        name: "randomized tests",
        minutes: 5,
        needs: &[],
        suite: Suite::Tests(
            "-p kontiki-store -p fuzz-tests -p kontiki-apiserver -p kontiki-runtime -p kontiki-ingress",
        ),
    },
];

/// Maximum number of seeds per round. Each round starts where the previous round's seed range ends.
const SEEDS: usize = 10_000;

/// Runs the test suites repeatedly until the time is up. Returns an error at the end if any suite failed.
pub fn run(options: &Options) -> anyhow::Result<()> {
    let parts = PARTS.iter().filter(|part| options.binaries.is_none() || part.suite.accepts_binaries());
    let parts: Vec<&Part> = parts.filter(|part| is_possible(part)).collect();
    ensure!(!parts.is_empty(), "no part of the soak test can run on this machine");
    let staged = options.binaries.as_deref().map(stage).transpose()?;
    let longest = parts.iter().map(|part| part.minutes).max().unwrap_or_default();
    let round: u64 = parts.iter().map(|part| part.minutes).sum();
    println!("takes {} minutes, and up to {longest} more; a round takes {round}", options.minutes);
    let first = options.seed.unwrap_or(crate::nightly::fresh_seed()?);
    let (begin, mut failed) = (Instant::now(), Vec::new());
    let rounds = (first..).step_by(SEEDS).flat_map(|seed| parts.iter().map(move |part| (seed, part)));
    for (seed, part) in rounds {
        let passed = begin.elapsed();
        if passed > Duration::from_secs(options.minutes * 60) {
            break;
        }
        println!("[{} min] {}, starting at seed {seed}", passed.as_secs() / 60, part.name);
        if let Err(error) = part.suite.run(&seed.to_string(), staged.as_deref()) {
            println!("FAILED: {error:#}");
            failed.push(format!("{} starting at seed {seed}", part.name));
        }
    }
    ensure!(failed.is_empty(), "failed: {}", failed.join("; "));
    Ok(())
}

fn is_possible(part: &Part) -> bool {
    let lacks =
        part.needs.iter().find(|&&need| if need == "root" { !is_root() } else { find(need).is_none() });
    lacks.iter().for_each(|what| println!("skipped, requires {what}: {}", part.name));
    lacks.is_none()
}

/// Copies the binaries under test into one directory with `kontiki-stress`, which looks for them next to
/// itself. Returns that directory.
fn stage(binaries: &Path) -> anyhow::Result<PathBuf> {
    let target = target_directory()?;
    let staged = target.join("soak");
    std::fs::create_dir_all(&staged)?;
    // Copying a file onto itself would truncate it.
    let is_staged = binaries.canonicalize().ok() == Some(staged.canonicalize()?);
    ensure!(!is_staged, "--binaries must not be {}, which the soak test overwrites", staged.display());
    let copy = |directory: &Path, name: &str| {
        std::fs::copy(directory.join(name), staged.join(name))
            .with_context(|| format!("copying {name} from {}", directory.display()))
    };
    copy(binaries, "kontiki")?;
    copy(binaries, "kontiki-store")?;
    // The same selection as in `make test`, so that cargo can reuse its build.
    let build = format!("build --profile quick {WORKSPACE} --bin kontiki-stress");
    cargo(&build.split(' ').collect::<Vec<_>>())?;
    copy(&target.join("quick"), "kontiki-stress")?;
    Ok(staged)
}

impl Suite {
    fn accepts_binaries(&self) -> bool {
        match self {
            Self::Program(program, _) => program.starts_binaries(),
            Self::Recovery => true,
            Self::Tests(_) => false,
        }
    }

    /// Runs the suite on the `staged` binaries, or else on a release build.
    fn run(&self, seed: &str, staged: Option<&Path>) -> anyhow::Result<()> {
        let passed = match self {
            Self::Program(program, arguments) => {
                let arguments: Vec<_> = arguments.split(' ').chain(["--seed", seed]).collect();
                let Some(staged) = staged else { return program::run(program, &arguments) };
                program.prebuilt(staged).args(arguments).env_remove("KONTIKI").status()?.success()
            }
            Self::Recovery => {
                if staged.is_none() {
                    cargo(&["build", "--release", "--package", "kontiki-cli"])?;
                }
                let kontiki = staged.unwrap_or(&target_directory()?.join("release")).join("kontiki");
                let mut script = Command::new(root()?.join("tests/e2e/machines/recovery.sh"));
                script.env("KONTIKI", kontiki).env("SEED", seed).status()?.success()
            }
            Self::Tests(selection) => {
                let line = format!("nextest run --cargo-profile release --profile soak {selection}");
                passes_with(&[("KONTIKI_SOAK", seed)], &line.split(' ').collect::<Vec<_>>())?
            }
        };
        ensure!(passed, "see above");
        Ok(())
    }
}
