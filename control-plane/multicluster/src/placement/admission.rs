//! Admission policies that record a Placement's author and deletion option, and restrict users to placing
//! objects that they can read and write.

use serde_json::{Value, json};

use super::{RESERVED_PREFIXES, kinds, limits};
use crate::names::GROUP;

/// The verbs that a Placement's author must have on the placed objects. A Placement creates the objects in
/// member clusters (`create`), exposes their content there (`list`), and changes the replica count on the hub
/// (`patch`).
pub(super) const VERBS: [&str; 3] = ["create", "list", "patch"];
/// CEL condition under which the requesting user becomes the author. It holds for any attempt to edit
/// `author`, so the field cannot be forged.
const TAKES_OVER: &str = "oldObject == null || object.spec != oldObject.spec || \
    (has(object.author) ? !has(oldObject.author) || object.author != oldObject.author : has(oldObject.author))";
const SET_AUTHOR: &str = "[JSONPatch{op: 'add', path: '/author', value: {'username': request.userInfo.username}}, \
    JSONPatch{op: 'add', path: '/author/groups', value: request.userInfo.groups}]";
/// CEL condition that holds when the garbage collector removes its finalizer from a deleted Placement.
const IS_COLLECTED: &str = "oldObject != null && has(oldObject.metadata.deletionTimestamp) && \
    has(oldObject.metadata.finalizers) && \
    ('orphan' in oldObject.metadata.finalizers || 'foregroundDeletion' in oldObject.metadata.finalizers)";
const SET_FINALIZER: &str = "[JSONPatch{op: 'add', path: '/deletionFinalizer', \
    value: 'orphan' in oldObject.metadata.finalizers ? 'orphan' : 'foregroundDeletion'}]";

/// Builds one policy and binding per verb, with one validation per `spec.objects` entry. The split is needed
/// because CEL cost limits allow only two authorization checks per expression and 28 per policy.
pub(super) fn policies() -> Vec<Value> {
    let version = "admissionregistration.k8s.io/v1";
    let rule = json!({"apiGroups": [GROUP], "apiVersions": [kinds::placements().version], "resources": ["placements"],
        "operations": ["CREATE", "UPDATE"]});
    let changed = json!({"name": "takes-over", "expression": TAKES_OVER});
    let pair = |verb: &str| {
        let name = format!("{verb}.placements.{GROUP}");
        let permissions = (0..limits::SELECTORS_MAX).map(|index| validation(verb, index));
        let validations: Vec<Value> = [not_reserved()].into_iter().chain(permissions).collect();
        [
            json!({"apiVersion": version, "kind": "ValidatingAdmissionPolicy", "metadata": {"name": name},
                "spec": {"failurePolicy": "Fail", "matchConstraints": {"resourceRules": [rule]},
                    "matchConditions": [changed], "validations": validations}}),
            json!({"apiVersion": version, "kind": "ValidatingAdmissionPolicyBinding", "metadata": {"name": name},
                "spec": {"policyName": name, "validationActions": ["Deny"]}}),
        ]
    };
    let mutation = |name: &str, condition: &Value, patch: &str| {
        let name = format!("{name}.placements.{GROUP}");
        [
            json!({"apiVersion": version, "kind": "MutatingAdmissionPolicy", "metadata": {"name": name},
                "spec": {"failurePolicy": "Fail", "reinvocationPolicy": "IfNeeded", "matchConstraints": {"resourceRules": [rule]},
                    "matchConditions": [condition], "mutations": [{"patchType": "JSONPatch", "jsonPatch": {"expression": patch}}]}}),
            json!({"apiVersion": version, "kind": "MutatingAdmissionPolicyBinding", "metadata": {"name": name}, "spec": {"policyName": name}}),
        ]
    };
    let collected = json!({"name": "is-collected", "expression": IS_COLLECTED});
    let mutations =
        [mutation("author", &changed, SET_AUTHOR), mutation("deletion", &collected, SET_FINALIZER)];
    mutations.into_iter().flatten().chain(VERBS.into_iter().flat_map(pair)).collect()
}

/// Builds the validation that rejects Placements in reserved namespaces. Members reject them too, but by then
/// the hub's own Secrets would already have been sent.
fn not_reserved() -> Value {
    json!({
        "expression": format!("!{}.exists(prefix, request.namespace.startsWith(prefix))", json!(RESERVED_PREFIXES)),
        "message": "this namespace is reserved, and its objects cannot be placed",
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
        "messageExpression": format!("'placing ' + {entry}.resource + ' requires permission to {verb} them in this namespace'"),
        "reason": "Forbidden",
    })
}
