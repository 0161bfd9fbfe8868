//! Selects the writes that the store may delay, so that they share a Raft append, an fsync and a watch message.
//!
//! These are Lease renewals by nodes and by the control plane, and the Events of nodes. No pod and no user waits
//! for them. The control plane sends its Events in batches, so they already share a commit.

use api::{identity, pointer::Pointer as _};
use serde_json::Value;

use crate::{Resource, catalog::WriteRule, contract::Caller};

const ELECTED_COMPONENTS: [&str; 2] = ["system:kube-scheduler", "system:kube-controller-manager"];

/// Whether the write that replaces `old` with `new` may wait for others.
pub(super) fn is_deferrable(caller: &Caller, row: &Resource, old: Option<&Value>, new: &Value) -> bool {
    let is_node = || identity::node_of(&caller.user, &caller.groups).is_some();
    if row.has(WriteRule::Heartbeats) {
        let is_component = caller.is_server || ELECTED_COMPONENTS.contains(&caller.user.as_str());
        return (is_component || is_node()) && old.is_some_and(|old| is_renewal(old, new));
    }
    row.has(WriteRule::Informational) && is_node()
}

/// A failover waits for a change of the holder, and annotations report failures, so neither is a mere renewal.
fn is_renewal(old: &Value, new: &Value) -> bool {
    let is_kept = |path| old.at(path) == new.at(path);
    !is_kept("/spec/renewTime")
        && ["/spec/holderIdentity", "/spec/leaseTransitions", "/metadata/annotations"]
            .into_iter()
            .all(is_kept)
}

#[cfg(test)]
mod tests {
    use api::GroupVersionResource;
    use serde_json::json;

    use super::*;

    #[tokio::test]
    async fn only_renewals_and_node_events_are_deferrable() {
        let kv = std::sync::Arc::new(store_client::memory::MemoryKv::new());
        let registry = crate::Registry::start(kv, Default::default(), Default::default()).await.unwrap();
        let row = |group, plural| {
            registry.core.catalog.load().get(&GroupVersionResource::new(group, "v1", plural)).unwrap().clone()
        };
        let (leases, events, pods) =
            (row("coordination.k8s.io", "leases"), row("", "events"), row("", "pods"));
        let (node, server) = (Caller::new("system:node:n", &[identity::NODES]), Caller::server());
        let [scheduler, operator] = ["system:kube-scheduler", "operator"].map(|user| Caller::new(user, &[]));
        let lease = |holder, time| json!({"spec": {"holderIdentity": holder, "renewTime": time}});
        let (old, renewed, mut annotated) = (lease("a", "1"), lease("a", "2"), lease("a", "2"));
        annotated["metadata"] = json!({"annotations": {"unreachable": "m"}});
        for (caller, row, old, new, expected) in [
            (&node, &leases, Some(&old), &renewed, true),
            (&server, &leases, Some(&old), &renewed, true),
            (&scheduler, &leases, Some(&old), &renewed, true),
            (&operator, &leases, Some(&old), &renewed, false),
            (&scheduler, &leases, Some(&old), &lease("b", "2"), false),
            (&node, &leases, Some(&old), &annotated, false),
            (&node, &leases, None, &renewed, false),
            (&node, &events, None, &Value::Null, true),
            (&operator, &events, None, &Value::Null, false),
            (&node, &pods, Some(&old), &renewed, false),
        ] {
            assert_eq!(is_deferrable(caller, row, old, new), expected, "{} {new}", caller.user);
        }
    }
}
