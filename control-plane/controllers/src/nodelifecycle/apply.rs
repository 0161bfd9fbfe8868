//! Writes node conditions and taints, and evicts pods from lost nodes.

use std::{sync::Arc, time::Duration};

use client::{Error, clock, events::EventType, refs};
use k8s_openapi::api::core::v1::{Node, ObjectReference};
use serde_json::json;
use tokio::time::Instant;

use super::{Controller, evict, health, health::Liveness, replacement, taints, taints::Eviction};
use crate::{
    pods::{self, BY_NODE, Pod},
    writes::if_found,
};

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
            node = self.client.update_status(&marked).await?;
            tracing::info!(node = refs::name(&node), ?liveness, "the node has stopped sending heartbeats");
            self.report(
                &node,
                "NodeNotReady",
                format!("Node {} status is now: NodeNotReady", refs::name(&node)),
            );
            // The status update requeues this node, so the remaining steps run in a later reconcile. This
            // lets other lost nodes have their conditions set to `Unknown` first.
            return Ok(None);
        }
        if let Some(taints) = taints::desired_taints(&node, eviction, now) {
            node = self.client.merge_if_unchanged(&node, json!({"spec": {"taints": taints}})).await?;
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

    /// Records a node event. Like the kubelet, this uses the node name as the UID, so that `kubectl describe`
    /// finds the events of both the kubelet and this controller.
    fn report(&self, node: &Node, reason: &str, message: String) {
        let about =
            ObjectReference { uid: Some(refs::name(node).to_owned()), ..refs::object_reference(node) };
        self.recorder.event(&about, EventType::Normal, reason, message);
    }
}
