//! The command line of both simulations. Seeds run in worker processes, so a seed's result does not depend on
//! earlier seeds.

use std::io::{BufRead, BufReader};
use std::ops::Range;
use std::process::{Command, Stdio};
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context, anyhow, bail, ensure};
use kontiki::simulation::engine::{Coverage, Failure};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

const DEFAULT_SEEDS: u64 = 128;

/// The outcome of a seed.
#[derive(Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Report {
    /// The seed.
    pub seed: u64,
    /// A hash of all events, with their times.
    pub digest: u64,
    /// Counters of the events that occurred.
    pub coverage: Coverage,
    /// The violated invariant, if any.
    pub failure: Option<Failure>,
}

impl Report {
    /// Creates the report of a seed that did not run to completion.
    pub fn failed(seed: u64, failure: Failure) -> Self {
        Self { seed, digest: 0, coverage: Coverage::default(), failure: Some(failure) }
    }
}

/// Simulates clusters, each with its own faults, and checks the invariants.
#[derive(clap::Parser)]
pub struct Arguments {
    /// Number of seeds to run. Defaults to 128, or to one for each cell of a matrix.
    #[arg(long)]
    seeds: Option<u64>,
    /// The first seed.
    #[arg(long, default_value_t = 0)]
    seed: u64,
    /// Run only the first seed and print every event. RUST_LOG controls the hosts' logs.
    #[arg(long)]
    loud: bool,
    /// Number of parallel worker processes.
    #[arg(long, default_value_t = 2)]
    jobs: usize,
    /// Enable this bug, and stop at the first seed that fails with it and passes without it. Requires a build
    /// with the patches of tests/bugs.
    #[arg(long, conflicts_with = "loud")]
    bug: Option<String>,
    /// Run seeds of one batch in this process, and print their reports as lines of JSON.
    #[arg(long, hide = true)]
    worker: bool,
}

/// Runs seeds of one batch, and prints each [`Report`] as a line of JSON.
pub type Work<'a> = &'a (dyn Fn(Range<u64>) -> anyhow::Result<()> + Sync);

/// A fixed number of cases, through which consecutive seeds cycle.
pub trait Cases: Sync {
    /// The number of cases.
    fn count(&self) -> u64;
    /// Formats the results. They are printed instead of the event counters.
    fn summary(&self, reports: &[Report]) -> String;
}

/// A simulation that the command line can run.
pub struct Simulation<'a> {
    /// The command that runs this simulation, shown in replay hints.
    pub command: &'static str,
    /// Additional flags to pass to workers and replays.
    pub flags: &'a [String],
    /// How many consecutive seeds share a worker process.
    pub batch_seeds: u64,
    /// The entry point of a worker process.
    pub work: Work<'a>,
    /// Set if the seeds enumerate cases, instead of drawing them at random.
    pub cases: Option<&'a dyn Cases>,
}

impl Simulation<'_> {
    /// Runs the mode that `arguments` select. `replay` runs one seed in this process with verbose output.
    pub fn run(
        &self,
        arguments: Arguments,
        replay: impl FnOnce(u64) -> anyhow::Result<Report>,
    ) -> anyhow::Result<()> {
        let Arguments { seeds, seed, loud, jobs, bug, worker } = arguments;
        let seeds =
            seed..seed.saturating_add(seeds.or(self.cases.map(Cases::count)).unwrap_or(DEFAULT_SEEDS));
        match bug {
            _ if worker => (self.work)(seeds),
            _ if loud => {
                let report = replay(seed)?;
                println!("{}seed {seed}: {:016x}", report.coverage, report.digest);
                report.failure.map_or(Ok(()), |failure| Err(anyhow!("seed {seed}: {failure}")))
            }
            Some(bug) => self.look_for(&bug, seeds),
            None => self.all(seeds, jobs),
        }
    }

    fn all(&self, seeds: Range<u64>, jobs: usize) -> anyhow::Result<()> {
        let (mut failed, mut coverage, count) = (Vec::new(), Coverage::default(), seeds.end - seeds.start);
        let command = [&[self.command.to_owned()][..], self.flags].concat().join(" ");
        let mut reports = Vec::new();
        self.each(seeds, None, jobs, |report| {
            coverage.merge(&report.coverage);
            if let Some(failure) = &report.failure {
                println!("seed {0}: {failure}\n  {command} --seed {0} --loud", report.seed);
                failed.push(report.seed);
            }
            reports.push(report);
            true
        })?;
        failed.sort_unstable();
        let hours = coverage.of("simulated ms") as f64 / 3_600_000.0;
        let summary = self.cases.map_or_else(|| coverage.to_string(), |cases| cases.summary(&reports));
        print!("{count} seeds, {hours:.2} simulated hours, {} failed {failed:?}\n{summary}", failed.len());
        ensure!(failed.is_empty(), "{} of {count} seeds failed", failed.len());
        Ok(())
    }

    fn look_for(&self, bug: &str, seeds: Range<u64>) -> anyhow::Result<()> {
        let mut found = None;
        self.each(seeds.clone(), Some(bug), 1, |report| {
            found = report.failure.map(|failure| (report.seed, failure));
            found.is_none()
        })?;
        let Some((seed, failure)) = found else { bail!("{bug} was not found by the seeds {seeds:?}") };
        let mut without = None;
        self.each(seed..seed + 1, None, 1, |report| {
            without = report.failure;
            true
        })?;
        if let Some(failure) = without {
            bail!("seed {seed} also fails without {bug}: {failure}");
        }
        println!("{bug}: seed {seed}: {failure}");
        Ok(())
    }

    /// Runs seeds in `jobs` workers, and passes each report to `take` until it returns `false`.
    fn each(
        &self,
        seeds: Range<u64>,
        bug: Option<&str>,
        jobs: usize,
        take: impl FnMut(Report) -> bool + Send,
    ) -> anyhow::Result<()> {
        let (left, take, is_done) = (Mutex::new(seeds), Mutex::new(take), AtomicBool::new(false));
        let next = || {
            let mut left = left.lock();
            let batch = left.start..left.end.min((left.start / self.batch_seeds + 1) * self.batch_seeds);
            left.start = batch.end;
            (!batch.is_empty() && !is_done.load(Ordering::Relaxed)).then_some(batch)
        };
        let work = || -> anyhow::Result<()> {
            while let Some(batch) = next() {
                let should_continue = in_worker(batch, bug, self.flags, |report| (take.lock())(report))?;
                is_done.fetch_or(!should_continue, Ordering::Relaxed);
            }
            Ok(())
        };
        std::thread::scope(|scope| {
            let workers: Vec<_> = (0..jobs.max(1)).map(|_| scope.spawn(work)).collect();
            workers
                .into_iter()
                .try_for_each(|worker| worker.join().map_err(|_| anyhow!("a thread panicked"))?)
        })
    }
}

/// Runs seeds in one worker process. Returns `false` if `take` stopped the run.
fn in_worker(
    seeds: Range<u64>,
    bug: Option<&str>,
    flags: &[String],
    mut take: impl FnMut(Report) -> bool,
) -> anyhow::Result<bool> {
    let mut command = Command::new(std::env::current_exe().context("locating the current executable")?);
    command.args([
        "--worker",
        &format!("--seed={}", seeds.start),
        &format!("--seeds={}", seeds.end - seeds.start),
    ]);
    command.args(flags).envs(bug.map(|bug| ("KONTIKI_BUG", bug)));
    let mut worker = command.stdout(Stdio::piped()).spawn().context("starting a worker")?;
    let lines = BufReader::new(worker.stdout.take().context("the output of a worker")?).lines();
    let mut should_continue = true;
    // Once the pipe is closed, the worker exits at its next report.
    for line in lines {
        should_continue = take(serde_json::from_str(&line?).context("reading a report")?);
        if !should_continue {
            break;
        }
    }
    let status = worker.wait()?;
    ensure!(status.success() || !should_continue, "the worker for the seeds {seeds:?} failed: {status}");
    Ok(should_continue)
}
