//! Marks the pods of nodes that are not ready as not ready, so that Services send them nothing.
//!
//! It has a queue and workers of its own: when many nodes fail, none of them waits for the pods of another.

use async_trait::async_trait;
use client::{
    Client, Context, Error, Informer, ObjectKey, Queue, clock,
    driver::{After, Reconcile},
    events::Recorder,
    informer::Change,
    refs,
};
use k8s_openapi::api::core::v1::Node;

use super::{concerned, health};
use crate::{
    limits,
    pods::{self, BY_NODE, Pod},
};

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
            if nodes.find("", name).is_some_and(|node| needs_pass(&node, change)) {
                queue.add(ObjectKey::new("", name));
            }
        }
    });
    context
        .controller_with_queue("pod-readiness", queue)
        // The taint that follows the condition would bring a second pass, on pods whose change the cache does not show yet.
        .watches(&controller.nodes, |change| {
            let old = change.old.as_deref().map(|old| &old.status);
            let new = change.new.as_deref().filter(|new| !is_ready(new) && old != Some(&new.status));
            new.map(|_| change.key()).into_iter().collect()
        })
        .run(controller);
}

/// The cache of pods may lag, and show only after the node's pass that a pod had become ready. What an agent writes after the node's
/// last change is left alone, or the two would overwrite each other for as long as the node is not ready.
fn needs_pass(node: &Node, change: &Change<Pod>) -> bool {
    let pod = change.object();
    let was_missed = || pods::is_ready(pod) && refs::revision(&pod.metadata) < refs::revision(&node.metadata);
    !is_ready(node) && (concerned(change).is_some() || was_missed())
}

fn is_ready(node: &Node) -> bool {
    health::readiness(node) == "True"
}

#[async_trait]
impl Reconcile for Controller {
    type Key = ObjectKey;

    async fn reconcile(&self, key: &ObjectKey) -> Result<After, Error> {
        if self.nodes.get(key).is_none_or(|node| is_ready(&node)) {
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
