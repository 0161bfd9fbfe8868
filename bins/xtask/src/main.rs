//! The project's own tasks: verify, soak, schema, bench, chaos, etcd, faults, fuzz, simulate.

mod bench;
mod cargo;
mod console;
mod docs;
mod embedder;
mod fuzz;
mod machine;
mod nextest;
mod program;
mod schema;
mod soak;
mod summary;
mod verify;

use std::process::ExitCode;

use clap::{Parser, Subcommand};

#[derive(Parser)]
#[command(about = "The project's own tasks")]
struct Arguments {
    #[command(subcommand)]
    task: Task,
}

#[derive(Subcommand)]
enum Task {
    /// Measure, and print a table: start, pod, failover, api, store, console.
    Bench(bench::Options),
    /// Build the book, with references that are generated from the code. Needs the binary `kontiki`.
    Docs,
    /// Build and run tests/embedder, a crate outside the workspace that uses only the public API.
    Embedder,
    /// Make the same random calls to our store and to etcd, and compare the answers: --calls N --seed S.
    Etcd(program::Options),
    /// Strike real processes of a store with random faults, and judge what their clients saw: --runs N --seed S.
    Faults(program::Options),
    /// Strike a whole cluster of real processes and containers with random faults, and check its invariants: --minutes N --seed S.
    Chaos(program::Options),
    /// Feed every decoder with bytes that nobody meant, guided by coverage.
    Fuzz(fuzz::Options),
    /// Derive the committed schema table from the published definitions.
    Schema(schema::Options),
    /// Simulate whole clusters of the store, each from a seed and with its own faults: --seeds N --seed S --bug M4.
    /// `simulate cluster` does the same with servers, nodes and workloads.
    Simulate(program::Options),
    /// Go on with what `verify` tries with a few seeds, for a given time.
    Soak(soak::Options),
    /// Run tests and checks, and count the results.
    Verify(verify::Options),
}

fn main() -> anyhow::Result<ExitCode> {
    match Arguments::parse().task {
        Task::Bench(options) => bench::run(&options),
        Task::Docs => docs::run(),
        Task::Embedder => embedder::run(),
        Task::Etcd(options) => options.run(&program::ETCD),
        Task::Chaos(options) => options.run(&program::CHAOS),
        Task::Faults(options) => options.run(&program::FAULTS),
        Task::Fuzz(options) => fuzz::run(&options),
        Task::Schema(options) => schema::run(&options),
        Task::Simulate(options) => options.simulate(),
        Task::Soak(options) => soak::run(&options),
        Task::Verify(options) => return verify::run(&options),
    }?;
    Ok(ExitCode::SUCCESS)
}
