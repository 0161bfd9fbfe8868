//! Which pods to remove, and why. Pure.

use std::sync::Arc;

use client::refs;
use k8s_openapi::api::core::v1::Node;

use crate::{
    nodes,
    pods::{self, Pod},
};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Why {
    /// Its node does not exist.
    NodeGone,
    /// It ends on a node of which somebody has said that it is out of service.
    OutOfService,
    /// It ends and was never bound, so no node will finish it.
    EndsUnbound,
    /// There are too many ended pods.
    Surplus,
}

/// What is known about a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Host {
    There,
    OutOfService,
    Gone,
}

/// Whether an operator vouches for it that nothing runs on the node any more.
pub(super) fn is_out_of_service(node: &Node) -> bool {
    !nodes::has_condition(node, "Ready") && nodes::has_out_of_service_taint(node)
}

fn is_evicted(pod: &Pod) -> bool {
    pods::phase(pod) == "Failed" && pod.status.as_ref().and_then(|s| s.reason.as_deref()) == Some("Evicted")
}

pub(super) fn plan(all: &[Arc<Pod>], host: impl Fn(&str) -> Host, ended_max: usize) -> Vec<(Arc<Pod>, Why)> {
    let mut doomed = Vec::new();
    let mut ended = Vec::new();
    for pod in all {
        let node = pods::node_name(pod);
        let host = if node.is_empty() { Host::There } else { host(node) };
        if host == Host::Gone {
            doomed.push((pod.clone(), Why::NodeGone));
        } else if host == Host::OutOfService && pods::is_terminating(pod) {
            doomed.push((pod.clone(), Why::OutOfService));
        } else if node.is_empty() && refs::is_terminating(&**pod) {
            doomed.push((pod.clone(), Why::EndsUnbound));
        } else if pods::is_terminal(pod) && !refs::is_terminating(&**pod) {
            ended.push(pod.clone());
        }
    }
    if ended_max > 0 {
        // Evicted ones first: owners may still look at those that ended by themselves.
        ended.sort_by_key(|p| (!is_evicted(p), p.metadata.creation_timestamp.clone()));
        let surplus = ended.len().saturating_sub(ended_max);
        doomed.extend(ended.into_iter().take(surplus).map(|pod| (pod, Why::Surplus)));
    }
    doomed
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_what_nobody_else_removes_is_removed() {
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
            pod("unbound", "", "Pending", false, early),
            pod("unbound-ending", "", "Pending", true, early),
            pod("young", "n", "Succeeded", false, late),
            pod("old", "n", "Failed", false, early),
        ];
        let names = |max| -> Vec<(String, Why)> {
            let host = |node: &str| match node {
                "n" => Host::There,
                "broken" => Host::OutOfService,
                _ => Host::Gone,
            };
            plan(&all, host, max)
                .into_iter()
                .map(|(p, why)| (p.metadata.name.clone().unwrap(), why))
                .collect()
        };
        let basic = vec![
            ("orphan".to_owned(), Why::NodeGone),
            ("stuck".to_owned(), Why::OutOfService),
            ("unbound-ending".to_owned(), Why::EndsUnbound),
        ];
        assert_eq!(names(0), basic);
        assert_eq!(names(1), [basic, vec![("old".to_owned(), Why::Surplus)]].concat());
    }

    #[test]
    fn evicted_pods_go_before_those_that_ended_by_themselves() {
        let pod = |name: &str, reason: &str, created: &str| {
            let metadata = json!({"name": name, "creationTimestamp": created});
            let status = json!({"phase": "Failed", "reason": reason});
            Arc::new(serde_json::from_value::<Pod>(json!({"metadata": metadata, "status": status})).unwrap())
        };
        let all =
            [pod("old", "Error", "2026-01-01T00:00:00Z"), pod("evicted", "Evicted", "2026-01-02T00:00:00Z")];
        assert_eq!(plan(&all, |_| Host::There, 1), [(all[1].clone(), Why::Surplus)]);
    }
}
