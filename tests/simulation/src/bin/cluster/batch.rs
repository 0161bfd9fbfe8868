//! Runs simulation seeds in batches. A worker process boots one cluster, determined by the batch number, and
//! forks for each seed, so a seed's result does not depend on earlier seeds.

use std::io::Write;
use std::ops::Range;
use std::path::Path;

use anyhow::ensure;
use kontiki::simulation::engine::{self, Checkpoint, Cluster, Failure, Tree};
use simulation_tests::Report;

use crate::limits::BATCH_SEEDS;
use crate::matrix::{self, Matrix};
use crate::recovery::{self, Recovery};
use crate::sets::Sets;
use crate::{log, run};

/// Selects the cluster and the operations of a run.
#[derive(Clone)]
pub enum Suite {
    Workloads,
    Recovery(recovery::Options),
    Matrix(matrix::Selection),
    Sets,
}

impl Suite {
    /// The number of consecutive seeds that share a booted cluster.
    pub fn batch_seeds(&self) -> u64 {
        match self {
            Self::Workloads | Self::Recovery(_) | Self::Sets => BATCH_SEEDS,
            Self::Matrix(selection) => selection.cells_per_moment(),
        }
    }
}

/// A booted cluster that is the starting state for every seed in a batch.
pub trait Booted {
    fn cluster(&mut self) -> &mut Cluster;
    /// Runs one seed. All random number generators are already seeded with it.
    fn play_seed(&mut self, seed: u64) -> Result<(), Failure>;
}

/// Runs seeds of one batch in a worker process, and prints a JSON report for each.
pub fn work(seeds: Range<u64>, suite: &Suite) -> anyhow::Result<()> {
    let [batch, last] = [seeds.start, seeds.end.saturating_sub(1)].map(|seed| seed / suite.batch_seeds());
    ensure!(batch == last, "the seeds {seeds:?} span multiple batches");
    let suite = suite.clone();
    engine::isolate(batch, move |directory| {
        let mut booted = boot(batch, suite, directory, false)
            .and_then(|booted| Ok((Checkpoint::new(booted.cluster(), directory)?, booted)));
        for seed in seeds {
            let report = match &mut booted {
                Ok((checkpoint, booted)) => checkpoint.fork(|| run::run(&mut **booted, seed)),
                Err(failure) => Err(failure.clone()),
            };
            let line =
                serde_json::to_string(&report.unwrap_or_else(|failure| Report::failed(seed, failure)))?;
            if writeln!(std::io::stdout(), "{line}").is_err() {
                break;
            }
        }
        anyhow::Ok(())
    })?
}

/// Runs one seed in this process with verbose output.
pub fn run_verbose(seed: u64, suite: &Suite, history: bool) -> anyhow::Result<Report> {
    engine::log::start();
    let (batch, suite) = (seed / suite.batch_seeds(), suite.clone());
    engine::isolate(batch, move |directory| {
        let booted = boot(batch, suite, directory, true)?;
        Tree::read(directory)?.write(directory)?;
        let report = run::run(booted, seed);
        if history {
            log::history(booted.cluster());
        }
        anyhow::Ok(report)
    })?
}

/// Boots a batch's cluster. It is leaked, because dropping it would only cost time.
fn boot(batch: u64, suite: Suite, directory: &Path, loud: bool) -> Result<&'static mut dyn Booted, Failure> {
    let booted: Box<dyn Booted> = match suite {
        Suite::Recovery(options) => {
            let booted = Recovery::boot(batch, directory, loud, options);
            Box::new(booted.map_err(|why| Failure::new("boot", format!("{why:#}")))?)
        }
        Suite::Matrix(selection) => Box::new(Matrix::boot(batch, directory, loud, selection)?),
        Suite::Sets => Box::new(
            Sets::boot(batch, directory, loud).map_err(|why| Failure::new("boot", format!("{why:#}")))?,
        ),
        Suite::Workloads => Box::new(run::boot(batch, directory, loud)?),
    };
    Ok(Box::leak(booted))
}
