//! The TTL controller.
//!
//! Sets how long kubelets may cache Secrets and ConfigMaps. The TTL grows with the cluster to limit API
//! server load.
//!
//! Owns the annotation `node.alpha.kubernetes.io/ttl` of Nodes.

use std::sync::atomic::{AtomicUsize, Ordering};

use async_trait::async_trait;
use client::{
    Client, Context, Error, Informer, ObjectKey, Permissions, Queue,
    driver::{After, Reconcile},
};
use k8s_openapi::api::core::v1::Node;
use serde_json::json;

use crate::{Options, catalog::READ};

const TTL: &str = "node.alpha.kubernetes.io/ttl";
/// Minimum nodes, maximum nodes and TTL in seconds, as upstream. The ranges overlap to prevent flapping.
const STEPS: [(usize, usize, u32); 5] =
    [(0, 100, 0), (90, 500, 15), (450, 1_000, 30), (900, 2_000, 60), (1_800, usize::MAX, 300)];

struct Controller {
    client: Client,
    nodes: Informer<Node>,
    queue: Queue<ObjectKey>,
    step: AtomicUsize,
}

pub(crate) fn permissions() -> Permissions {
    Permissions::new().allow(READ, "", &["nodes"]).allow(&["patch"], "", &["nodes"])
}

pub(crate) fn start(context: &Context, _: &Options) {
    let (nodes, queue) = (context.informers.get::<Node>(), Queue::default());
    let controller =
        Controller { client: context.client.clone(), nodes, queue: queue.clone(), step: AtomicUsize::new(0) };
    context.controller_with_queue("nodettl", queue).reconciles(&controller.nodes).run(controller);
}

/// Returns the index into `STEPS` for this node count, starting from the current `step`.
fn step(mut step: usize, nodes: usize) -> usize {
    while nodes > STEPS[step].1 {
        step += 1;
    }
    while nodes < STEPS[step].0 {
        step -= 1;
    }
    step
}

#[async_trait]
impl Reconcile for Controller {
    type Key = ObjectKey;

    async fn reconcile(&self, key: &ObjectKey) -> Result<After, Error> {
        // Workers may race on `self.step`. This is harmless, because the next node change corrects a wrong
        // TTL step.
        let step = step(self.step.load(Ordering::Relaxed), self.nodes.len());
        if self.step.swap(step, Ordering::Relaxed) != step {
            self.nodes.list().iter().for_each(|node| self.queue.add(ObjectKey::of(&node.metadata)));
        }
        let Some(node) = self.nodes.get(key) else { return Ok(After::Change) };
        let wanted = STEPS[step].2.to_string();
        if node.metadata.annotations.as_ref().and_then(|a| a.get(TTL)) != Some(&wanted) {
            let patch = json!({"metadata": {"annotations": {TTL: wanted}}});
            self.client.all::<Node>().merge(&key.name, &patch).await?;
        }
        Ok(After::Change)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ttl_grows_with_the_cluster_and_does_not_flap() {
        let mut at = 0;
        for (nodes, seconds) in
            [(1, 0), (100, 0), (101, 15), (95, 15), (89, 0), (5_000, 300), (1_800, 300), (1_799, 60), (3, 0)]
        {
            at = step(at, nodes);
            assert_eq!(STEPS[at].2, seconds, "{nodes}");
        }
    }
}
