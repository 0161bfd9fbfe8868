//! Development tasks: verify, nightly, coverage, soak, schema, bench, chaos, etcd, faults, fuzz, simulate.

mod api;
mod bench;
mod cargo;
mod console;
mod coverage;
mod docs;
mod fuzz;
mod machine;
mod nextest;
mod nightly;
mod program;
mod schema;
mod soak;
mod summary;
mod verify;

use std::process::ExitCode;

use clap::{Parser, Subcommand};

#[derive(Parser)]
#[command(about = "Development tasks for Kontiki")]
struct Arguments {
    #[command(subcommand)]
    task: Task,
}

#[derive(Subcommand)]
enum Task {
    /// Update docs/api.txt, the snapshot of the public API.
    Api,
    /// Run a benchmark and print a table, or generate the performance page with `report`.
    Bench(bench::Options),
    /// Run the tests and report which lines they execute. `make coverage` sets up the instrumented build.
    Coverage(coverage::Options),
    /// Build the book, including reference pages generated from the code. Requires the `kontiki` binary.
    Docs,
    /// Send the same random requests to the store and to etcd, and compare the responses: --calls N --seed S.
    Etcd(program::Options),
    /// Inject random faults into real store processes, and check the client histories: --runs N --seed S.
    Faults(program::Options),
    /// Inject random faults into a cluster of real processes and containers, and check its invariants:
    /// --minutes N --seed S.
    Chaos(program::Options),
    /// Run coverage-guided fuzzing on every decoder.
    Fuzz(fuzz::Options),
    /// Run the tests that `make test` omits, in named parts.
    Nightly(nightly::Options),
    /// Generate the checked-in schema table from the Kubernetes OpenAPI definitions.
    Schema(schema::Options),
    /// Simulate store clusters with seeded faults: --seeds N --seed S. `simulate cluster` adds
    /// servers, nodes and workloads.
    Simulate(program::Options),
    /// Run the randomized tests with new seeds for a given time.
    Soak(soak::Options),
    /// Run tests and checks, and count the results.
    Verify(verify::Options),
}

fn main() -> anyhow::Result<ExitCode> {
    match Arguments::parse().task {
        Task::Api => api::run(true),
        Task::Bench(options) => bench::run(&options),
        Task::Coverage(options) => return coverage::run(&options),
        Task::Docs => docs::run(),
        Task::Etcd(options) => options.run(&program::ETCD),
        Task::Chaos(options) => options.run(&program::CHAOS),
        Task::Faults(options) => options.run(&program::FAULTS),
        Task::Fuzz(options) => fuzz::run(&options),
        Task::Nightly(options) => return nightly::run(&options),
        Task::Schema(options) => schema::run(&options),
        Task::Simulate(options) => options.simulate(),
        Task::Soak(options) => soak::run(&options),
        Task::Verify(options) => return verify::run(&options),
    }?;
    Ok(ExitCode::SUCCESS)
}
