//! Deterministic single-threaded simulation of a whole cluster, run by `cargo xtask simulate cluster`.
//!
//! ```text
//!  batch: boots one cluster, then forks for each of its seeds
//!    seed ──► plan ──► run: workloads start ─► one scenario ─► overlapping faults ─► healing ─► convergence ─► tasks and memory
//!
//!  hosts server-N: kontiki::ControlPlane (store, registry, API server, scheduler, controllers) on a simulated disk
//!  hosts node-N:   the agent on a simulated machine, with the client that real nodes use
//!  host clients:   the workloads, and the invariants on API objects (tests/harness/src/workloads)
//! ```
//!
//! With `--recovery`, a smaller cluster runs the [`recovery`] operations instead. With `--matrix`, three
//! machines go through every single fault of the [`matrix`]. With `--sets`, three clusters place workloads
//! as a [cluster set](sets).
//!
//! Disks, the storage engine, connections, TLS (hosts are identified by address), clocks and randomness are
//! simulated. `docs/testing.md` lists the checks.

mod allocator;
mod batch;
mod limits;
mod log;
mod matrix;
mod plan;
mod recovery;
mod run;
mod scenarios;
mod sets;

use clap::Parser;
use simulation_tests::driver::{self, Cases, Simulation};

kontiki::simulation::install!();

#[derive(Parser)]
#[command(about = "Simulates whole clusters, each with its own faults, and checks the invariants")]
struct Flags {
    #[command(flatten)]
    common: driver::Arguments,
    /// With --loud, also print every change of the store at the end.
    #[arg(long, requires = "loud")]
    history: bool,
    /// Combine deletions, undelete, rollback, backup, restore, volume operations and faults, and check that no
    /// data is lost.
    #[arg(long)]
    recovery: bool,
    #[command(flatten)]
    recovery_options: recovery::Options,
    /// Run each combination of a fault, the machine that it hits and a moment, and print the recovery times.
    #[arg(long, conflicts_with = "recovery")]
    matrix: bool,
    #[command(flatten)]
    matrix_options: matrix::Selection,
    /// Combine edits, mistakes, deletions, partitions and restores in a cluster set, and check the rules of
    /// workload placement.
    #[arg(long, conflicts_with_all = ["recovery", "matrix"])]
    sets: bool,
}

fn main() -> anyhow::Result<()> {
    let Flags { common, history, recovery, recovery_options, matrix, matrix_options, sets } = Flags::parse();
    let (flags, suite) = if recovery {
        (recovery_options.flags(), batch::Suite::Recovery(recovery_options.clone()))
    } else if matrix {
        (matrix_options.flags(), batch::Suite::Matrix(matrix_options.clone()))
    } else if sets {
        (vec!["--sets".to_owned()], batch::Suite::Sets)
    } else {
        (Vec::new(), batch::Suite::Workloads)
    };
    let pairs = recovery_options.pairs.then_some(&recovery_options as &dyn Cases);
    let simulation = Simulation {
        command: "cargo xtask simulate cluster",
        flags: &flags,
        batch_seeds: suite.batch_seeds(),
        work: &|seeds| batch::work(seeds, &suite),
        cases: matrix.then_some(&matrix_options as &dyn Cases).or(pairs),
    };
    simulation.run(common, |seed| batch::run_verbose(seed, &suite, history))
}
