//! Runs plans concurrently, and confirms and shrinks their failures.

use std::{fs::DirBuilder, num::NonZeroUsize, os::unix::fs::DirBuilderExt as _, sync::Arc, time::Instant};

use chaos::{Criteria, Expected, Failure, Injection, Outcome, Patience, Recording};
use kontiki::program;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;

use super::{
    Chaos, Error,
    limits::{
        ATTEMPTS, BACKOFF_TIMEOUTS, FAULT_FREE_RUNS, JOBS_MAX, JOBS_PER_CPU, LINGER_SETTLE_PERIODS,
        PROGRESS_MS, STAGGER,
    },
    output::{self, Output, Verdict},
    plans,
    progress::Progress,
    run::{Record, Scenario},
};

struct Search<'a> {
    scenario: Scenario<'a>,
    jobs: usize,
    fault_free: Vec<Record>,
    expected: Arc<Expected>,
    /// The fault-free runs that have checked a failure. There is at most one for each plan.
    controls: Mutex<Vec<Recording>>,
    /// Locked while a failure that would end the search is confirmed, so that no new plan competes for the CPU.
    confirming: Mutex<()>,
    runtime: Handle,
    stop: CancellationToken,
}

/// Returns the exit status. This function blocks, and needs the context of a runtime.
pub(super) fn run(options: &Chaos, interrupt: &CancellationToken) -> Result<u8, Error> {
    // Reports contain values from Secrets.
    let created = DirBuilder::new().recursive(true).mode(0o700).create(&options.out);
    created.map_err(|why| Error::File(options.out.clone(), why.into()))?;
    let scenario = Scenario::read(options)?;
    let replay: Option<Vec<Injection>> = options.replay.as_deref().map(program::read_config).transpose()?;
    let mut progress = Progress::open(options, &scenario.inputs())?;
    let mut output = Output::new(options, scenario.setup.saved_install.clone());
    let cpus = std::thread::available_parallelism().map_or(1, NonZeroUsize::get);
    let jobs = options.jobs.map_or((JOBS_PER_CPU * cpus).min(JOBS_MAX), NonZeroUsize::get);
    let (runtime, stop) = (Handle::current(), interrupt.child_token());
    let (fault_free, expected, controls, confirming) = Default::default();
    let mut search = Search { scenario, jobs, fault_free, expected, controls, confirming, runtime, stop };
    if let Some(failed) = search.record_without_faults()? {
        return output.finish_without_faults(&failed);
    }
    let fault_free = &search.fault_free;
    if let Some(record) = fault_free.iter().find(|record| !record.outcome.profile.has_controller_writes()) {
        return Err(Error::NoWrites(output::log_tail(record)));
    }

    let replicas = search.scenario.setup.replicas.len();
    let plans = replay.map_or_else(|| plans::derive(options, fault_free, replicas), |plan| Ok(vec![plan]))?;
    output.start(&plans, fault_free, &search.expected);
    let mut pending = Vec::new();
    for (number, plan) in plans.iter().enumerate() {
        match progress.earlier(plan) {
            Some(verdict) => output.add(number, verdict),
            None => pending.push((number, plan)),
        }
    }
    let (output, progress, start) = (Mutex::new(output), Mutex::new(&mut progress), Instant::now());
    let pending = pending.into_iter().take_while(|_| start.elapsed() < options.budget);
    let searched = search.concurrently(pending, |(number, plan)| {
        let verdict = search.try_plan(plan, &output)?;
        if matches!(verdict, Verdict::Failed(_)) && !options.keep_going {
            search.stop.cancel();
        }
        progress.lock().add(plan, &verdict)?;
        output.lock().add(number, verdict);
        Ok(())
    });
    let status = output.into_inner().finish(fault_free)?;
    searched?;
    if interrupt.is_cancelled() { Err(Error::Interrupted) } else { Ok(status) }
}

impl Search<'_> {
    /// Records fault-free runs until they can serve as the expected result. Otherwise, returns one that failed.
    fn record_without_faults(&mut self) -> Result<Option<Record>, Error> {
        let Patience { quiet_ms, timeout_ms, .. } = self.patience();
        let linger_ms = LINGER_SETTLE_PERIODS * quiet_ms;
        let (mut waits_ms, mut steps_ms) = ([linger_ms, linger_ms.max(timeout_ms)].into_iter(), Vec::new());
        loop {
            let is_first = self.fault_free.is_empty() && steps_ms.is_empty();
            let mut records = self.concurrently(0..FAULT_FREE_RUNS, |index| {
                std::thread::sleep(STAGGER * index);
                // One run waits longer, in case all others end at the same pause of the program.
                let patient = (is_first && index == 0).then(|| vec![linger_ms; self.scenario.steps.len()]);
                self.run_without_faults(patient.as_ref().unwrap_or(&steps_ms))
            })?;
            if self.stop.is_cancelled() {
                return Err(Error::Interrupted);
            }
            if let Some(index) = records.iter().position(|record| record.outcome.failure.is_some()) {
                return Ok(Some(records.swap_remove(index)));
            }
            let first_new = self.fault_free.len();
            self.fault_free.append(&mut records);
            let unfinished = Expected::of(self.recordings()).unfinished();
            let repetition =
                unfinished.range(first_new..).next().and_then(|(_, place)| Some((place, waits_ms.next()?)));
            if let Some((place, wait_ms)) = repetition {
                output::announce(&format!(
                    "Some runs did less with {place} than others; repeating them for longer"
                ));
                let new = &self.fault_free[first_new..];
                let shortest =
                    |step: usize| new.iter().map(|it| it.outcome.steps_ms[step]).min().unwrap_or(0);
                steps_ms = (0..self.scenario.steps.len()).map(|step| shortest(step) + wait_ms).collect();
            }
            // A run that has had the longest wait is finished, so what it lacks is the outcome of a race.
            let discarded = unfinished.keys().filter(|index| repetition.is_some() || **index < first_new);
            discarded.rev().for_each(|index| drop(self.fault_free.remove(*index)));
            if repetition.is_some() {
                continue;
            }
            self.expected = Arc::new(Expected::of(self.recordings()));
            let disputed = self.expected.disputed_objects();
            if !disputed.is_empty() {
                let detail = format!(
                    "only some runs have these objects, even with a longer wait:\n  {}\n  If the program is \
                     slow, raise --settle. If the difference is harmless, --ignore the kind.",
                    Vec::from_iter(disputed).join("\n  ")
                );
                let mut record = self.fault_free.swap_remove(0);
                record.outcome.failure = Some(Failure::new("fault-free runs agree", detail));
                return Ok(Some(record));
            } else if let Some(example) = self.expected.masked().first().filter(|_| is_first) {
                output::announce(&format!("The runs differ in {example}; recording more"));
            } else {
                return Ok(None);
            }
        }
    }

    fn try_plan(&self, plan: &[Injection], output: &Mutex<Output<'_>>) -> Result<Verdict, Error> {
        let backoff_ms = BACKOFF_TIMEOUTS * self.patience().timeout_ms;
        // The first fault of a random plan can make the requests of the others unnecessary.
        let is_replay = self.scenario.options.replay.is_some();
        let is_tested = |run: &Outcome| {
            if is_replay || plan.len() == 1 { run.has_all_faults(plan) } else { run.has_faults() }
        };
        drop(self.confirming.lock());
        let mut first = self.run_plan(plan, backoff_ms)?;
        for _ in 1..ATTEMPTS {
            // A program that was too slow to start has done nothing wrong.
            if first.outcome.failure.as_ref().is_none_or(|it| it.check == "startup")
                && !is_tested(&first.outcome)
            {
                first = self.run_plan(plan, backoff_ms)?;
            }
        }
        let Some(failure) = first.outcome.failure.clone() else {
            if is_replay {
                output.lock().save_recordings("", &self.fault_free, &first)?;
            }
            return Ok(if is_tested(&first.outcome) { Verdict::Passed } else { Verdict::NotTriggered });
        };
        if !first.outcome.has_faults() {
            return Ok(Verdict::Unconfirmed(
                Box::new(first),
                "no fault had been injected; if the machine is busy, lower --jobs",
            ));
        }
        if output.lock().has_confirmed(&first) {
            return Ok(Verdict::Repeated(Box::new(first)));
        }
        let _confirming = (!self.scenario.options.keep_going).then(|| self.confirming.lock());
        if !self.stop.is_cancelled() {
            output::announce(&format!(
                "Replaying a failure of {:?} after: {}",
                failure.check,
                plans::name(plan)
            ));
        }
        match self.confirm(&first.outcome, &failure, backoff_ms) {
            Ok(Some(verdict)) => Ok(verdict),
            Ok(None) => Ok(Verdict::Unconfirmed(Box::new(first), "replays did not repeat the failure")),
            Err(Error::Interrupted) => {
                Ok(Verdict::Unconfirmed(Box::new(first), "the search stopped before its replay"))
            }
            Err(error) => Err(error),
        }
    }

    /// Returns `None` if the failure does not repeat.
    fn confirm(&self, first: &Outcome, failure: &Failure, backoff_ms: u64) -> Result<Option<Verdict>, Error> {
        let is_same =
            |record: &Record| record.outcome.failure.as_ref().is_some_and(|it| it.check == failure.check);
        // The first run may have shown that waiting for a retry does not help.
        let replay_ms = if first.backoff_wait_ms > 0 { 0 } else { backoff_ms };
        let mut steps_ms = first.steps_ms.clone();
        if let Some(last_ms) = steps_ms.last_mut() {
            *last_ms = last_ms.saturating_sub(first.backoff_wait_ms);
        }
        let mut replays = (0..ATTEMPTS).map(|_| self.run_plan(&first.triggered, replay_ms));
        let (replay, control) = std::thread::scope(|scope| {
            let control =
                Expected::is_difference(failure).then(|| scope.spawn(|| self.record_control(&steps_ms)));
            let replay = replays.find(|replay| replay.as_ref().map_or(true, is_same));
            (replay, control.map(|thread| thread.join().expect("a run does not panic")))
        });
        let Some(mut best) = replay.transpose()? else { return Ok(None) };
        let needs_faults = match control {
            Some(Some(control)) => self.needs_faults(&best, control),
            Some(None) if self.stop.is_cancelled() => return Err(Error::Interrupted),
            Some(None) => {
                return Ok(Some(Verdict::Unconfirmed(
                    Box::new(best),
                    "a fault-free run for comparison failed",
                )));
            }
            None => true,
        };
        if needs_faults && best.outcome.triggered.len() > 1 {
            best = chaos::shrink(best, |plan| self.run_plan(plan, backoff_ms))?;
        }
        Ok(Some(if needs_faults && best.outcome.has_faults() {
            Verdict::Failed(Box::new(best))
        } else {
            Verdict::Unconfirmed(
                Box::new(best),
                "it also happens without faults, in a race or after --settle",
            )
        }))
    }

    /// Returns a fault-free run with steps of these lengths, unless it keeps failing.
    fn record_control(&self, steps_ms: &[u64]) -> Option<Recording> {
        let runs = (0..ATTEMPTS).filter_map(|_| self.run_without_faults(steps_ms).ok());
        runs.map(|record| record.outcome).find(|run| run.failure.is_none()).map(|run| run.recording)
    }

    /// Checks that a difference is not due to chance or to the passing of time, with a fault-free run whose
    /// steps last as long, and with those of earlier failures.
    fn needs_faults(&self, failed: &Record, control: Recording) -> bool {
        let mut controls = self.controls.lock();
        controls.push(control);
        Expected::of(self.recordings().chain(&*controls)).check(&failed.outcome.recording).is_err()
    }

    fn recordings(&self) -> impl Iterator<Item = &Recording> {
        self.fault_free.iter().map(|record| &record.outcome.recording)
    }

    fn run_without_faults(&self, steps_ms: &[u64]) -> Result<Record, Error> {
        let patience =
            |step| Patience { linger_ms: steps_ms.get(step).copied().unwrap_or(0), ..self.patience() };
        self.run(&[], Arc::default(), patience)
    }

    fn run_plan(&self, plan: &[Injection], backoff_ms: u64) -> Result<Record, Error> {
        let run = || self.run(plan, self.expected.clone(), |_| Patience { backoff_ms, ..self.patience() });
        // The fault-free runs have started, so this failure is due to a busy machine, and need not end the search.
        run().or_else(|error| if matches!(error, Error::Setup(_)) { run() } else { Err(error) })
    }

    fn patience(&self) -> Patience {
        let Chaos { settle, timeout, .. } = self.scenario.options;
        let [quiet_ms, timeout_ms] = [settle, timeout].map(|duration| duration.as_millis() as u64);
        Patience { quiet_ms, timeout_ms, progress_ms: PROGRESS_MS, ..Patience::default() }
    }

    fn run(
        &self,
        plan: &[Injection],
        expected: Arc<Expected>,
        of_step: impl Fn(usize) -> Patience,
    ) -> Result<Record, Error> {
        let ignored = self.scenario.options.ignore.clone();
        let criteria = Criteria { expected, ignored, patience: of_step(0), shows_bodies: true };
        let later_steps = (1..self.scenario.steps.len()).map(of_step).collect();
        let run = self.stop.run_until_cancelled(Box::pin(self.scenario.run(plan, criteria, later_steps)));
        self.runtime.block_on(run).unwrap_or(Err(Error::Interrupted))
    }

    /// Maps items on up to `--jobs` threads until the search stops. An error stops it.
    fn concurrently<T, R: Send>(
        &self,
        items: impl Iterator<Item = T> + Send,
        work: impl Fn(T) -> Result<R, Error> + Sync,
    ) -> Result<Vec<R>, Error> {
        let jobs = self.jobs.min(items.size_hint().1.unwrap_or(self.jobs));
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

impl AsRef<Outcome> for Record {
    fn as_ref(&self) -> &Outcome {
        &self.outcome
    }
}
