//! The variables of a policy's expressions.

use expressions::{Authorizer, Bindings, Budget, Check, EvaluationError, Value as Answer};
use serde_json::Value;

use super::compiled::Policy;
use crate::policy::Compiled;

/// What expressions can see.
pub(super) struct Scene<'a> {
    pub(super) object: &'a Value,
    pub(super) old: &'a Value,
    pub(super) request: &'a Value,
    pub(super) namespace: &'a Value,
    pub(super) parameters: &'a Value,
    /// Who decides for expressions that ask whether the caller may do something.
    pub(super) authorizer: &'a dyn Authorizer,
    /// Group and plural of the request's resource.
    pub(super) resource: (&'a str, &'a str),
}

const OUT_OF_BUDGET: &str =
    "validation failed due to running out of cost budget, no further validation rules will be run";

impl<'a> Scene<'a> {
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

    /// Whether the conditions of a policy hold. One that is false decides, even if others fail.
    pub(super) fn concerns(&self, policy: &'a Policy) -> Result<bool, String> {
        let (bindings, mut budget) = (self.bindings(), Budget::new(Budget::MATCH_CONDITIONS));
        let mut faults = Vec::new();
        for condition in &policy.expressions.conditions {
            match evaluate(condition, &bindings, &mut budget) {
                Ok(answer) if answer.as_bool() == Some(true) => {}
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

    /// Everything that validations and mutations can name. Variables are evaluated in their order, and see those before them.
    pub(super) fn with_variables(&self, policy: &'a Policy, budget: &mut Budget) -> Bindings<'a> {
        let mut fields: Vec<(String, Result<Answer<'a>, EvaluationError>)> = Vec::new();
        for (name, variable) in &policy.expressions.variables {
            let answer = match &variable.expression {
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
            fields.push((name.clone(), answer.map_err(failed)));
        }
        self.bindings().fields("variables", fields)
    }
}

/// The answer of an expression, or why there is none, in upstream's words.
pub(super) fn evaluate<'a>(
    of: &'a Compiled,
    bindings: &Bindings<'a>,
    budget: &mut Budget,
) -> Result<Answer<'a>, String> {
    let expression = of.expression.as_ref().map_err(|why| format!("compilation error: {why}"))?;
    expression.evaluate(bindings, budget).map_err(|why| match why {
        EvaluationError::OutOfBudget => OUT_OF_BUDGET.to_owned(),
        why => format!("expression '{}' resulted in error: {why}", of.text),
    })
}
