//! Runs seeds until one fails, verifies that the failure repeats, and shrinks its faults.

use super::{
    Report, Simulation,
    builder::Workload,
    engine::{self, Checkpoint, Failure},
    faults::Injection,
    limits::REPEAT_EVERY,
    report::Event,
    run::{Outcome, Runner},
    worker,
};

struct Search<'a> {
    runner: &'a mut Runner<'a>,
    checkpoint: Checkpoint,
}

pub(super) fn search(simulation: Simulation, workload: Workload) -> Result<(), Report> {
    engine::isolate(0, move |directory| -> Result<(), Report> {
        let runner = Runner::boot(&simulation, &workload, directory)?;
        let mut search = Search { checkpoint: Checkpoint::new(&runner.cluster, directory)?, runner };
        let baseline = search.run(0, &[], false)?;
        search.confirm(0, &baseline)?;
        for seed in simulation.seeds.clone() {
            let plan = simulation.faults.plan(seed, &baseline.profile, simulation.servers, simulation.nodes);
            let plan = plan.ok_or_else(|| {
                Failure::setup("the clients make no request to which the selected faults apply")
            })?;
            search.try_seed(seed, &plan).map_err(|report| Report { seed: Some(seed), ..report })?;
        }
        Ok(())
    })?
}

impl Search<'_> {
    fn try_seed(&mut self, seed: u64, plan: &[Injection]) -> Result<(), Report> {
        let mut outcome = self.run(seed, plan, false)?;
        if outcome.failure.is_some() {
            outcome = shrink(outcome, |plan| self.run(seed, plan, false))?;
        } else if !seed.is_multiple_of(REPEAT_EVERY) {
            return Ok(());
        }
        self.confirm(seed, &outcome)
    }

    /// Repeats a run. Reports any difference between the two runs; otherwise reports the run's failure, if
    /// any.
    fn confirm(&mut self, seed: u64, first: &Outcome) -> Result<(), Report> {
        let logs = first.failure.is_some() && worker::is_verbose() && std::env::var_os("RUST_LOG").is_some();
        let second = self.run(seed, &first.triggered, logs)?;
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
            "two identical runs diverged. Look for threads, files, sockets, process IDs or memory addresses in the controller \
             and the workload.\nfirst:  {a}\nsecond: {b}\n{failed}Both began with:"
        );
        Err(Report::new(Failure::new("determinism", detail), &first.events[..common]))
    }

    fn run(&mut self, seed: u64, plan: &[Injection], logs: bool) -> Result<Outcome, Failure> {
        let outcome: Outcome = self.checkpoint.fork(|| {
            if logs {
                // The log filter creates hash maps. Doing so on this thread would change the hash seeds of
                // all later maps, and thus alter the run.
                _ = std::thread::spawn(engine::log::start).join();
            }
            self.runner.run(seed, plan)
        })?;
        if let Some(end) = outcome.events.last().filter(|_| worker::is_verbose()) {
            println!("seed {seed}, {} faults: {} after {} ms", outcome.triggered.len(), end.text, end.at_ms);
        }
        Ok(outcome)
    }
}

/// Minimizes a failing run by removing faults as long as the same check still fails.
fn shrink(
    mut best: Outcome,
    mut run: impl FnMut(&[Injection]) -> Result<Outcome, Failure>,
) -> Result<Outcome, Failure> {
    let check = |outcome: &Outcome| outcome.failure.as_ref().map(|failure| failure.check.clone());
    let without_one = |plan: &[Injection]| -> Vec<Vec<Injection>> {
        (0..plan.len()).map(|index| [&plan[..index], &plan[index + 1..]].concat()).collect()
    };
    let mut candidates = without_one(&best.triggered);
    if best.triggered.len() > 2 {
        // Single-fault plans are tried first, because most bugs need only one fault, usually a late one.
        candidates.extend(best.triggered.iter().map(|fault| vec![fault.clone()]));
    }
    while let Some(plan) = candidates.pop() {
        let outcome = run(&plan)?;
        if check(&outcome) == check(&best) {
            candidates = without_one(&outcome.triggered);
            best = outcome;
        }
    }
    Ok(best)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::simulation::faults::{Action, Profile, Write};

    #[test]
    fn shrinking_keeps_exactly_the_faults_that_the_same_failure_needs() {
        let fault = |number: usize| {
            let trigger = Write { by_controller: true, operation: String::new(), number };
            Injection { trigger, action: Action::Crash, for_ms: 0 }
        };
        let run = |plan: &[Injection]| {
            let check = if plan.contains(&fault(3)) { "original" } else { "other" };
            let failure = plan.contains(&fault(1)).then(|| Failure::new(check, ""));
            Outcome {
                failure,
                events: Vec::new(),
                triggered: plan.to_vec(),
                profile: Profile::default(),
                digest: 0,
            }
        };
        let shrunk = shrink(run(&[0, 1, 2, 3, 4].map(fault)), |plan| Ok(run(plan))).unwrap();
        assert!(shrunk.triggered == [fault(1), fault(3)]);
    }
}
