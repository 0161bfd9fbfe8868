//! Runs plans until one fails, shrinks its faults, and verifies that the failure repeats.

use std::{ops::Range, sync::Arc};

use chaos::{Criteria, Event, Expected, Injection, Outcome, Patience, Planner, Recording, Topology};

use super::{
    Report, Simulation,
    builder::Workload,
    engine::{self, Checkpoint, Failure},
    limits::{LINGER_MS, QUIET_MS, REPEAT_EVERY, STAGGER_MS},
    run::{Parameters, Runner},
    worker,
};

struct Search<'a> {
    runner: &'a mut Runner<'a>,
    checkpoint: Checkpoint,
    criteria: Criteria,
    fault_free: Vec<Recording>,
}

/// Runs the single-fault plans in `plans`, or all of them, and then the seeds.
pub(super) fn search(
    simulation: Simulation,
    workload: Workload,
    plans: Option<Range<u64>>,
) -> Result<(), Report> {
    engine::isolate(0, move |directory| -> Result<(), Report> {
        let runner = Runner::boot(&simulation, &workload, directory)?;
        let timeout_ms = simulation.convergence_timeout.as_millis().try_into().unwrap_or(u64::MAX);
        let ignored = simulation.ignored.clone();
        let patience = Patience { quiet_ms: QUIET_MS, timeout_ms, ..Patience::default() };
        let criteria = Criteria { ignored, patience, ..Criteria::default() };
        let checkpoint = Checkpoint::new(&runner.cluster, directory)?;
        let mut search = Search { runner, checkpoint, criteria, fault_free: Vec::new() };
        let Outcome { profile, recording, .. } = search.run_without_faults(0, LINGER_MS.min(timeout_ms))?;
        let second = search.run_without_faults(1, LINGER_MS.min(timeout_ms))?;
        search.fault_free = vec![recording, second.recording];
        search.criteria.expected = Arc::new(Expected::of(&search.fault_free));
        let (servers, controllers) = (simulation.server_count(), simulation.controllers.len());
        let topology = Topology { servers, nodes: simulation.nodes, controllers };
        let planner = Planner { faults: &simulation.faults, profile: &profile, topology };
        search.try_single_faults(&planner.enumerate(), plans)?;
        search.try_seeds(&planner, simulation.seeds.clone())
    })?
}

impl Search<'_> {
    fn run_without_faults(&mut self, seed: u64, linger_ms: u64) -> Result<Outcome, Report> {
        let patience = Patience { linger_ms, ..self.criteria.patience };
        let criteria = Criteria { expected: Arc::default(), patience, ..self.criteria.clone() };
        let parameters = Parameters { seed, plan: Vec::new(), delay_ms: seed * STAGGER_MS, criteria };
        let first = self.run(&parameters, false)?;
        if seed == 0 || first.failure.is_some() {
            self.confirm(&parameters, &first)?;
        }
        Ok(first)
    }

    fn try_single_faults(
        &mut self,
        faults: &[Injection],
        selected: Option<Range<u64>>,
    ) -> Result<(), Report> {
        let selected = match selected {
            Some(range) if !range.is_empty() && range.start >= faults.len() as u64 => {
                return Err(Failure::setup(format!("there are only {} plans", faults.len())).into());
            }
            range => range.unwrap_or(0..u64::MAX),
        };
        for (number, fault) in (0..).zip(faults).filter(|(number, _)| selected.contains(number)) {
            // The profile was recorded with seed 0, so the trigger is certain to occur.
            self.try_plan(0, vec![fault.clone()], false).map_err(|mut report| {
                report.plan = Some(number);
                report
            })?;
        }
        Ok(())
    }

    fn try_seeds(&mut self, planner: &Planner<'_>, seeds: Range<u64>) -> Result<(), Report> {
        for seed in seeds {
            let plan = planner.random(seed).ok_or_else(|| {
                Failure::setup("the clients make no request to which the selected faults apply")
            })?;
            self.try_plan(seed, plan, seed.is_multiple_of(REPEAT_EVERY)).map_err(|mut report| {
                report.seed = Some(seed);
                report
            })?;
        }
        Ok(())
    }

    fn try_plan(&mut self, seed: u64, plan: Vec<Injection>, repeat: bool) -> Result<(), Report> {
        let mut parameters = Parameters { seed, plan, delay_ms: 0, criteria: self.criteria.clone() };
        let mut run = self.run(&parameters, false)?;
        if run.failure.as_ref().is_some_and(Expected::is_difference) {
            // The difference may be due to chance or to the time that has passed, not to the faults.
            let control = self.run_without_faults(2, run.duration_ms)?.recording;
            parameters.criteria.expected = Arc::new(Expected::of(self.fault_free.iter().chain([&control])));
            run = self.run(&parameters, false)?;
        }
        if run.failure.is_some() {
            let retry = |plan: &[Injection]| {
                self.run(&Parameters { plan: plan.to_vec(), ..parameters.clone() }, false)
            };
            run = chaos::shrink(run, retry)?;
            parameters.plan.clone_from(&run.triggered);
        } else if !run.has_faults() && !parameters.plan.is_empty() {
            eprintln!("seed {seed} tested nothing: none of its faults was triggered");
        } else if !repeat {
            return Ok(());
        }
        self.confirm(&parameters, &run)
    }

    /// Repeats a run. Reports any difference between the two runs; otherwise reports the run's failure, if
    /// any.
    fn confirm(&mut self, parameters: &Parameters, first: &Outcome) -> Result<(), Report> {
        let logs = first.failure.is_some() && worker::is_verbose() && std::env::var_os("RUST_LOG").is_some();
        let second = self.run(parameters, logs)?;
        if first.events == second.events && first.digest == second.digest {
            return first.failure.clone().map_or(Ok(()), |failure| Err(Report::new(failure, &first.events)));
        }
        let common = first.events.iter().zip(&second.events).take_while(|(a, b)| a == b).count();
        let [a, b] = [first, &second].map(|run| {
            run.events
                .get(common)
                .map_or_else(|| format!("network traffic {:016x}", run.digest), Event::to_string)
        });
        let failed =
            first.failure.as_ref().map(|why| format!("The first run failed: {why}\n")).unwrap_or_default();
        let detail = format!(
            "two identical runs diverged. Look for threads, files, process IDs or memory addresses in the \
             controller and the workload.\nfirst:  {a}\nsecond: {b}\n{failed}Both began with:"
        );
        Err(Report::new(Failure::new("determinism", detail), &first.events[..common]))
    }

    fn run(&mut self, parameters: &Parameters, logs: bool) -> Result<Outcome, Failure> {
        let outcome: Outcome = self.checkpoint.fork_with_exit(|exit| {
            if logs {
                // The log filter creates hash maps. Doing so on this thread would change the hash seeds of
                // all later maps, and thus alter the run.
                _ = std::thread::spawn(engine::log::start).join();
            }
            self.runner.run(parameters, exit)
        })?;
        if let Some(end) = outcome.events.last().filter(|_| worker::is_verbose()) {
            println!("{end} (seed {}, {} faults)", parameters.seed, outcome.triggered.len());
        }
        Ok(outcome)
    }
}
