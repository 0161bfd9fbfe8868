//! NodeAffinity: node selectors and node affinity.

use client::nodes;
use k8s_openapi::api::core::v1::NodeAffinity as KubeNodeAffinity;

use super::{Local, Normalize, Reason};
use crate::{cluster::Node, pod::Requirements};

/// The plugin's name in kube-scheduler's configuration.
pub const NAME: &str = "NodeAffinity";

/// The arguments of the NodeAffinity plugin.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct NodeAffinity {
    /// `addedAffinity`: applies to every pod of the profile, in addition to the pod's own affinity.
    pub added: Option<KubeNodeAffinity>,
}

/// Whether the node satisfies the pod's selector and required affinity.
pub fn matches(pod: &Requirements, node: &Node) -> bool {
    let selected = pod.node_selector.iter().all(|(key, value)| node.labels.get(key) == Some(value));
    selected && satisfies(pod.affinity.node_affinity.as_ref(), node)
}

fn satisfies(affinity: Option<&KubeNodeAffinity>, node: &Node) -> bool {
    let required =
        affinity.and_then(|affinity| affinity.required_during_scheduling_ignored_during_execution.as_ref());
    required.is_none_or(|any| nodes::selects(any, &node.name, &node.labels))
}

impl Local for NodeAffinity {
    fn reads_only_local_class(&self) -> bool {
        true
    }

    fn filter(&self, pod: &Requirements, node: &Node, reasons: &mut Vec<Reason>) {
        if !satisfies(self.added.as_ref(), node) {
            reasons.push(Reason::unresolvable("node(s) didn't match scheduler-enforced node affinity"));
        } else if !matches(pod, node) {
            reasons.push(Reason::unresolvable("node(s) didn't match Pod's node affinity/selector"));
        }
    }

    fn score(&self, pod: &Requirements, node: &Node) -> Option<i64> {
        let both = pod.affinity.node_affinity.iter().chain(&self.added);
        let preferred =
            both.flat_map(|one| one.preferred_during_scheduling_ignored_during_execution.iter().flatten());
        let matching =
            preferred.filter(|term| nodes::term_matches(&term.preference, &node.name, &node.labels));
        Some(matching.map(|term| i64::from(term.weight)).sum())
    }

    fn normalize(&self) -> Normalize {
        Normalize::More
    }
}
