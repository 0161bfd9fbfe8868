//! `cargo xtask faults`, `chaos`, `etcd` and `simulate`: long-running randomized tests.

use std::path::Path;
use std::process::Command;

use crate::cargo::cargo;

/// Command-line options of the `faults`, `chaos`, `etcd` and `simulate` tasks.
#[derive(clap::Args)]
pub struct Options {
    /// Arguments for the test binary, such as --seed 7 or --help.
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    arguments: Vec<String>,
}

/// A test binary and the binaries that it needs.
pub struct Program {
    /// The package that contains the binary.
    package: &'static str,
    /// The binary's name, followed by an optional subcommand.
    name: &'static str,
    /// Packages whose binaries the test starts.
    starts: &'static [&'static str],
}

/// Injects random faults into real store processes.
pub const FAULTS: Program =
    Program { package: "e2e", name: "kontiki-stress faults", starts: &["kontiki-store-bin"] };
/// Injects random faults into a cluster of real processes.
pub const CHAOS: Program = Program { package: "e2e", name: "kontiki-stress chaos", starts: &["kontiki-cli"] };
/// Compares the store with etcd on random requests.
pub const ETCD: Program = Program { package: "e2e", name: "kontiki-stress etcd", starts: &[] };
/// Simulates store clusters in one process, one per seed.
pub const SIMULATE: Program = Program { package: "simulation-tests", name: "kontiki-simulate", starts: &[] };
/// Simulates full clusters with servers, nodes and workloads.
pub const SIMULATE_CLUSTER: Program =
    Program { package: "simulation-tests", name: "kontiki-simulate-cluster", starts: &[] };

impl Program {
    /// Whether the code under test runs in separate binaries, instead of being linked into this one.
    pub fn starts_binaries(&self) -> bool {
        !self.starts.is_empty()
    }

    /// Returns a command that runs this program from `directory` without building it.
    pub fn prebuilt(&self, directory: &Path) -> Command {
        let mut words = self.name.split(' ');
        let mut command = Command::new(directory.join(words.next().unwrap_or_default()));
        command.args(words);
        command
    }
}

impl Options {
    /// Runs the cluster simulation if the first argument is `cluster`, and the store simulation otherwise.
    pub fn simulate(mut self) -> anyhow::Result<()> {
        if self.arguments.first().is_none_or(|first| first != "cluster") {
            return self.run(&SIMULATE);
        }
        self.arguments.remove(0);
        self.run(&SIMULATE_CLUSTER)
    }

    /// Runs `program` with these arguments.
    pub fn run(&self, program: &Program) -> anyhow::Result<()> {
        run(program, &self.arguments.iter().map(String::as_str).collect::<Vec<_>>())
    }
}

/// Builds the binaries under test in release mode and runs `program`.
pub fn run(program: &Program, arguments: &[&str]) -> anyhow::Result<()> {
    let mut build = vec!["build", "--release", "--bins", "--package", program.package];
    build.extend(program.starts.iter().flat_map(|package| ["--package", package]));
    cargo(&build)?;
    let name: Vec<&str> = program.name.split(' ').collect();
    let package = ["--package", program.package, "--bin", name[0], "--"];
    cargo(&[&["run", "--release", "--quiet"], &package[..], &name[1..], arguments].concat())
}
