//! NodeUnschedulable: a cordoned node accepts only pods that tolerate the unschedulable taint.

use client::taints::tolerates;
use k8s_openapi::api::core::v1::Taint;

use super::{Local, Reason};
use crate::{cluster::Node, pod::Requirements};

/// Rejects cordoned nodes, unless the pod tolerates the unschedulable taint.
pub struct NodeUnschedulable;

impl Local for NodeUnschedulable {
    fn reads_only_local_class(&self) -> bool {
        true
    }

    fn filter(&self, pod: &Requirements, node: &Node, reasons: &mut Vec<Reason>) {
        if !node.unschedulable {
            return;
        }
        let cordon = Taint {
            key: "node.kubernetes.io/unschedulable".to_owned(),
            effect: "NoSchedule".to_owned(),
            ..Taint::default()
        };
        if !tolerates(&pod.tolerations, &cordon) {
            reasons.push(Reason::unresolvable("node(s) were unschedulable"));
        }
    }
}
