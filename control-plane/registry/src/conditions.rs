//! `matchConditions`: CEL expressions that must all be true for a webhook or policy to apply to a request.
//!
//! Also declares and binds the variables that they share with a policy's other expressions.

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

/// The variables of admission expressions.
#[derive(Clone, Copy)]
pub(crate) struct Variables<'a> {
    pub(crate) object: &'a Value,
    pub(crate) old: &'a Value,
    pub(crate) request: &'a Value,
    pub(crate) namespace: &'a Value,
    pub(crate) parameters: &'a Value,
    /// The authorizer behind the `authorizer` CEL variable.
    pub(crate) authorizer: &'a dyn Authorizer,
}

impl<'a> Variables<'a> {
    /// Binds the variables for an evaluation.
    pub(crate) fn bindings(&self) -> Bindings<'a> {
        let field = |path: &str| text(self.request, path).to_owned();
        let (group, resource) = (field("/requestResource/group"), field("/requestResource/resource"));
        let mut check = Check::resource(self.authorizer, &group, &resource);
        check.subresource = field("/requestSubResource");
        (check.namespace, check.name) = (field("/namespace"), field("/name"));
        Bindings::new()
            .json("object", self.object)
            .json("oldObject", self.old)
            .json("request", self.request)
            .json("namespaceObject", self.namespace)
            .json("params", self.parameters)
            .authorizer("authorizer", self.authorizer)
            .check("authorizer.requestResource", check)
    }
}

/// Declares the variables for these object and parameter types.
pub(crate) fn environment(object: &Type, parameters: Option<&Type>) -> Environment {
    let environment = Environment::new()
        .variable("object", object.clone())
        .variable("oldObject", object.clone())
        .variable("request", request_type())
        .variable("namespaceObject", namespace_type())
        .variable("authorizer", Type::AUTHORIZER)
        .variable("authorizer.requestResource", Type::RESOURCE_CHECK);
    match parameters {
        Some(of) => environment.variable("params", of.clone()),
        None => environment,
    }
}

/// Builds an object type with string fields and other fields.
fn record(name: &str, texts: &[&str], others: Vec<(&str, Type)>) -> Type {
    let fields = texts.iter().map(|field| (*field, Type::String)).chain(others);
    Type::record(&format!("kubernetes.{name}"), fields.map(|(field, of)| (field.to_owned(), of)))
}

/// The CEL type of `namespaceObject`. Kubernetes declares `UID`, although only `uid` has a value.
fn namespace_type() -> Type {
    let (texts, labels) = (Type::list(Type::String), Type::map(Type::String, Type::String));
    let metadata = vec![
        ("labels", labels.clone()),
        ("annotations", labels),
        ("finalizers", texts.clone()),
        ("generation", Type::Int),
        ("deletionGracePeriodSeconds", Type::Int),
        ("creationTimestamp", Type::Dyn),
        ("deletionTimestamp", Type::Dyn),
    ];
    let names = ["name", "generateName", "namespace", "resourceVersion", "uid", "UID"];
    let parts = vec![
        ("metadata", record("NamespaceMetadata", &names, metadata)),
        ("spec", record("NamespaceSpec", &[], vec![("finalizers", texts)])),
        ("status", record("NamespaceStatus", &["phase"], vec![("conditions", Type::list(Type::Dyn))])),
    ];
    record("Namespace", &[], parts)
}

/// The CEL type of `request`, so that misspelled fields are rejected at write time. `uid` is included for
/// stored policies that use it.
fn request_type() -> Type {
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
    let environment = environment(&Type::Dyn, has_parameters.then_some(&Type::Dyn)).stored(is_stored);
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
            (expression.to_owned(), compile(expression, true, true))
        };
        Self { expressions: items(list).map(one).collect(), ignores_failure }
    }

    /// Whether there is nothing to evaluate.
    pub(crate) fn is_empty(&self) -> bool {
        self.expressions.is_empty()
    }

    /// Returns whether all conditions are true. A false condition takes precedence over errors in the others.
    pub(crate) fn hold(&self, variables: &Variables<'_>) -> Result<bool, String> {
        if self.is_empty() {
            return Ok(true);
        }
        // As upstream, conditions see no namespace, and the requested resource instead of an equivalent one.
        let mut request = variables.request.clone();
        request["resource"] = request["requestResource"].clone();
        let bindings = Variables { request: &request, namespace: &Value::Null, ..*variables }.bindings();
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
