//! A whole Kubernetes cluster in one thread, from one seed; what `cargo xtask simulate cluster` runs.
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
//! Replaced are disks, the storage engine, connections, TLS (the address of a host says who it is), clocks and randomness.
//! `docs/testing.md` says what is checked.

mod batch;
mod cluster;
mod faults;
mod limits;
mod log;
mod node;
mod plan;
mod run;
mod scenarios;
mod server;
mod system;

use clap::Parser;
use simulation_tests::driver::{self, Simulation};

#[derive(Parser)]
#[command(about = "Simulates whole clusters, each with its own faults, and checks the invariants")]
struct Flags {
    #[command(flatten)]
    common: driver::Arguments,
    /// With --loud, also print every change of the store at the end.
    #[arg(long, requires = "loud")]
    history: bool,
}

fn main() -> anyhow::Result<()> {
    let Flags { common, history } = Flags::parse();
    let simulation = Simulation {
        command: "cargo xtask simulate cluster",
        bugs: &simulation_tests::CLUSTER_BUGS,
        batch_seeds: limits::BATCH_SEEDS,
        work: batch::work,
    };
    simulation.run(common, |seed, bug| batch::aloud(seed, bug, history))
}
