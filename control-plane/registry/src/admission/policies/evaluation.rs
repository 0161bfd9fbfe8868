//! The variables of a policy's expressions.

use expressions::{Authorizer, Bindings, Budget, Check, EvaluationError, Value as CelValue};
use serde_json::Value;

use super::compiled::Policy;
use crate::policy::Compiled;

/// The inputs to a policy's CEL expressions.
pub(super) struct EvaluationContext<'a> {
    pub(super) object: &'a Value,
    pub(super) old: &'a Value,
    pub(super) request: &'a Value,
    pub(super) namespace: &'a Value,
    pub(super) parameters: &'a Value,
    /// The authorizer behind the `authorizer` CEL variable.
    pub(super) authorizer: &'a dyn Authorizer,
    /// Group and plural of the request's resource.
    pub(super) resource: (&'a str, &'a str),
}

const OUT_OF_BUDGET: &str =
    "validation failed due to running out of cost budget, no further validation rules will be run";

impl<'a> EvaluationContext<'a> {
    fn bindings(&self) -> Bindings<'a> {
        Bindings::new()
            .json("object", self.object)
            .json("oldObject", self.old)
            .json("request", self.request)
            .json("namespaceObject", self.namespace)
            .json("params", self.parameters)
            .authorizer("authorizer", self.authorizer)
            .check(
                "authorizer.requestResource",
                Check::resource(self.authorizer, self.resource.0, self.resource.1),
            )
    }

    /// Evaluates a policy's match conditions. A false condition takes precedence over errors in the others.
    pub(super) fn applies(&self, policy: &'a Policy) -> Result<bool, String> {
        let (bindings, mut budget) = (self.bindings(), Budget::new(Budget::MATCH_CONDITIONS));
        let mut faults = Vec::new();
        for condition in &policy.expressions.conditions {
            match evaluate(condition, &bindings, &mut budget) {
                Ok(result) if result.as_bool() == Some(true) => {}
                Ok(_) => return Ok(false),
                Err(why) => faults.push(why),
            }
        }
        match faults.as_slice() {
            [] => Ok(true),
            [one] => Err(one.clone()),
            many => Err(format!("[{}]", many.join(", "))),
        }
    }

    /// Returns the CEL variable bindings for a policy's validations and mutations, including `variables`. The
    /// policy's variables are evaluated in order and can reference earlier ones.
    pub(super) fn with_variables(&self, policy: &'a Policy, budget: &mut Budget) -> Bindings<'a> {
        let mut fields: Vec<(String, Result<CelValue<'a>, EvaluationError>)> = Vec::new();
        for (name, variable) in &policy.expressions.variables {
            let result = match &variable.expression {
                Ok(expression) => {
                    let bindings = self.bindings().fields("variables", fields.iter().cloned());
                    expression.evaluate(&bindings, budget)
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
        self.bindings().fields("variables", fields)
    }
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
