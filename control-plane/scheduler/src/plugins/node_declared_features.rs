//! NodeDeclaredFeatures: selects nodes that declare the features that a pod requires (KEP-5328).

use k8s_openapi::api::core::v1::PodSpec;

use super::{Local, Reason};
use crate::{cluster::Node, pod::Requirements};

/// The features that a pod needs, by their names in a Node's `status.declaredFeatures`.
pub(crate) fn needed_by(spec: &PodSpec) -> Vec<&'static str> {
    let containers = spec.containers.iter().chain(spec.init_containers.iter().flatten());
    let mut rules = containers.flat_map(|container| container.restart_policy_rules.iter().flatten());
    let restarts_all = rules.any(|rule| rule.action == "RestartAllContainers");
    restarts_all.then_some("RestartAllContainersOnContainerExits").into_iter().collect()
}

pub(super) struct NodeDeclaredFeatures;

impl Local for NodeDeclaredFeatures {
    fn reads_only_local_class(&self) -> bool {
        true
    }

    fn filter(&self, pod: &Requirements, node: &Node, reasons: &mut Vec<Reason>) {
        if !pod.features.iter().all(|needed| node.features.iter().any(|declared| declared == needed)) {
            reasons.push(Reason::unresolvable("node(s) didn't match Pod's required features"));
        }
    }
}
