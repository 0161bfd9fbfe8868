//! The long-running random fault test behind `cargo xtask faults`.

use crate::store_faults::contender::Guards;
use crate::store_faults::coverage::Coverage;
use crate::store_faults::fault::Fault;
use crate::store_faults::{bank, cluster, locks, run};
use anyhow::Context;
use clap::{Parser, ValueEnum};
use harness::store_load::workload::Reads;

/// The percentage of runs that may be invalid because the machine was busy.
const INVALID_PERCENT_MAX: u64 = 2;

/// The workloads to choose from. Repetition increases the probability.
const LOADS: [Load; 4] = [Load::Keys, Load::Keys, Load::Locks, Load::Bank];
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{Rng, SeedableRng};

/// Injects faults into real store processes under load, and checks the client histories.
#[derive(Parser)]
pub struct Arguments {
    /// Number of runs.
    #[arg(long, default_value_t = 20)]
    runs: u64,
    /// Inject only this fault, named as in the run reports.
    #[arg(long)]
    only: Option<String>,
    /// The workload: key-value operations, lock contention or bank transfers. Random by default.
    #[arg(long)]
    load: Option<Load>,
    /// The seed for faults and requests. Timing is not reproducible.
    #[arg(long, default_value_t = 1)]
    seed: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Load {
    Keys,
    Locks,
    Bank,
}

/// Performs one run. Returns its report and its event counters.
async fn inject(fault: Fault, load: Load, seed: u64) -> anyhow::Result<(String, Coverage)> {
    let seen = match load {
        Load::Keys => {
            let report = run::run(fault, seed, Reads::Linearizable).await?;
            return Ok((format!("{report:?}"), report.seen));
        }
        Load::Locks => locks::run(fault, seed, Guards::Checked).await?,
        Load::Bank => bank::run(fault, seed).await?,
    };
    Ok((format!("{seen:?}"), seen))
}

/// Completes all runs, then returns an error if any failed.
pub async fn run(arguments: &Arguments) -> anyhow::Result<()> {
    if let Some(missing) = cluster::missing() {
        anyhow::bail!("the machine lacks {missing}");
    }
    let wanted = |fault: &Fault| arguments.only.as_ref().is_none_or(|only| format!("{fault:?}") == *only);
    let possible = |fault: &Fault| match fault.missing_requirement() {
        None => true,
        Some(missing) => {
            println!("{fault:?} is left out: the machine lacks {missing}");
            false
        }
    };
    let faults: Vec<Fault> =
        Fault::value_variants().iter().copied().filter(wanted).filter(possible).collect();
    let mut rng = StdRng::seed_from_u64(arguments.seed);
    let (mut failed, mut invalid, mut seen) = (0, 0, Coverage::default());
    for number in 1..=arguments.runs {
        let fault = *faults.choose(&mut rng).context("no class of faults has this name")?;
        let load = *LOADS.choose(&mut rng).unwrap_or(&Load::Keys);
        let load = arguments.load.unwrap_or(if fault.suits_all() { load } else { Load::Keys });
        match inject(fault, load, rng.random()).await {
            Ok((reported, happened)) => {
                println!("{number}: {fault:?}, {load:?}: {reported}");
                seen.merge(&happened);
            }
            Err(error) => {
                let is_invalid_run = error.root_cause().to_string().starts_with("invalid run");
                *(if is_invalid_run { &mut invalid } else { &mut failed }) += 1;
                println!("{number}: {fault:?}, {load:?}: FAILED: {error:#}");
            }
        }
    }
    println!("in all: {seen:?}");
    anyhow::ensure!(failed == 0, "{failed} of {} runs failed", arguments.runs);
    anyhow::ensure!(
        invalid * 100 <= arguments.runs * INVALID_PERCENT_MAX,
        "{invalid} of {} runs saw too little traffic",
        arguments.runs
    );
    Ok(())
}
