//! Selects the pods to garbage collect. Performs no I/O.

use std::sync::Arc;

use client::refs;
use k8s_openapi::api::core::v1::Node;

use crate::pods::{self, Pod};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum DeletionReason {
    /// The pod's node does not exist.
    NodeGone,
    /// The pod is terminating on a node marked as out of service.
    OutOfService,
    /// The pod is terminating and was never scheduled, so no node will complete its deletion.
    TerminatingUnscheduled,
    /// The number of terminated pods exceeds the limit.
    Surplus,
    /// A shutdown failed the replica, and its node is ready again.
    NodeRebooted,
}

/// The state of a pod's node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Host {
    Ready,
    Present,
    OutOfService,
    Gone,
}

/// Returns whether the node is unready and has the out-of-service taint, which asserts that nothing runs on
/// it.
pub(super) fn is_out_of_service(node: &Node) -> bool {
    !client::nodes::is_ready(node) && client::nodes::has_out_of_service_taint(node)
}

fn is_evicted(pod: &Pod) -> bool {
    pods::failure_reason(pod) == Some("Evicted")
}

/// Whether a node shutdown failed a replica. Other controllers delete or count their own failed pods.
fn is_shutdown_leftover(pod: &Pod) -> bool {
    let owner = refs::controller_of(&pod.metadata).map(|owner| owner.kind.as_str());
    matches!(pods::failure_reason(pod), Some("Terminated" | "NodeShutdown"))
        && matches!(owner, Some("ReplicaSet" | "ReplicationController"))
}

pub(super) fn plan(
    all: &[Arc<Pod>],
    host: impl Fn(&str) -> Host,
    ended_max: usize,
) -> Vec<(Arc<Pod>, DeletionReason)> {
    let mut doomed = Vec::new();
    let mut ended = Vec::new();
    for pod in all {
        let node = pods::node_name(pod);
        let host = if node.is_empty() { Host::Present } else { host(node) };
        if host == Host::Gone {
            doomed.push((pod.clone(), DeletionReason::NodeGone));
        } else if host == Host::OutOfService && refs::is_terminating(&**pod) {
            doomed.push((pod.clone(), DeletionReason::OutOfService));
        } else if node.is_empty() && refs::is_terminating(&**pod) {
            doomed.push((pod.clone(), DeletionReason::TerminatingUnscheduled));
        } else if pods::is_terminal(pod) {
            if host == Host::Ready && is_shutdown_leftover(pod) && !refs::is_terminating(&**pod) {
                doomed.push((pod.clone(), DeletionReason::NodeRebooted));
            } else {
                ended.push(pod.clone());
            }
        }
    }
    if ended_max > 0 {
        // Delete evicted pods first. Owners may still need to inspect pods that exited on their own.
        ended.sort_by_key(|p| (!is_evicted(p), p.metadata.creation_timestamp.clone()));
        let surplus = ended.len().saturating_sub(ended_max);
        doomed.extend(ended.into_iter().take(surplus).map(|pod| (pod, DeletionReason::Surplus)));
    }
    doomed
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_orphaned_stuck_and_excess_pods_are_collected() {
        let pod = |name: &str, node: &str, phase: &str, ends: bool, created: &str| {
            let deleted = ends.then_some("2026-01-01T00:00:00Z");
            let pod = json!({
                "metadata": {"name": name, "creationTimestamp": created, "deletionTimestamp": deleted},
                "spec": {"nodeName": node, "containers": []},
                "status": {"phase": phase}
            });
            Arc::new(serde_json::from_value::<Pod>(pod).unwrap())
        };
        let (early, late) = ("2026-01-01T00:00:00Z", "2026-01-02T00:00:00Z");
        let all = [
            pod("healthy", "n", "Running", false, early),
            pod("ending", "n", "Running", true, early),
            pod("orphan", "gone", "Running", false, early),
            pod("runs-on-broken", "broken", "Running", false, early),
            pod("stuck", "broken", "Running", true, early),
            pod("stuck-failed", "broken", "Failed", true, early),
            pod("unbound", "", "Pending", false, early),
            pod("unbound-ending", "", "Pending", true, early),
            pod("young", "n", "Succeeded", true, late),
            pod("old", "n", "Failed", false, early),
        ];
        let names = |max| -> Vec<(String, DeletionReason)> {
            let host = |node: &str| match node {
                "n" => Host::Present,
                "broken" => Host::OutOfService,
                _ => Host::Gone,
            };
            plan(&all, host, max)
                .into_iter()
                .map(|(p, why)| (p.metadata.name.clone().unwrap(), why))
                .collect()
        };
        let basic = vec![
            ("orphan".to_owned(), DeletionReason::NodeGone),
            ("stuck".to_owned(), DeletionReason::OutOfService),
            ("stuck-failed".to_owned(), DeletionReason::OutOfService),
            ("unbound-ending".to_owned(), DeletionReason::TerminatingUnscheduled),
        ];
        assert_eq!(names(0), basic);
        assert_eq!(names(1), [basic, vec![("old".to_owned(), DeletionReason::Surplus)]].concat());
    }

    #[test]
    fn evicted_pods_are_deleted_before_other_terminated_pods() {
        let pod = |name: &str, reason: &str, created: &str| {
            let metadata = json!({"name": name, "creationTimestamp": created});
            let status = json!({"phase": "Failed", "reason": reason});
            Arc::new(serde_json::from_value::<Pod>(json!({"metadata": metadata, "status": status})).unwrap())
        };
        let all =
            [pod("old", "Error", "2026-01-01T00:00:00Z"), pod("evicted", "Evicted", "2026-01-02T00:00:00Z")];
        assert_eq!(plan(&all, |_| Host::Present, 1), [(all[1].clone(), DeletionReason::Surplus)]);
    }

    #[test]
    fn replicas_that_a_shutdown_failed_are_deleted_when_the_node_returns() {
        for (kind, phase, reason, host, deleted) in [
            ("ReplicaSet", "Failed", "Terminated", Host::Ready, 1),
            ("ReplicaSet", "Failed", "NodeShutdown", Host::Ready, 1),
            ("ReplicaSet", "Failed", "NodeShutdown", Host::Present, 0),
            ("ReplicaSet", "Running", "Terminated", Host::Ready, 0),
            ("ReplicaSet", "Failed", "Evicted", Host::Ready, 0),
            ("Job", "Failed", "Terminated", Host::Ready, 0),
        ] {
            let pod = json!({
                "metadata": {"ownerReferences": [{"kind": kind, "controller": true}]},
                "spec": {"nodeName": "n", "containers": []},
                "status": {"phase": phase, "reason": reason}
            });
            let all = [Arc::new(serde_json::from_value::<Pod>(pod).unwrap())];
            assert_eq!(plan(&all, |_| host, 0).len(), deleted, "{kind} {phase} {reason} {host:?}");
        }
    }
}
