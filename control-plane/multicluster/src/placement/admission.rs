//! The admission policies that record a Placement's author, and let users place only what they could write and read themselves.

use serde_json::{Value, json};

use super::{RESERVED_PREFIXES, kinds, limits};
use crate::names::GROUP;

/// A Placement creates objects in members, shows their content there, and changes how many replicas the hub runs.
pub(super) const VERBS: [&str; 3] = ["create", "list", "patch"];
/// Whether a write makes its user the author. Any attempt to edit `author` does, so it cannot be forged.
const TAKES_OVER: &str = "oldObject == null || object.spec != oldObject.spec || \
    (has(object.author) ? !has(oldObject.author) || object.author != oldObject.author : has(oldObject.author))";
const SET_AUTHOR: &str = "[JSONPatch{op: 'add', path: '/author', value: {'username': request.userInfo.username}}, \
    JSONPatch{op: 'add', path: '/author/groups', value: request.userInfo.groups}]";

/// A policy and its binding for each verb, and a validation for each entry of `spec.objects`: the cost limits of CEL allow
/// two authorization checks in an expression and 28 in a policy.
pub(super) fn policies() -> Vec<Value> {
    let version = "admissionregistration.k8s.io/v1";
    let rule = json!({"apiGroups": [GROUP], "apiVersions": [kinds::placements().version], "resources": ["placements"],
        "operations": ["CREATE", "UPDATE"]});
    let changed = json!({"name": "takes-over", "expression": TAKES_OVER});
    let pair = |verb: &str| {
        let name = format!("{verb}.placements.{GROUP}");
        let rights = (0..limits::SELECTORS_MAX).map(|index| validation(verb, index));
        let validations: Vec<Value> = [not_reserved()].into_iter().chain(rights).collect();
        [
            json!({"apiVersion": version, "kind": "ValidatingAdmissionPolicy", "metadata": {"name": name},
                "spec": {"failurePolicy": "Fail", "matchConstraints": {"resourceRules": [rule]},
                    "matchConditions": [changed], "validations": validations}}),
            json!({"apiVersion": version, "kind": "ValidatingAdmissionPolicyBinding", "metadata": {"name": name},
                "spec": {"policyName": name, "validationActions": ["Deny"]}}),
        ]
    };
    let name = format!("author.placements.{GROUP}");
    let author = [
        json!({"apiVersion": version, "kind": "MutatingAdmissionPolicy", "metadata": {"name": name},
            "spec": {"failurePolicy": "Fail", "reinvocationPolicy": "IfNeeded", "matchConstraints": {"resourceRules": [rule]},
                "matchConditions": [changed], "mutations": [{"patchType": "JSONPatch", "jsonPatch": {"expression": SET_AUTHOR}}]}}),
        json!({"apiVersion": version, "kind": "MutatingAdmissionPolicyBinding", "metadata": {"name": name}, "spec": {"policyName": name}}),
    ];
    author.into_iter().chain(VERBS.into_iter().flat_map(pair)).collect()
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
