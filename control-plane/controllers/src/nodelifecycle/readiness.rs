//! Marks the pods on lost nodes as not ready, so that Services stop routing to them.
//!
//! A node that reports `Ready=False` itself, for example while its runtime restarts, still reports on its
//! pods. They are left alone, unless the node is shutting down.
//!
//! Uses a separate queue and workers, so that in a mass failure, pod updates do not delay node condition
//! updates.

use async_trait::async_trait;
use client::{
    Client, Context, Error, Informer, ObjectKey, Queue, clock,
    driver::{After, Reconcile},
    events::Recorder,
    informer::Change,
    refs,
};
use k8s_openapi::api::core::v1::Node;

use super::{affected_node, health};
use crate::{
    limits,
    pods::{self, BY_NODE, Pod},
};

/// Part of the Ready condition's message during a graceful shutdown, from our agent and from a kubelet.
const SHUTTING_DOWN: &str = "node is shutting down";

struct Controller {
    client: Client,
    recorder: Recorder,
    nodes: Informer<Node>,
    pods: Informer<Pod>,
}

pub(super) fn start(context: &Context) {
    let controller = Controller {
        client: context.client.clone(),
        recorder: context.recorder("node-controller"),
        nodes: context.informers.get(),
        pods: pods::follow(&context.informers),
    };
    let queue = Queue::default();
    controller.pods.on_later_change({
        let (nodes, queue) = (controller.nodes.clone(), queue.clone());
        move |change| {
            let Some(name) = change.new.as_deref().map(pods::node_name) else { return };
            if nodes.by_name(name).is_some_and(|node| needs_pass(&node, change)) {
                queue.add(ObjectKey::cluster(name));
            }
        }
    });
    context
        .controller_with_queue("pod-readiness", queue)
        // React only to the transition. The taint update that follows it would otherwise trigger a second
        // reconcile, which would see stale pods in the cache.
        .watches(&controller.nodes, |change| {
            let [was, is] = [&change.old, &change.new].map(|node| node.as_deref().is_some_and(loses_pods));
            if is && !was { vec![change.key()] } else { Vec::new() }
        })
        .run(controller);
}

/// Returns whether the node has stopped reporting, or is shutting down.
fn loses_pods(node: &Node) -> bool {
    health::condition(node, health::READY).is_some_and(|ready| match ready.status.as_str() {
        "Unknown" => ready.reason.as_deref() != Some(health::NEVER_UPDATED),
        "False" => ready.message.as_deref().is_some_and(|message| message.contains(SHUTTING_DOWN)),
        _ => false,
    })
}

/// Returns whether a pod change requires reconciling its node. If the pod cache lags, a ready pod may appear
/// only after its unready node has been reconciled, so the node must be reconciled again.
///
/// Readiness that the node agent wrote after the node's last change is ignored. Otherwise, the agent and this
/// controller would keep overwriting each other while the node is unready.
fn needs_pass(node: &Node, change: &Change<Pod>) -> bool {
    let pod = change.object();
    let was_missed = || pods::is_ready(pod) && refs::revision(&pod.metadata) < refs::revision(&node.metadata);
    loses_pods(node) && (affected_node(change).is_some() || was_missed())
}

#[async_trait]
impl Reconcile for Controller {
    type Key = ObjectKey;

    async fn reconcile(&self, key: &ObjectKey) -> Result<After, Error> {
        if self.nodes.get(key).is_none_or(|node| !loses_pods(&node)) {
            return Ok(After::Change);
        }
        let there = self.pods.by_index(BY_NODE, &key.name);
        let marked: Vec<Pod> =
            there.iter().filter(|pod| pods::is_ready(pod)).map(|pod| not_ready(pod)).collect();
        let mut result = Ok(After::Change);
        for batch in marked.chunks(limits::BATCH_WRITES) {
            let outcomes = pods::write_states(&self.client, batch).await?;
            for (pod, outcome) in batch.iter().zip(outcomes) {
                match outcome {
                    Ok(()) => self.recorder.warning(pod, "NodeNotReady", "Node is not ready"),
                    Err(error) if error.is_not_found() => {}
                    Err(error) => result = Err(error),
                }
            }
        }
        result
    }
}

fn not_ready(pod: &Pod) -> Pod {
    let mut pod = pod.clone();
    let conditions = pod.status.iter_mut().flat_map(|status| status.conditions.iter_mut().flatten());
    for condition in conditions.filter(|condition| condition.type_ == "Ready") {
        condition.status = "False".to_owned();
        condition.last_transition_time = Some(clock::time());
    }
    pod
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use serde_json::json;

    use super::*;

    #[test]
    fn a_pod_that_became_ready_before_its_node_was_lost_is_marked_however_late_it_is_seen() {
        let status = |ready: &str| json!({"conditions": [{"type": "Ready", "status": ready}]});
        let pod = |revision: &str, ready: &str| {
            let pod = json!({"metadata": {"resourceVersion": revision}, "spec": {"nodeName": "n"}, "status": status(ready)});
            Some(Arc::new(serde_json::from_value::<Pod>(pod).unwrap()))
        };
        let cases = [
            ("Unknown", "9", "True", true),
            ("Unknown", "9", "False", false),
            ("Unknown", "11", "True", false),
            ("False", "9", "True", false),
            ("False", "11", "True", false),
            ("True", "9", "True", false),
        ];
        for (node_is, revision, pod_is, expected) in cases {
            let node = json!({"metadata": {"resourceVersion": "10"}, "status": status(node_is)});
            let node: Node = serde_json::from_value(node).unwrap();
            let change = Change { old: pod("1", "False"), new: pod(revision, pod_is) };
            assert_eq!(needs_pass(&node, &change), expected, "{node_is} {revision} {pod_is}");
        }
    }
}
