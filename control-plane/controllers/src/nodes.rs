//! The fields of a Node that several controllers read.

use k8s_openapi::api::core::v1::Node;

/// Whether the node has a condition of this type with the status `True`.
pub(crate) fn has_condition(node: &Node, kind: &str) -> bool {
    let mut conditions = node.status.iter().flat_map(|status| status.conditions.iter().flatten());
    conditions.any(|condition| condition.type_ == kind && condition.status == "True")
}

pub(crate) fn has_out_of_service_taint(node: &Node) -> bool {
    let mut taints = node.spec.iter().flat_map(|spec| spec.taints.iter().flatten());
    taints.any(|taint| taint.key == "node.kubernetes.io/out-of-service")
}
