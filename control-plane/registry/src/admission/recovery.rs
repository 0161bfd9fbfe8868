//! The writes that recover a cluster, which a user's webhook must not block.
//!
//! A webhook usually runs in a pod. After a restore it has no node, and a node needs a running server, a join
//! token, elected controllers and certificates. These rules depend on system identities, so they give other
//! users no way around a webhook.

use api::identity;

use super::Request;
use crate::Caller;

/// Whether the write skips all admission webhooks and policies, because it maintains Kontiki's own state.
pub(super) fn is_exempt(request: &Request<'_>) -> bool {
    let user = request.user();
    let is_state = request.is_for("coordination.k8s.io", "leases") || request.is_for("", "configmaps");
    user.is_server()
        || match request.namespace() {
            "kube-system" | "kube-node-lease" => {
                is_state && is_component(user) || request.is_for("", "secrets") && is_command(user)
            }
            _ => false,
        }
}

/// Whether the write continues if a webhook cannot be called. A working webhook may still mutate or reject
/// it, because administrators use webhooks to control which nodes join.
pub(super) fn fails_open(request: &Request<'_>) -> bool {
    (request.is_for("", "nodes") || request.is_for("certificates.k8s.io", "certificatesigningrequests"))
        && is_component(request.user())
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
