//! The ValidatingAdmissionPolicies that let users place only what they could write and read themselves.

use serde_json::{Value, json};

use super::{RESERVED_PREFIXES, kinds, limits};
use crate::names::GROUP;

/// A Placement creates objects in members, shows their content there, and changes how many replicas the hub runs.
const VERBS: [&str; 3] = ["create", "list", "patch"];

/// A policy and its binding for each verb, and a validation for each entry of `spec.objects`: the cost limits of CEL allow
/// two authorization checks in an expression and 28 in a policy.
pub(super) fn policies() -> Vec<Value> {
    let version = "admissionregistration.k8s.io/v1";
    let pair = |verb: &str| {
        let name = format!("{verb}.placements.{GROUP}");
        let rights = (0..limits::SELECTORS_MAX).map(|index| validation(verb, index));
        let validations: Vec<Value> = [not_reserved()].into_iter().chain(rights).collect();
        let rule = json!({"apiGroups": [GROUP], "apiVersions": [kinds::placements().version], "resources": ["placements"],
            "operations": ["CREATE", "UPDATE"]});
        let changed = json!({"name": "spec-changes", "expression": "oldObject == null || object.spec != oldObject.spec"});
        [
            json!({"apiVersion": version, "kind": "ValidatingAdmissionPolicy", "metadata": {"name": name},
                "spec": {"failurePolicy": "Fail", "matchConstraints": {"resourceRules": [rule]},
                    "matchConditions": [changed], "validations": validations}}),
            json!({"apiVersion": version, "kind": "ValidatingAdmissionPolicyBinding", "metadata": {"name": name},
                "spec": {"policyName": name, "validationActions": ["Deny"]}}),
        ]
    };
    VERBS.into_iter().flat_map(pair).collect()
}

/// Members refuse these namespaces too, but by then they have been sent the hub's own Secrets.
fn not_reserved() -> Value {
    json!({
        "expression": format!("!{}.exists(prefix, request.namespace.startsWith(prefix))", json!(RESERVED_PREFIXES)),
        "message": "this namespace belongs to the cluster, and nothing in it can be placed",
        "reason": "Forbidden",
    })
}

fn validation(verb: &str, index: usize) -> Value {
    let entry = format!("object.spec.objects[{index}]");
    let check = format!(
        "authorizer.group({entry}.group).resource({entry}.resource).namespace(request.namespace).check('{verb}').allowed()"
    );
    json!({
        "expression": format!("size(object.spec.objects) <= {index} || {check}"),
        "messageExpression": format!("'placing ' + {entry}.resource + ' needs the right to {verb} them in this namespace'"),
        "reason": "Forbidden",
    })
}
