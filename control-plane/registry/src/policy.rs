//! Compiles the CEL expressions of an admission policy, for both validation and evaluation.

use api::{GroupVersionKind, Reason};
use expressions::{Environment, Expression, Type};
use serde_json::{Value, json};

use crate::strategy::rules::{items, text};

/// An expression's source and compilation result. Validation normally rejects expressions that do not
/// compile. If such an expression was stored anyway, evaluating it returns an error.
#[derive(Debug)]
pub(crate) struct Compiled {
    pub(crate) text: String,
    pub(crate) expression: Result<Expression, String>,
}

impl Compiled {
    pub(crate) fn new(text: &str, environment: &Environment, wanted: &Type) -> Self {
        let text = text.trim();
        let expression = Expression::compile(text, environment, wanted);
        Self { text: text.to_owned(), expression: expression.map_err(|why| why.to_string()) }
    }
}

/// One entry of a policy's `validations`.
#[derive(Debug)]
pub(crate) struct Validation {
    pub(crate) rule: Compiled,
    pub(crate) message: String,
    pub(crate) message_expression: Option<Compiled>,
    pub(crate) reason: Option<Reason>,
}

/// One entry of a policy's `mutations`.
#[derive(Debug)]
pub(crate) enum Change {
    /// An expression that yields an `Object{...}` to merge into the object.
    Apply(Compiled),
    /// An expression that yields a list of `JSONPatch{...}` operations.
    Patch(Compiled),
}

/// All expressions of a policy, except for its match conditions.
#[derive(Debug)]
pub(crate) struct Expressions {
    /// The variables in order. Each can reference the earlier ones.
    pub(crate) variables: Vec<(String, Compiled)>,
    pub(crate) validations: Vec<Validation>,
    /// Audit annotation keys and their value expressions.
    pub(crate) audit_annotations: Vec<(String, Compiled)>,
    pub(crate) changes: Vec<Change>,
}

impl Expressions {
    /// Compiles the `spec` of a stored validating or mutating admission policy, without the variables that
    /// nothing reads.
    pub(crate) fn of_stored(spec: &Value) -> Self {
        let mut policy = Self::typed(spec, &Type::Dyn, &Type::Dyn, true);
        let mut used: Vec<(String, Compiled)> = Vec::new();
        for (name, variable) in std::mem::take(&mut policy.variables).into_iter().rev() {
            let field = format!("variables.{name}");
            let is_read = (policy.results().chain(used.iter().map(|(_, later)| later)))
                .filter_map(|reader| reader.expression.as_ref().ok())
                .any(|reader| reader.reads(&field) || reader.reads("variables.*"));
            if is_read {
                used.push((name, variable));
            }
        }
        used.reverse();
        Self { variables: used, ..policy }
    }

    /// Returns the expressions other than the variables.
    fn results(&self) -> impl Iterator<Item = &Compiled> {
        let rules = self.validations.iter().map(|validation| &validation.rule);
        let messages =
            self.validations.iter().filter_map(|validation| validation.message_expression.as_ref());
        let changes = self.changes.iter().map(|(Change::Apply(of) | Change::Patch(of))| of);
        rules.chain(messages).chain(self.audit_annotations.iter().map(|(_, value)| value)).chain(changes)
    }

    /// Compiles a policy with known object and parameter types.
    fn typed(spec: &Value, object: &Type, parameters: &Type, is_stored: bool) -> Self {
        let parameters = spec["paramKind"].is_object().then_some(parameters);
        let mut environment = crate::conditions::environment(object, parameters).stored(is_stored);
        let (mut variables, mut fields) = (Vec::new(), Vec::new());
        for variable in items(spec.get("variables")) {
            let name = text(variable, "/name").to_owned();
            let compiled = Compiled::new(text(variable, "/expression"), &environment, &Type::Dyn);
            let value_type = compiled.expression.as_ref().map_or(Type::Dyn, |one| one.result_type().clone());
            fields.push((name.clone(), value_type));
            let record = Type::record("kubernetes.variables", fields.clone());
            environment = environment.variable("variables", record);
            variables.push((name, compiled));
        }
        let validations = items(spec.get("validations")).map(|validation| Validation {
            rule: Compiled::new(text(validation, "/expression"), &environment, &Type::Bool),
            message: text(validation, "/message").trim().to_owned(),
            message_expression: Some(text(validation, "/messageExpression"))
                .filter(|text| !text.trim().is_empty())
                .map(|text| Compiled::new(text, &environment, &Type::String)),
            reason: api::json::from_value(validation["reason"].clone()).ok(),
        });
        let audit_annotations = items(spec.get("auditAnnotations")).map(|annotation| {
            let value = Compiled::new(text(annotation, "/valueExpression"), &environment, &Type::Dyn);
            (text(annotation, "/key").to_owned(), value)
        });
        let mutations = environment.clone().with_mutations();
        let changes = items(spec.get("mutations")).map(|mutation| match text(mutation, "/patchType") {
            "JSONPatch" => Change::Patch(Compiled::new(
                text(mutation, "/jsonPatch/expression"),
                &mutations,
                &Type::list(Type::JSON_PATCH),
            )),
            _ => Change::Apply(Compiled::new(
                text(mutation, "/applyConfiguration/expression"),
                &mutations,
                &Type::apply_configuration(),
            )),
        });
        Self {
            validations: validations.collect(),
            audit_annotations: audit_annotations.collect(),
            changes: changes.collect(),
            variables,
        }
    }
}

/// An expression that cannot be compiled.
pub(crate) struct Fault {
    /// The field path relative to `spec`.
    pub(crate) path: String,
    pub(crate) expression: String,
    pub(crate) why: String,
}

/// Returns the compilation errors in a policy's `spec`, excluding `matchConditions`.
pub(crate) fn faults(spec: &Value) -> Vec<Fault> {
    let policy = Expressions::typed(spec, &Type::Dyn, &Type::Dyn, false);
    let mut faults = Vec::new();
    let mut check = |path: String, of: &Compiled| {
        if let Err(why) = of.expression.as_ref()
            && !of.text.is_empty()
        {
            faults.push(Fault { path, expression: of.text.clone(), why: why.clone() });
        }
    };
    for (at, (_, variable)) in policy.variables.iter().enumerate() {
        check(format!("variables[{at}].expression"), variable);
    }
    for (at, validation) in policy.validations.iter().enumerate() {
        check(format!("validations[{at}].expression"), &validation.rule);
        if let Some(message) = &validation.message_expression {
            check(format!("validations[{at}].messageExpression"), message);
        }
    }
    for (at, (_, value)) in policy.audit_annotations.iter().enumerate() {
        check(format!("auditAnnotations[{at}].valueExpression"), value);
    }
    for (at, change) in policy.changes.iter().enumerate() {
        match change {
            Change::Apply(of) => check(format!("mutations[{at}].applyConfiguration.expression"), of),
            Change::Patch(of) => check(format!("mutations[{at}].jsonPatch.expression"), of),
        }
    }
    faults
}

/// Type-checks a ValidatingAdmissionPolicy against the given kinds and returns its
/// `status.typeChecking.expressionWarnings`.
pub fn type_warnings(spec: &Value, kinds: &[(GroupVersionKind, Type)], parameters: &Type) -> Vec<Value> {
    let compiled: Vec<_> =
        kinds.iter().map(|(kind, of)| (kind, Expressions::typed(spec, of, parameters, false))).collect();
    let mut warnings = Vec::new();
    for at in 0..items(spec.get("validations")).count() {
        for field in ["expression", "messageExpression"] {
            let faults = compiled.iter().filter_map(|(kind, policy)| {
                let validation = policy.validations.get(at)?;
                let one = if field == "expression" {
                    &validation.rule
                } else {
                    validation.message_expression.as_ref()?
                };
                let why = one.expression.as_ref().err()?.trim_start_matches("compilation failed: ");
                Some(format!("{}/{}, Kind={}: {why}\n", kind.group, kind.version, kind.kind))
            });
            let warning = faults.collect::<Vec<_>>().join("\n");
            if !warning.is_empty() {
                warnings
                    .push(json!({"fieldRef": format!("spec.validations[{at}].{field}"), "warning": warning}));
            }
        }
    }
    warnings
}
