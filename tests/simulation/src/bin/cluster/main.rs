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
//! With `--recovery`, a smaller cluster runs the [`recovery`] operations instead.
//!
//! Disks, the storage engine, connections, TLS (hosts are identified by address), clocks and randomness are
//! simulated. `docs/testing.md` lists the checks.

mod allocator;
mod batch;
mod limits;
mod log;
mod plan;
mod recovery;
mod run;
mod scenarios;

use clap::Parser;
use simulation_tests::driver::{self, Simulation};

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
}

fn main() -> anyhow::Result<()> {
    let Flags { common, history, recovery, recovery_options } = Flags::parse();
    let (flags, suite) = if recovery {
        (recovery_options.flags(), batch::Suite::Recovery(recovery_options))
    } else {
        (Vec::new(), batch::Suite::Workloads)
    };
    let simulation = Simulation {
        command: "cargo xtask simulate cluster",
        flags: &flags,
        batch_seeds: limits::BATCH_SEEDS,
        work: &|seeds| batch::work(seeds, &suite),
    };
    simulation.run(common, |seed| batch::run_verbose(seed, &suite, history))
}
