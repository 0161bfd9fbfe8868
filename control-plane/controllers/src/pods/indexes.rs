//! The pod cache and the indexes that controllers share.

use std::sync::Arc;

use client::{Informer, Informers, informer::Interner, labels::Labels, refs};

use super::{Pod, is_active, is_ready, is_terminal, node_name};
use crate::{claim, label_index};

/// Index of pods by the name of their node.
pub(crate) const BY_NODE: &str = "node";
/// Index of pods that are starting or terminating, by the UID of their controller.
pub(crate) const IN_TRANSITION: &str = "in-transition";
/// Index of all pods by their labels.
const BY_LABEL: &str = "label";

/// Returns the pod informer with the shared indexes.
pub(crate) fn follow(informers: &Informers) -> Informer<Pod> {
    let pods = informers.get::<Pod>();
    pods.decode_with(super::cached::decoder());
    let recent = Interner::default();
    pods.share_with(move |pod, other| pod.share(other, &recent));
    pods.add_index(BY_NODE, |pod| match node_name(pod) {
        "" => Vec::new(),
        node => vec![node.to_owned()],
    });
    pods.add_index(IN_TRANSITION, |pod| {
        let is_settled = is_terminal(pod) || is_active(pod) && is_ready(pod);
        let owner = refs::controller_of(&pod.metadata).filter(|_| !is_settled);
        owner.map(|owner| owner.uid.clone()).into_iter().collect()
    });
    pods.add_index(BY_LABEL, |pod| label_index::entries(refs::namespace(pod), pod.labels()));
    pods.add_index(claim::ORPHANS, claim::orphan_entries);
    pods
}

/// Returns the pods in a namespace that have the required labels, sorted by name.
pub(crate) fn labeled(pods: &Informer<Pod>, namespace: &str, required: Option<&Labels>) -> Vec<Arc<Pod>> {
    let mut found = label_index::labeled(pods, BY_LABEL, namespace, required);
    found.retain(|pod| client::labels::matches_map(required, pod.labels()));
    found
}
