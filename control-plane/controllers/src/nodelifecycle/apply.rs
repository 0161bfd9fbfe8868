//! Writes node conditions and taints, and evicts pods from lost nodes.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use client::{Error, clock, events::EventType, refs};
use k8s_openapi::api::core::v1::Node;
use serde_json::json;
use tokio::time::Instant;

use super::{Controller, evict, health, health::Liveness, replacement, taints, taints::Eviction};
use crate::{
    pods::{self, BY_NODE, Pod},
    writes::if_found,
};

/// Deprecated node labels, which older manifests select, and their replacements.
const DEPRECATED_LABELS: [(&str, &str); 2] =
    [("beta.kubernetes.io/os", "kubernetes.io/os"), ("beta.kubernetes.io/arch", "kubernetes.io/arch")];

impl Controller {
    /// Reconciles a node, and returns the delay until its next eviction.
    pub(super) async fn apply(
        &self,
        node: &Node,
        liveness: Liveness,
        eviction: Eviction,
    ) -> Result<Option<Duration>, Error> {
        let now = clock::now();
        let mut node = node.clone();
        if let Some(marked) = health::marked_unknown(&node, liveness, now) {
            self.client.update_status(&marked).await?;
            let name = refs::name(&node);
            tracing::info!(node = name, ?liveness, "the node has stopped sending heartbeats");
            if client::nodes::is_ready(&node) {
                self.recorder.normal(
                    &node,
                    "NodeNotReady",
                    format!("Node {name} status is now: NodeNotReady"),
                );
            }
            // The status update requeues this node, so the remaining steps run in a later reconcile. This
            // lets other lost nodes have their conditions set to `Unknown` first.
            return Ok(None);
        }
        if let Some(taints) = taints::desired_taints(&node, eviction, now) {
            // An empty list would make this controller the field's manager.
            let taints = Some(taints).filter(|taints| !taints.is_empty());
            node = self.client.merge_if_unchanged(&node, json!({"spec": {"taints": taints}})).await?;
        }
        let labels = outdated_labels(&node);
        if !labels.is_empty() {
            let patch = json!({"metadata": {"labels": labels}});
            node = self.client.merge_if_unchanged(&node, patch).await?;
        }
        let name = refs::name(&node);
        let previous = self.deadlines.lock().remove(name).unwrap_or_default();
        let all_taints = node.spec.iter().flat_map(|s| s.taints.iter().flatten());
        let evicting: Vec<_> = all_taints.filter(|t| t.effect == taints::NO_EXECUTE).collect();
        if evicting.is_empty() && previous.is_empty() {
            return Ok(None);
        }
        let is_down = eviction == Eviction::On && health::is_confirmed_down(&node);
        let on_node = self.pods.by_index(BY_NODE, name);
        let is_replaced = |pod: &Pod| is_down && self.is_replaceable(pod);
        let evictions = evict::plan(&evicting, &on_node, &previous, Instant::now(), is_replaced);
        if !evictions.deadlines.is_empty() {
            self.deadlines.lock().insert(name.to_owned(), evictions.deadlines);
        }
        for pod in &evictions.canceled {
            let [namespace, name] = [&pod.namespace, &pod.name].map(|part| part.as_deref().unwrap_or(""));
            let message = format!("Cancelling deletion of Pod {namespace}/{name}");
            self.recorder.event(pod, EventType::Normal, "TaintManagerEviction", message);
        }
        // Try every pod. An admission webhook may fail for some until its own pod has left this node.
        let mut result = Ok(evictions.next);
        for pod in &evictions.now {
            if let Err(error) = self.evict(pod).await {
                result = Err(error);
            }
        }
        result
    }

    fn is_replaceable(&self, pod: &Pod) -> bool {
        refs::controller_of(&pod.metadata)
            .and_then(|owner| self.replica_sets.find(refs::namespace(pod), &owner.name)?.unpack().ok())
            .is_some_and(|set| replacement::is_allowed(pod, &set))
    }

    async fn evict(&self, pod: &Arc<Pod>) -> Result<(), Error> {
        let (namespace, name) = (refs::namespace(&**pod), refs::name(&**pod));
        // The condition lets the pod's owner distinguish eviction from pod failure.
        if !evict::is_marked(pod) {
            let message = "Taint manager: deleting due to NoExecute taint";
            let marked = pods::with_disruption_target(pod, evict::REASON, message, clock::now());
            if if_found(pods::write_state(&self.client, &marked).await)?.is_none() {
                return Ok(());
            }
        }
        match self.client.delete_seen(&**pod).await {
            Ok(()) => {
                let message = format!("Marking for deletion Pod {namespace}/{name}");
                self.recorder.normal(&**pod, "TaintManagerEviction", message);
                Ok(())
            }
            Err(error) if error.is_not_found() || error.is_conflict() => Ok(()),
            Err(error) => Err(error),
        }
    }
}

/// Returns the deprecated labels that are missing or differ from their replacements, with the correct values.
fn outdated_labels(node: &Node) -> BTreeMap<&'static str, String> {
    let label = |key: &str| node.metadata.labels.as_ref()?.get(key);
    let outdated = DEPRECATED_LABELS.into_iter().filter(|(old, new)| label(old) != label(new));
    outdated.filter_map(|(old, new)| Some((old, label(new)?.clone()))).collect()
}
