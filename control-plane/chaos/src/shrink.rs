//! Minimizes the faults of a failing run.

use crate::{Injection, Outcome};

/// Minimizes a failing run by removing faults as long as the same check still fails.
pub fn shrink<R: AsRef<Outcome>, E>(
    mut best: R,
    mut run: impl FnMut(&[Injection]) -> Result<R, E>,
) -> Result<R, E> {
    let check = |result: &R| result.as_ref().failure.as_ref().map(|failure| failure.check.clone());
    let without_one = |plan: &[Injection]| -> Vec<Vec<Injection>> {
        (0..plan.len()).map(|index| [&plan[..index], &plan[index + 1..]].concat()).collect()
    };
    let mut candidates = without_one(&best.as_ref().triggered);
    if best.as_ref().triggered.len() > 2 {
        // Single-fault plans are tried first, because most bugs need only one fault, usually a late one.
        candidates.extend(best.as_ref().triggered.iter().map(|fault| vec![fault.clone()]));
    }
    while let Some(plan) = candidates.pop() {
        let outcome = run(&plan)?;
        if check(&outcome) == check(&best) {
            candidates = without_one(&outcome.as_ref().triggered);
            best = outcome;
        }
    }
    Ok(best)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        Failure,
        faults::{Action, Trigger},
    };

    #[test]
    fn shrinking_keeps_exactly_the_faults_that_the_same_failure_needs() {
        let fault = |number: usize| {
            let trigger = Trigger {
                by_controller: true,
                verb: String::new(),
                resource: String::new(),
                number,
                step: 0,
            };
            Injection { trigger, action: Action::Reject, for_ms: 0 }
        };
        let run = |plan: &[Injection]| {
            let check = if plan.contains(&fault(3)) { "original" } else { "other" };
            let failure = plan.contains(&fault(1)).then(|| Failure::new(check, ""));
            Outcome { failure, triggered: plan.to_vec(), ..Outcome::default() }
        };
        let shrunk = shrink(run(&[0, 1, 2, 3, 4].map(fault)), |plan| Ok::<_, Failure>(run(plan))).unwrap();
        assert!(shrunk.triggered == [fault(1), fault(3)]);
    }
}
