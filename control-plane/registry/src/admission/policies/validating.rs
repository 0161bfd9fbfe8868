//! Validating admission policies.
//!
//! Evaluates the validations and audit annotations of each matching policy.

use std::collections::BTreeMap;

use api::Status;
use expressions::Budget;
use serde_json::{Value, json};

use super::{
    Denial, Invocation,
    compiled::Kind,
    evaluation::{evaluate, with_variables},
    invocations, refuse,
};
use crate::{
    admission::{Request, webhooks::Subject},
    policy::{Compiled, Validation},
};

/// The maximum size of a `messageExpression` result in bytes, as upstream.
const MESSAGE_BYTES_MAX: usize = 5 * 1024;

/// Evaluates the matching policies, and denies, warns or audits according to each binding's actions.
pub(in crate::admission) async fn validate(request: &Request<'_>, object: &Value) -> Result<(), Status> {
    if super::is_exempt(request) {
        return Ok(());
    }
    let policies = super::current(request, Kind::Validating).await?;
    if policies.is_empty() {
        return Ok(());
    }
    let subject = Subject::of(request);
    let mut refused: Option<(String, Denial)> = None;
    let mut refuse_first =
        |policy_label: String, refusal: Denial| _ = refused.get_or_insert((policy_label, refusal));
    let fails = |policy: &super::Policy, binding: Option<&super::Binding>, message: String| {
        if !policy.ignores_failure {
            refuse_first(
                policy_label(&policy.name, binding.map(|binding| binding.name.as_str())),
                Denial { message, reason: None },
            );
        }
    };
    let found = invocations(request, &subject, &policies, object, fails).await?;
    // An audit annotation key can have several values, because a policy is evaluated once per binding and
    // parameter object.
    let mut annotations: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for invocation in &found {
        let Invocation { policy, binding, .. } = invocation;
        let verdict = evaluate_policy(request, &subject, invocation, object).await?;
        for (key, value) in verdict.annotations {
            let values = annotations.entry(format!("{}/{key}", policy.name)).or_default();
            if !values.contains(&value) {
                values.push(value);
            }
        }
        for (at, refusal) in verdict.refusals {
            let by = policy_label(&policy.name, Some(&binding.name));
            if binding.actions.iter().any(|action| action == "Warn") {
                request.warn(&format!("Validation failed for {by}: {}", refusal.message));
            }
            if binding.actions.iter().any(|action| action == "Audit") {
                let key = "validation.policy.admission.k8s.io/validation_failure";
                request.write_options().audit.add(key, || audit_value(invocation, at, &refusal.message));
            }
            if binding.actions.iter().any(|action| action == "Deny") {
                refused.get_or_insert((by, refusal));
            }
        }
        if let Some(message) = verdict.fault.filter(|_| !policy.ignores_failure) {
            refused.get_or_insert((
                policy_label(&policy.name, Some(&binding.name)),
                Denial { message, reason: None },
            ));
        }
    }
    for (key, values) in annotations {
        request.write_options().audit.add(&key, || values.join(", "));
    }
    match refused {
        None => Ok(()),
        Some((by, Denial { message, reason })) => {
            Err(refuse(request, format!("{by} denied request: {message}"), reason))
        }
    }
}

/// Renders a failed validation for the audit log. The keys are in upstream's order, because audit pipelines
/// match the text.
fn audit_value(invocation: &Invocation<'_>, index: usize, message: &str) -> String {
    format!(
        r#"[{{"message":{},"policy":{},"binding":{},"expressionIndex":{index},"validationActions":{}}}]"#,
        json!(message),
        json!(invocation.policy.name),
        json!(invocation.binding.name),
        json!(invocation.binding.actions)
    )
}

fn policy_label(policy: &str, binding: Option<&str>) -> String {
    let binding = binding.map(|binding| format!(" with binding '{binding}'")).unwrap_or_default();
    format!("ValidatingAdmissionPolicy '{policy}'{binding}")
}

/// The result of evaluating a policy.
#[derive(Default)]
struct Verdict {
    /// The denials, each with the index of the failed validation.
    refusals: Vec<(usize, Denial)>,
    /// Keys and values for the audit log.
    annotations: Vec<(String, String)>,
    /// The error from converting the object or evaluating an audit annotation. It ignores the binding's actions.
    fault: Option<String>,
}

async fn evaluate_policy(
    request: &Request<'_>,
    subject: &Subject<'_>,
    invocation: &Invocation<'_>,
    object: &Value,
) -> Result<Verdict, Status> {
    let Invocation { policy, resource_index, parameters, .. } = invocation;
    let cel_variables = match subject.cel_variables(*resource_index, object).await {
        Ok(variables) => variables,
        Err(why) => return Ok(Verdict { fault: Some(why.message), ..Verdict::default() }),
    };
    let namespace = subject.namespace_object().await?;
    let authorizer = request.authorizer();
    let inputs = cel_variables.with(&namespace, parameters, &authorizer);
    let failed = |at: usize, message: String| {
        (!policy.ignores_failure).then_some((at, Denial { message, reason: None }))
    };
    let mut verdict = Verdict::default();
    match policy.conditions.hold(&inputs) {
        Ok(true) => {}
        Ok(false) => return Ok(verdict),
        Err(why) => return Ok(Verdict { refusals: failed(0, why).into_iter().collect(), ..verdict }),
    }
    let mut budget = Budget::new(Budget::OBJECT);
    let bindings = with_variables(&inputs, policy);
    for (at, validation) in policy.expressions.validations.iter().enumerate() {
        match evaluate(&validation.rule, &bindings, &mut budget) {
            Ok(result) if result.as_bool() == Some(true) => {}
            Ok(_) => {
                let message = message(validation, |of| {
                    let result = evaluate(of, &bindings, &mut budget).ok()?;
                    result.as_str().map(|text| text.trim().to_owned())
                });
                verdict.refusals.push((at, Denial { message, reason: validation.reason }));
            }
            Err(why) => verdict.refusals.extend(failed(at, why)),
        }
    }
    let mut budget = Budget::new(Budget::OBJECT);
    for (key, expression) in &policy.expressions.audit_annotations {
        match evaluate(expression, &bindings, &mut budget).map(|result| result.to_json()) {
            Ok(Ok(Value::String(value))) if !value.trim().is_empty() => {
                verdict.annotations.push((key.clone(), value.trim().to_owned()));
            }
            Ok(Ok(Value::String(_) | Value::Null)) => {}
            Ok(_) => {
                let why = format!("valueExpression '{}' must result in a string or null", expression.text);
                verdict.fault = Some(why);
            }
            Err(why) => verdict.fault = Some(why),
        }
    }
    Ok(verdict)
}

/// Returns the failure message: the `messageExpression` result, else `message`, else the expression text.
fn message(validation: &Validation, evaluated: impl FnOnce(&Compiled) -> Option<String>) -> String {
    let is_usable =
        |text: &String| !text.is_empty() && text.len() <= MESSAGE_BYTES_MAX && !text.contains('\n');
    let computed = validation.message_expression.as_ref().and_then(evaluated).filter(is_usable);
    match computed {
        Some(computed) => computed,
        None if !validation.message.is_empty() => validation.message.clone(),
        None => format!("failed expression: {}", validation.rule.text),
    }
}
