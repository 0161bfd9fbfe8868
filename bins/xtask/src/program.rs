//! `cargo xtask faults`, `chaos`, `etcd`, `simulate`: programs of the tests that go on for as long as one likes.

use crate::cargo::cargo;

/// Options of the task.
#[derive(clap::Args)]
pub struct Options {
    /// What the program is told, such as --seed 7 or --help.
    #[arg(trailing_var_arg = true, allow_hyphen_values = true)]
    arguments: Vec<String>,
}

/// A program and what it wants beside itself.
pub struct Program {
    /// Its package.
    package: &'static str,
    /// Its name, and its subcommand if it has one.
    name: &'static str,
    /// Packages whose programs it starts.
    starts: &'static [&'static str],
}

/// Random faults in real processes of a store.
pub const FAULTS: Program =
    Program { package: "e2e", name: "kontiki-stress faults", starts: &["kontiki-store-bin"] };
/// Random faults in a whole cluster of real processes.
pub const CHAOS: Program = Program { package: "e2e", name: "kontiki-stress chaos", starts: &["kontiki-cli"] };
/// The same random calls to our store and to etcd.
pub const ETCD: Program = Program { package: "e2e", name: "kontiki-stress etcd", starts: &[] };
/// Clusters in one process, one seed each.
pub const SIMULATE: Program = Program { package: "simulation-tests", name: "kontiki-simulate", starts: &[] };
/// The same with servers, nodes and workloads.
pub const SIMULATE_CLUSTER: Program =
    Program { package: "simulation-tests", name: "kontiki-simulate-cluster", starts: &[] };

impl Options {
    /// Runs the simulation of the whole cluster if the first argument is `cluster`, and otherwise that of the store.
    pub fn simulate(mut self) -> anyhow::Result<()> {
        if self.arguments.first().is_none_or(|first| first != "cluster") {
            return self.run(&SIMULATE);
        }
        self.arguments.remove(0);
        self.run(&SIMULATE_CLUSTER)
    }

    /// Runs a program with what it is told.
    pub fn run(&self, program: &Program) -> anyhow::Result<()> {
        run(program, &self.arguments.iter().map(String::as_str).collect::<Vec<_>>())
    }
}

/// Builds what is tested as users get it, and runs the program.
pub fn run(program: &Program, arguments: &[&str]) -> anyhow::Result<()> {
    let mut build = vec!["build", "--release", "--bins", "--package", program.package];
    build.extend(program.starts.iter().flat_map(|package| ["--package", package]));
    let features = if program.package == SIMULATE.package { "--features=known-bugs" } else { "--features=" };
    build.push(features);
    cargo(&build)?;
    let name: Vec<&str> = program.name.split(' ').collect();
    let package = ["--package", program.package, "--bin", name[0], "--"];
    cargo(&[&["run", "--release", "--quiet", features], &package[..], &name[1..], arguments].concat())
}
