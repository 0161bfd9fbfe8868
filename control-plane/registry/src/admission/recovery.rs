//! The writes that recover a cluster, which a user's webhook must not block.
//!
//! A webhook usually runs in a pod. After a restore it has no node, and a node needs a running server, a join
//! token, elected controllers and certificates. These rules depend on system identities, so they give other
//! users no way around a webhook.

use api::identity;
use serde_json::Value;

use super::{Operation, Request, node_restriction::KUBELET_SIGNERS};
use crate::Caller;

/// Whether the write skips all admission webhooks and policies, because it maintains Kontiki's own state.
pub(super) fn is_exempt(request: &Request<'_>) -> bool {
    let user = request.user();
    let is_state = request.is_for("coordination.k8s.io", "leases") || request.is_for("", "configmaps");
    user.is_server
        || request.subresource() == "token" && fills_token_secrets(user)
        || match request.namespace() {
            "kube-system" | "kube-node-lease" => {
                is_state && is_component(user) || request.is_for("", "secrets") && is_command(user)
            }
            _ => false,
        }
}

/// Whether the write continues if a webhook cannot be called. A working webhook may still mutate or reject
/// it, because administrators use webhooks to control which nodes join.
pub(super) fn fails_open(request: &Request<'_>, object: &Value) -> bool {
    let user = request.user();
    if !is_component(user) || !matches!(request.operation(), Operation::Create | Operation::Update) {
        return false;
    }
    if request.is_for("certificates.k8s.io", "certificatesigningrequests") {
        let signer = request.old_object().unwrap_or(object)["spec"]["signerName"].as_str();
        return KUBELET_SIGNERS.contains(&signer.unwrap_or_default());
    }
    let is_node = identity::node_of(&user.user, &user.groups).is_some();
    request.is_for("", "nodes")
        && (!is_node
            || request.old_object().is_none_or(|old| is_registration(old, object) || is_report(old, object)))
}

/// Whether a Node update replaces the placeholder that reserved the name, which a node can do only once.
fn is_registration(old: &Value, new: &Value) -> bool {
    api::meta::annotation(old, identity::RESERVED).is_some()
        && api::meta::annotation(new, identity::RESERVED).is_none()
}

/// Whether a Node update changes only what a restarted agent reports: the status and Kontiki's annotations.
fn is_report(old: &Value, new: &Value) -> bool {
    let is_reported = |key: &str| {
        let domain = key.split_once('/').unwrap_or_default().0;
        (domain == "kontiki.io" || domain.ends_with(".kontiki.io")) && key != identity::LEAVING
    };
    let (before, after) = (&old["metadata"]["annotations"], &new["metadata"]["annotations"]);
    let mut annotations = [before, after].into_iter().filter_map(Value::as_object).flatten();
    let fixed = ["/spec", "/metadata/labels", "/metadata/finalizers", "/metadata/ownerReferences"];
    fixed.iter().all(|path| old.pointer(path) == new.pointer(path))
        && annotations.all(|(key, _)| is_reported(key) || before[key] == after[key])
}

/// Whether the user issues the legacy tokens in Secrets. In Kubernetes, these need no TokenRequest, so
/// admission sees only the write to the Secret.
fn fills_token_secrets(caller: &Caller) -> bool {
    identity::service_account_of(&caller.user) == Some(("kube-system", "kontiki-serviceaccount-token"))
        || caller.user == identity::TOKEN_ROTATION
            && caller.groups.iter().any(|group| group == "system:masters")
}

/// Whether the user is a node, or takes part in joining or removing one.
fn is_component(caller: &Caller) -> bool {
    is_command(caller)
        || identity::node_of(&caller.user, &caller.groups).is_some()
        || caller.groups.iter().any(|group| group == identity::NODE_TOKENS)
        || matches!(caller.user.as_str(), "system:kube-controller-manager" | "system:kube-scheduler")
        || matches!(
            identity::service_account_of(&caller.user),
            Some(("kube-system", "certificate-controller" | "node-controller" | "kontiki-node-departure"))
        )
}

/// Whether the user is a `kontiki` command that authenticates with a server's keys.
fn is_command(caller: &Caller) -> bool {
    caller.user.starts_with("kontiki-") && caller.groups.iter().any(|group| group == "system:masters")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_node_cannot_reconfigure_itself_while_a_webhook_is_down() {
        for (new, expected) in [
            (json!({"status": {"phase": "Running"}}), true),
            (json!({"metadata": {"annotations": {"kontiki.io/machine-generation": "2"}}}), true),
            (json!({"metadata": {"annotations": {"kontiki.io/leaving": "true"}}}), false),
            (json!({"metadata": {"annotations": {"a": "b"}}}), false),
            (json!({"metadata": {"labels": {"a": "b"}}}), false),
            (json!({"spec": {"unschedulable": true}}), false),
        ] {
            assert_eq!(is_report(&json!({}), &new), expected, "{new}");
            assert_eq!(is_report(&new, &json!({})), expected, "{new}");
        }
    }
}
