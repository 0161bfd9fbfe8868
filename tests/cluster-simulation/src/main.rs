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

use std::collections::BTreeMap;
use std::ops::Range;

use anyhow::ensure;
use api::known_bugs::Bug;
use clap::Parser;
use simulator::coverage::Coverage;

const BUGS: [Bug; 8] = [Bug::K1, Bug::K2, Bug::K3, Bug::K4, Bug::K5, Bug::K6, Bug::K7, Bug::K8];

#[derive(Parser)]
#[command(about = "Simulates whole clusters, each with its own faults, and checks the invariants")]
struct Arguments {
    /// How many seeds.
    #[arg(long, default_value_t = limits::SEEDS)]
    seeds: u64,
    /// The first of them.
    #[arg(long, default_value_t = 0)]
    seed: u64,
    /// Run only the first seed, and print all that happens. RUST_LOG chooses what the hosts log.
    #[arg(long)]
    loud: bool,
    /// With --loud, also print every change of the store at the end.
    #[arg(long, requires = "loud")]
    history: bool,
    /// Seeds that run at the same time.
    #[arg(long, default_value_t = 2)]
    jobs: usize,
    /// Switch a known bug on (K4, say), and stop at the first seed that fails with it and passes without.
    #[arg(long, value_parser = bug_named)]
    bug: Option<Bug>,
    /// Switch each known bug on in turn, and count the seeds that find it.
    #[arg(long)]
    census: bool,
    /// Run seeds of one batch in this process, and print their reports as lines of JSON.
    #[arg(long, hide = true)]
    worker: bool,
}

fn main() -> anyhow::Result<()> {
    let Arguments { seeds, seed, loud, history, jobs, bug, census, worker } = Arguments::parse();
    let seeds = seed..seed.saturating_add(seeds);
    match bug {
        _ if worker => batch::work(seeds, bug),
        _ if loud => aloud(seed, bug, history),
        _ if census => BUGS.into_iter().try_for_each(|bug| count(bug, seeds.clone(), jobs)),
        Some(bug) => look_for(bug, seeds),
        None => all(seeds, jobs),
    }
}

fn bug_named(name: &str) -> Result<Bug, &'static str> {
    BUGS.into_iter().find(|bug| format!("{bug:?}") == name).ok_or("the known bugs are K1 to K8")
}

fn aloud(seed: u64, bug: Option<Bug>, history: bool) -> anyhow::Result<()> {
    let report = batch::aloud(seed, bug, history)?;
    println!("{}seed {seed}: {:016x}", report.coverage, report.digest);
    report.failure.map_or(Ok(()), |failure| Err(anyhow::anyhow!("seed {seed}: {failure}")))
}

fn all(seeds: Range<u64>, jobs: usize) -> anyhow::Result<()> {
    let (mut failed, mut coverage, count) = (Vec::new(), Coverage::default(), seeds.end - seeds.start);
    batch::each(seeds, None, jobs, |report| {
        coverage.merge(&report.coverage);
        if let Some(failure) = report.failure {
            println!("seed {0}: {failure}\n  cargo xtask simulate cluster --seed {0} --loud", report.seed);
            failed.push(report.seed);
        }
        true
    })?;
    failed.sort_unstable();
    let hours = coverage.of("simulated ms") as f64 / 3_600_000.0;
    print!("{count} seeds, {hours:.2} simulated hours, {} failed {failed:?}\n{coverage}", failed.len());
    ensure!(failed.is_empty(), "{} of {count} seeds failed", failed.len());
    Ok(())
}

fn look_for(bug: Bug, seeds: Range<u64>) -> anyhow::Result<()> {
    let mut found = None;
    batch::each(seeds.clone(), Some(bug), 1, |report| {
        found = report.failure.map(|failure| (report.seed, failure));
        found.is_none()
    })?;
    let Some((seed, failure)) = found else { anyhow::bail!("{bug:?} was not found by the seeds {seeds:?}") };
    let mut without = None;
    batch::each(seed..seed + 1, None, 1, |report| {
        without = report.failure;
        true
    })?;
    if let Some(failure) = without {
        anyhow::bail!("seed {seed} also fails without {bug:?}: {failure}");
    }
    println!("{bug:?}: seed {seed}: {failure}");
    Ok(())
}

fn count(bug: Bug, seeds: Range<u64>, jobs: usize) -> anyhow::Result<()> {
    let mut found: BTreeMap<String, Vec<u64>> = BTreeMap::new();
    batch::each(seeds, Some(bug), jobs, |report| {
        report
            .failure
            .into_iter()
            .for_each(|failure| found.entry(failure.check).or_default().push(report.seed));
        true
    })?;
    found.values_mut().for_each(|seeds| seeds.sort_unstable());
    println!("{bug:?}: {found:?}");
    Ok(())
}
