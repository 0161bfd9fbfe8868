//! ValidatingAdmissionPolicies, MutatingAdmissionPolicies and their bindings.
//!
//! Rules and messages follow `pkg/apis/admissionregistration/validation` (v1.36). Expressions that do not
//! compile are rejected here, before they can make other requests fail.

use std::collections::BTreeSet;

use api::status::Cause;
use serde_json::Value;

use super::{
    Strategy,
    rules::{self, items, one_of, text},
    webhook,
};
use crate::{limits, policy};

/// The strategy for validating and mutating admission policies.
pub(crate) struct Policy {
    /// Whether the kind is MutatingAdmissionPolicy.
    pub(crate) mutates: bool,
}

/// The strategy for admission policy bindings.
pub(crate) struct Binding {
    /// Whether the kind is MutatingAdmissionPolicyBinding.
    pub(crate) mutates: bool,
}

impl Strategy for Policy {
    fn validate(&self, object: &Value, causes: &mut Vec<Cause>) {
        let spec = object.get("spec").unwrap_or(&Value::Null);
        one_of("spec.failurePolicy", spec.get("failurePolicy"), &["Fail", "Ignore"], causes);
        let parameters = spec.get("paramKind").filter(|kind| kind.is_object());
        match spec.get("matchConstraints").filter(|constraints| constraints.is_object()) {
            None => causes.push(Cause::required("spec.matchConstraints", "")),
            Some(constraints) => {
                resources("spec.matchConstraints", constraints, self.mutates, causes);
                // Resource rules are required because they determine the type of `object`.
                if items(constraints.get("resourceRules")).next().is_none() {
                    causes.push(Cause::required("spec.matchConstraints.resourceRules", ""));
                }
            }
        }
        let conditions = spec.get("matchConditions");
        webhook::conditions("spec.matchConditions", conditions, parameters.is_some(), causes);
        for (at, variable) in items(spec.get("variables")).enumerate() {
            for field in ["name", "expression"] {
                let path = format!("spec.variables[{at}].{field}");
                required(&path, variable.get(field), &format!("{field} is not specified"), causes);
            }
        }
        if self.mutates {
            mutations(spec, causes);
        } else {
            validations(api::meta::name(object), spec, causes);
        }
        for fault in policy::faults(spec) {
            causes.push(Cause::invalid(format!("spec.{}", fault.path), &fault.expression.into(), &fault.why));
        }
    }
}

impl Strategy for Binding {
    fn validate(&self, object: &Value, causes: &mut Vec<Cause>) {
        let spec = object.get("spec").unwrap_or(&Value::Null);
        rules::dns_subdomain("spec.policyName", &spec["policyName"], causes);
        if let Some(reference) = spec.get("paramRef").filter(|reference| reference.is_object()) {
            parameters("spec.paramRef", reference, causes);
        }
        if let Some(constraints) = spec.get("matchResources").filter(|constraints| constraints.is_object()) {
            resources("spec.matchResources", constraints, self.mutates, causes);
        }
        if !self.mutates {
            actions("spec.validationActions", spec.get("validationActions").unwrap_or(&Value::Null), causes);
        }
    }
}

fn required(path: &str, value: Option<&Value>, why: &str, causes: &mut Vec<Cause>) {
    if value.and_then(Value::as_str).is_none_or(|text| text.trim().is_empty()) {
        causes.push(Cause::required(path, why));
    }
}

/// Validates `matchConstraints` or `matchResources`.
fn resources(path: &str, constraints: &Value, mutates: bool, causes: &mut Vec<Cause>) {
    one_of(&format!("{path}.matchPolicy"), constraints.get("matchPolicy"), &["Equivalent", "Exact"], causes);
    for selector in ["namespaceSelector", "objectSelector"] {
        rules::selector(&format!("{path}.{selector}"), constraints.get(selector), causes);
    }
    for field in ["resourceRules", "excludeResourceRules"] {
        for (at, rule) in items(constraints.get(field)).enumerate() {
            webhook::validate_rule(&format!("{path}.{field}[{at}]"), rule, causes);
        }
    }
    // A DELETE request has no object to mutate, so `*` does not cover it either.
    for rule in items(constraints.get("resourceRules")).filter(|_| mutates) {
        for operation in items(rule.get("operations")) {
            one_of(
                &format!("{path}.resourceRules.operations"),
                Some(operation),
                &["*", "CONNECT", "CREATE", "UPDATE"],
                causes,
            );
        }
    }
}

fn validations(name: &str, spec: &Value, causes: &mut Vec<Cause>) {
    const REASONS: [&str; 4] = ["Forbidden", "Invalid", "RequestEntityTooLarge", "Unauthorized"];
    let is_empty = |field: &str| items(spec.get(field)).next().is_none();
    if is_empty("validations") && is_empty("auditAnnotations") {
        let why = "validations or auditAnnotations must contain at least one item";
        causes.push(Cause::required("spec.validations", why));
        causes.push(Cause::required("spec.auditAnnotations", why));
    }
    for (at, validation) in items(spec.get("validations")).enumerate() {
        let path = format!("spec.validations[{at}]");
        required(
            &format!("{path}.expression"),
            validation.get("expression"),
            "expression is not specified",
            causes,
        );
        for field in ["message", "messageExpression"] {
            let value = text(validation, &format!("/{field}"));
            if !value.is_empty() && value.trim().is_empty() {
                let path = format!("{path}.{field}");
                causes.push(Cause::invalid(path, &value.into(), "must be non-empty if specified"));
            }
        }
        let message = text(validation, "/message");
        if message.trim().contains(['\n', '\r']) {
            let path = format!("{path}.message");
            causes.push(Cause::invalid(path, &message.into(), "must not contain line breaks"));
        }
        one_of(&format!("{path}.reason"), validation.get("reason"), &REASONS, causes);
    }
    for (at, annotation) in items(spec.get("auditAnnotations")).enumerate() {
        let path = format!("spec.auditAnnotations[{at}]");
        // The audit log has the policy's name as the key's prefix.
        rules::qualified_name(
            &format!("{path}.key"),
            &format!("{name}/{}", text(annotation, "/key")),
            causes,
        );
        if text(annotation, "/valueExpression").trim().len() > limits::AUDIT_EXPRESSION_BYTES_MAX {
            let why = format!("must not exceed {} bytes in length", limits::AUDIT_EXPRESSION_BYTES_MAX);
            causes.push(Cause::required(format!("{path}.valueExpression"), &why));
        }
        let value = annotation.get("valueExpression");
        required(&format!("{path}.valueExpression"), value, "valueExpression is not specified", causes);
    }
}

fn mutations(spec: &Value, causes: &mut Vec<Cause>) {
    const FIELDS: [(&str, &str); 2] =
        [("ApplyConfiguration", "applyConfiguration"), ("JSONPatch", "jsonPatch")];
    if items(spec.get("mutations")).next().is_none() {
        causes.push(Cause::required("spec.mutations", "mutations must contain at least one item"));
    }
    for (at, mutation) in items(spec.get("mutations")).enumerate() {
        let path = format!("spec.mutations[{at}]");
        let wanted = text(mutation, "/patchType");
        if wanted.is_empty() {
            causes.push(Cause::required(format!("{path}.patchType"), ""));
            continue;
        }
        let known = FIELDS.map(|(name, _)| name);
        one_of(&format!("{path}.patchType"), mutation.get("patchType"), &known, causes);
        for (name, field) in FIELDS.into_iter().filter(|_| known.contains(&wanted)) {
            let (path, value) = (format!("{path}.{field}"), mutation.get(field).filter(|v| v.is_object()));
            match (name == wanted, value) {
                (true, None) => {
                    let why = format!("must be specified when patchType is {wanted}");
                    causes.push(Cause::required(path, &why));
                }
                (true, Some(value)) => {
                    required(&format!("{path}.expression"), value.get("expression"), "", causes);
                }
                (false, Some(_)) => {
                    let why = format!("must not be specified when patchType is {wanted}");
                    causes.push(Cause::invalid(path, &format!("{{{field}}}").into(), &why));
                }
                (false, None) => {}
            }
        }
    }
    let policy = spec.get("reinvocationPolicy");
    required("spec.reinvocationPolicy", policy, "", causes);
    one_of("spec.reinvocationPolicy", policy, &["IfNeeded", "Never"], causes);
}

fn parameters(path: &str, reference: &Value, causes: &mut Vec<Cause>) {
    let has_name = !text(reference, "/name").is_empty();
    let selector = reference.get("selector").filter(|selector| selector.is_object());
    match (has_name, selector) {
        (true, Some(_)) => {
            for field in ["name", "selector"] {
                let why = "name and selector are mutually exclusive";
                causes.push(Cause::forbidden(format!("{path}.{field}"), why));
            }
        }
        (false, None) => {
            causes.push(Cause::required(path, "one of name or selector must be specified"));
        }
        _ => {}
    }
    rules::selector(&format!("{path}.selector"), selector, causes);
    let (at, action) = (format!("{path}.parameterNotFoundAction"), reference.get("parameterNotFoundAction"));
    required(&at, action, "", causes);
    one_of(&at, action, &["Deny", "Allow"], causes);
}

fn actions(path: &str, list: &Value, causes: &mut Vec<Cause>) {
    let mut seen = BTreeSet::new();
    for (at, action) in items(Some(list)).enumerate() {
        one_of(&format!("{path}[{at}]"), Some(action), &["Audit", "Deny", "Warn"], causes);
        if !seen.insert(action.as_str().unwrap_or_default()) {
            causes.push(Cause::duplicate(format!("{path}[{at}]"), action));
        }
    }
    if seen.contains("Deny") && seen.contains("Warn") {
        let why = "must not contain both Deny and Warn (repeating the same validation failure information in the API response and headers serves no purpose)";
        causes.push(Cause::invalid(path, list, why));
    }
    if seen.is_empty() {
        causes.push(Cause::required(path, "at least one validation action is required"));
    }
}
