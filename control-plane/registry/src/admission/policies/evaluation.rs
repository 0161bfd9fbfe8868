//! The variables of a policy's expressions.

use expressions::{Bindings, Budget, EvaluationError, Value as CelValue};

use super::compiled::Policy;
use crate::{conditions::Variables, policy::Compiled};

const OUT_OF_BUDGET: &str =
    "validation failed due to running out of cost budget, no further validation rules will be run";

/// Returns the CEL variable bindings for a policy's validations and mutations, including `variables`. The
/// policy's variables are evaluated in order and can reference earlier ones. They share a budget. A
/// variable that fails or exceeds it makes the policy fail only if it is read.
pub(super) fn with_variables<'a>(inputs: &Variables<'a>, policy: &'a Policy) -> Bindings<'a> {
    let common = inputs.bindings();
    let mut fields: Vec<(String, Result<CelValue<'a>, EvaluationError>)> = Vec::new();
    let mut budget = Budget::new(Budget::OBJECT);
    for (name, variable) in &policy.expressions.variables {
        let result = match &variable.expression {
            Ok(_) if budget.remaining() == 0 => Err(EvaluationError::OutOfBudget),
            Ok(expression) => {
                let bindings = common.clone().fields("variables", fields.iter().cloned());
                expression.evaluate(&bindings, &mut budget)
            }
            Err(why) => Err(EvaluationError::Failed(why.clone())),
        };
        let failed = |why| match why {
            EvaluationError::NoOverload | EvaluationError::Failed(_) => {
                EvaluationError::Failed(format!("composited variable {name:?} fails to evaluate: {why}"))
            }
            other => other,
        };
        fields.push((name.clone(), result.map_err(failed)));
    }
    common.fields("variables", fields)
}

/// Evaluates an expression. Errors use upstream's wording.
pub(super) fn evaluate<'a>(
    of: &'a Compiled,
    bindings: &Bindings<'a>,
    budget: &mut Budget,
) -> Result<CelValue<'a>, String> {
    let expression = of.expression.as_ref().map_err(|why| format!("compilation error: {why}"))?;
    expression.evaluate(bindings, budget).map_err(|why| match why {
        EvaluationError::OutOfBudget => OUT_OF_BUDGET.to_owned(),
        why => format!("expression '{}' resulted in error: {why}", of.text),
    })
}
