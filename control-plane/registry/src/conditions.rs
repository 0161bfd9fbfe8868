//! `matchConditions`: CEL expressions that must all be true for a webhook or policy to apply to a request.

use expressions::{Authorizer, Bindings, Budget, Check, Environment, EvaluationError, Expression, Type};
use serde_json::Value;

use crate::strategy::rules::{items, text};

/// The conditions of one webhook or policy, compiled.
#[derive(Debug)]
pub(crate) struct Conditions {
    /// Each expression's source and compilation result. Validation normally rejects expressions that do not
    /// compile. If such an expression was stored anyway, evaluating it returns an error.
    expressions: Vec<(String, Result<Expression, String>)>,
    ignores_failure: bool,
}

/// The variables available to match conditions.
pub(crate) struct Variables<'a> {
    pub(crate) object: &'a Value,
    pub(crate) old: &'a Value,
    pub(crate) request: &'a Value,
    /// The authorizer behind the `authorizer` CEL variable.
    pub(crate) authorizer: &'a dyn Authorizer,
    /// Group and plural of the request's resource.
    pub(crate) resource: (&'a str, &'a str),
}

/// The CEL type of `request`, so that misspelled fields are rejected at write time. `uid` is included for
/// stored policies that use it.
pub(crate) fn request_type() -> Type {
    let record = |name: &str, texts: &[&str], others: Vec<(&str, Type)>| {
        let fields = texts.iter().map(|field| (*field, Type::String)).chain(others);
        Type::record(&format!("kubernetes.{name}"), fields.map(|(field, of)| (field.to_owned(), of)))
    };
    let kind = record("GroupVersionKind", &["group", "version", "kind"], Vec::new());
    let resource = record("GroupVersionResource", &["group", "version", "resource"], Vec::new());
    let texts = Type::list(Type::String);
    let user = vec![("groups", texts.clone()), ("extra", Type::map(Type::String, texts))];
    let others = vec![
        ("kind", kind.clone()),
        ("requestKind", kind),
        ("resource", resource.clone()),
        ("requestResource", resource),
        ("userInfo", record("UserInfo", &["username", "uid"], user)),
        ("dryRun", Type::Bool),
        ("options", Type::Dyn),
    ];
    record(
        "AdmissionRequest",
        &["name", "namespace", "operation", "requestSubResource", "subResource", "uid"],
        others,
    )
}

fn compile(expression: &str, has_parameters: bool, is_stored: bool) -> Result<Expression, String> {
    let mut environment = Environment::new()
        .stored(is_stored)
        .variable("object", Type::Dyn)
        .variable("oldObject", Type::Dyn)
        .variable("request", request_type())
        .variable("namespaceObject", Type::Dyn)
        .variable("authorizer", Type::AUTHORIZER)
        .variable("authorizer.requestResource", Type::RESOURCE_CHECK);
    if has_parameters {
        environment = environment.variable("params", Type::Dyn);
    }
    Expression::compile(expression, &environment, &Type::Bool).map_err(|why| why.to_string())
}

/// Checks that a condition compiles. If `has_parameters` is set, it may reference `params`.
pub(crate) fn check(expression: &str, has_parameters: bool) -> Result<(), String> {
    compile(expression, has_parameters, false).map(drop)
}

impl Conditions {
    /// Compiles a list of `matchConditions`. With `ignores_failure`, an evaluation error counts as false
    /// instead of failing the request.
    pub(crate) fn compile(list: Option<&Value>, ignores_failure: bool) -> Self {
        let one = |condition| {
            let expression = text(condition, "/expression").trim();
            (expression.to_owned(), compile(expression, false, true))
        };
        Self { expressions: items(list).map(one).collect(), ignores_failure }
    }

    /// Whether there is nothing to evaluate.
    pub(crate) fn is_empty(&self) -> bool {
        self.expressions.is_empty()
    }

    /// Returns whether all conditions are true. A false condition takes precedence over errors in the others.
    pub(crate) fn hold(&self, variables: &Variables<'_>) -> Result<bool, String> {
        let bindings = Bindings::new()
            .json("object", variables.object)
            .json("oldObject", variables.old)
            .json("request", variables.request)
            // `namespaceObject` is null, because conditions are evaluated before the namespace is read.
            .json("namespaceObject", &Value::Null)
            .authorizer("authorizer", variables.authorizer)
            .check(
                "authorizer.requestResource",
                Check::resource(variables.authorizer, variables.resource.0, variables.resource.1),
            );
        let mut budget = Budget::new(Budget::MATCH_CONDITIONS);
        let mut faults = Vec::new();
        for (text, expression) in &self.expressions {
            let holds = match expression {
                Err(why) => Err(format!("compilation error: {why}")),
                Ok(expression) => match expression.evaluate(&bindings, &mut budget) {
                    Ok(result) => result.as_bool().ok_or_else(|| "the expression did not evaluate to a bool".to_owned()),
                    Err(EvaluationError::OutOfBudget) => {
                        Err("validation failed due to running out of cost budget, no further validation rules will be run".into())
                    }
                    Err(why) => Err(format!("expression '{text}' resulted in error: {why}")),
                },
            };
            match holds {
                Ok(true) => {}
                Ok(false) => return Ok(false),
                Err(why) => faults.push(why),
            }
        }
        match faults.as_slice() {
            [] => Ok(true),
            _ if self.ignores_failure => Ok(false),
            [one] => Err(one.clone()),
            many => Err(format!("[{}]", many.join(", "))),
        }
    }
}
