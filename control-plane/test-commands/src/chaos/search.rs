//! Runs plans concurrently, and confirms and shrinks their failures.

use std::{num::NonZeroUsize, time::Instant};

use chaos::{Baseline, Criteria, Expected, Failure, Faults, Injection, Planner, Profile, Topology};
use kontiki::program;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;

use super::{
    Chaos, Error,
    limits::{
        FAULT_FREE_RUNS, FAULTS_PER_RUN, JOBS_MAX, JOBS_PER_CPU, PROGRESS_MS, REPLAYS, STAGGER, STEP_QUIET_MS,
    },
    output::{self, Output, Verdict},
    run::{Record, Scenario},
};

struct Search<'a> {
    scenario: Scenario<'a>,
    /// The expected state after each step.
    expected: Vec<Expected>,
    runtime: Handle,
    stop: CancellationToken,
}

/// Returns the exit status. This function blocks, and needs the context of a runtime.
pub(super) fn run(options: &Chaos, interrupt: &CancellationToken) -> Result<u8, Error> {
    let (scenario, start) = (Scenario::read(options)?, Instant::now());
    let replay: Option<Vec<Injection>> = options.replay.as_deref().map(program::read_config).transpose()?;
    let mut output = Output::new(options)?;
    let expected = vec![Expected::default(); scenario.steps.len()];
    let mut search = Search { scenario, expected, runtime: Handle::current(), stop: interrupt.child_token() };
    let cpus = std::thread::available_parallelism().map_or(1, NonZeroUsize::get);
    let jobs = options.jobs.map_or((JOBS_PER_CPU * cpus).min(JOBS_MAX), NonZeroUsize::get);

    let [quiet_ms, timeout_ms] = [options.settle, options.timeout].map(|time| time.as_millis() as u64);
    let (mut durations_ms, mut repeats) = (Vec::new(), 0);
    let mut records = loop {
        let mut records = search.concurrently(jobs, 0..FAULT_FREE_RUNS, |index| {
            std::thread::sleep(STAGGER * index);
            search.run_without_faults(&durations_ms)
        })?;
        if interrupt.is_cancelled() {
            return Err(Error::Interrupted);
        }
        if let Some(index) = records.iter().position(|record| record.outcome.failure.is_some()) {
            return output.finish_without_faults(records.swap_remove(index));
        }
        let runs: Vec<_> = records.iter().map(|record| record.steps.as_slice()).collect();
        match Baseline::judge(&runs, repeats, quiet_ms, timeout_ms) {
            Baseline::Agreed(expected) => {
                search.expected = expected;
                break records;
            }
            Baseline::Repeat(longer_ms) => (durations_ms, repeats) = (longer_ms, repeats + 1),
            Baseline::Unfinished(failure) => {
                records[0].outcome.failure = Some(failure);
                return output.finish_without_faults(records.swap_remove(0));
            }
        }
        output.announce_repetition();
    };
    if let Some(record) = records.iter().find(|record| !record.outcome.profile.has_controller_writes()) {
        return Err(Error::NoWrites(output::log_tail(record)));
    }

    records[0].outcome.profile.defer_repetitions();
    let plans = replay.map_or_else(|| plan(options, &records[0].outcome.profile), |plan| vec![plan]);
    output.warn_about_unused_rules(&records);
    output.note_leftovers(&records[0]);
    output.start(&plans, &search.expected);
    let output = Mutex::new(output);
    let pending = plans.iter().enumerate().take_while(|_| start.elapsed() < options.budget);
    let searched = search.concurrently(jobs, pending, |(number, plan)| {
        let verdict = search.try_plan(plan, &output)?;
        if matches!(verdict, Verdict::Failed(_)) && !options.keep_going {
            search.stop.cancel();
        }
        output.lock().add(number, verdict);
        Ok(())
    });
    let status = output.into_inner().finish()?;
    searched?;
    if interrupt.is_cancelled() { Err(Error::Interrupted) } else { Ok(status) }
}

fn plan(options: &Chaos, profile: &Profile) -> Vec<Vec<Injection>> {
    let requests = Faults::none().lost_responses().rejections().delays();
    let faults = requests.stale_caches().expired_watches().stale_lists().crashes().restarts().pauses();
    let faults = if options.kill_leader { faults.leader_kills() } else { faults };
    let faults = faults.per_run(FAULTS_PER_RUN).single_max(usize::MAX);
    // Only the program is paused and restarted.
    let topology = Topology { servers: 0, nodes: 0, controllers: options.replicas.into() };
    let planner = Planner { faults: &faults, profile, topology };
    let random = (0..options.random.into()).filter_map(|seed| planner.random(seed));
    planner.enumerate().into_iter().map(|fault| vec![fault]).chain(random).collect()
}

impl Search<'_> {
    fn try_plan(&self, plan: &[Injection], output: &Mutex<Output<'_>>) -> Result<Verdict, Error> {
        let first = self.run_plan(plan)?;
        let Some(failure) = first.outcome.failure.clone() else {
            return Ok(if first.outcome.has_faults() { Verdict::Passed } else { Verdict::NotTriggered });
        };
        if !first.outcome.has_faults() {
            return Ok(Verdict::Unconfirmed(Box::new(first), "no fault had been injected"));
        }
        if output.lock().has_confirmed(&first) {
            return Ok(Verdict::Repeated(Box::new(first)));
        }
        let is_same =
            |record: &Record| record.outcome.failure.as_ref().is_some_and(|it| it.check == failure.check);
        let mut replays = (0..REPLAYS).map(|_| self.run_plan(&first.outcome.triggered));
        let Some(mut best) = replays.find(|replay| replay.as_ref().map_or(true, is_same)).transpose()? else {
            return Ok(Verdict::Unconfirmed(Box::new(first), "replays did not repeat the failure"));
        };
        if !self.needs_faults(&best, &failure)? {
            return Ok(Verdict::Unconfirmed(
                Box::new(best),
                "it also happens without faults; try a longer --settle",
            ));
        }
        if best.outcome.triggered.len() > 1 {
            best = chaos::shrink(best, |plan| self.run_plan(plan))?;
        }
        if !best.outcome.has_faults() {
            return Ok(Verdict::Unconfirmed(Box::new(best), "it also happens without faults"));
        }
        Ok(Verdict::Failed(Box::new(best)))
    }

    /// Checks that a difference is not due to chance or to the passing of time, with a fault-free run whose
    /// steps last as long.
    fn needs_faults(&self, failed: &Record, failure: &Failure) -> Result<bool, Error> {
        if !Expected::is_difference(failure) {
            return Ok(true);
        }
        let durations: Vec<_> = failed.steps.iter().map(|(_, ms)| *ms).collect();
        let (control, step) = (self.run_without_faults(&durations)?, durations.len() - 1);
        let Some((state, _)) = control.steps.get(step) else { return Ok(false) };
        let mut expected = self.expected[step].clone();
        expected.add(state.clone());
        Ok(expected.check(&failed.steps[step].0).is_err())
    }

    fn run_without_faults(&self, durations_ms: &[u64]) -> Result<Record, Error> {
        self.run(&[], |step, criteria| Criteria {
            linger_ms: *durations_ms.get(step).unwrap_or(&0),
            ..criteria
        })
    }

    fn run_plan(&self, plan: &[Injection]) -> Result<Record, Error> {
        self.run(plan, |step, criteria| {
            let is_middle = (1..self.expected.len() - 1).contains(&step);
            let quiet_ms = if is_middle { STEP_QUIET_MS.min(criteria.quiet_ms) } else { criteria.quiet_ms };
            Criteria { expected: self.expected[step].clone(), quiet_ms, ..criteria }
        })
    }

    fn run(
        &self,
        plan: &[Injection],
        of_step: impl Fn(usize, Criteria) -> Criteria,
    ) -> Result<Record, Error> {
        let Chaos { ignore, settle, timeout, .. } = self.scenario.options;
        let [quiet_ms, timeout_ms] = [settle, timeout].map(|duration| duration.as_millis() as u64);
        let criteria = Criteria {
            ignored: ignore.clone(),
            quiet_ms,
            quiet_after_fault_ms: quiet_ms,
            timeout_ms,
            progress_ms: PROGRESS_MS,
            ..Criteria::default()
        };
        let criteria = (0..self.expected.len()).map(|step| of_step(step, criteria.clone())).collect();
        let run = self.stop.run_until_cancelled(Box::pin(self.scenario.run(plan, criteria)));
        self.runtime.block_on(run).unwrap_or(Err(Error::Interrupted))
    }

    /// Maps items on up to `jobs` threads until the search stops. An error stops it.
    fn concurrently<T, R: Send>(
        &self,
        jobs: usize,
        items: impl Iterator<Item = T> + Send,
        work: impl Fn(T) -> Result<R, Error> + Sync,
    ) -> Result<Vec<R>, Error> {
        let jobs = jobs.min(items.size_hint().1.unwrap_or(jobs));
        let (items, results) = (Mutex::new(items), Mutex::new(Vec::new()));
        let next = || items.lock().next().filter(|_| !self.stop.is_cancelled());
        std::thread::scope(|scope| {
            for _ in 0..jobs {
                scope.spawn(|| {
                    while let Some(item) = next() {
                        let result = work(item).inspect_err(|_| self.stop.cancel());
                        results.lock().push(result);
                    }
                });
            }
        });
        results.into_inner().into_iter().filter(|result| !matches!(result, Err(Error::Interrupted))).collect()
    }
}

impl AsRef<chaos::Outcome> for Record {
    fn as_ref(&self) -> &chaos::Outcome {
        &self.outcome
    }
}
