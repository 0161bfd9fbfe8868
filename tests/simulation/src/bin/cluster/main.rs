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
//! With `--recovery`, a smaller cluster runs the operations of [`recovery`] instead.
//!
//! Replaced are disks, the storage engine, connections, TLS (the address of a host says who it is), clocks and randomness.
//! `docs/testing.md` says what is checked.

mod allocator;
mod batch;
mod limits;
mod log;
mod plan;
mod recovery;
mod run;
mod scenarios;

use api::known_bugs::switch;
use clap::Parser;
use simulation_tests::driver::{self, Simulation};
use simulation_tests::{CLUSTER_BUGS, RECOVERY_BUGS};

kontiki::simulation::install!();

#[derive(Parser)]
#[command(about = "Simulates whole clusters, each with its own faults, and checks the invariants")]
struct Flags {
    #[command(flatten)]
    common: driver::Arguments,
    /// With --loud, also print every change of the store at the end.
    #[arg(long, requires = "loud")]
    history: bool,
    /// Combine deletions, undelete, rollback, backup, restore and disk faults, and check that no data is lost.
    #[arg(long)]
    recovery: bool,
    #[command(flatten)]
    recovery_options: recovery::Options,
}

fn main() -> anyhow::Result<()> {
    let Flags { common, history, recovery, recovery_options } = Flags::parse();
    let recovery = recovery.then_some(&recovery_options);
    let simulation = Simulation {
        command: "cargo xtask simulate cluster",
        flags: &recovery.map(recovery::Options::flags).unwrap_or_default(),
        bugs: if recovery.is_some() { &RECOVERY_BUGS[..] } else { &CLUSTER_BUGS[..] },
        batch_seeds: limits::BATCH_SEEDS,
        work: &|seeds, bug| {
            switch(bug);
            batch::work(seeds, recovery)
        },
    };
    simulation.run(common, |seed, bug| {
        switch(bug);
        batch::aloud(seed, recovery, history)
    })
}
