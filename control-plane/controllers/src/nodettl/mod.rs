//! The TTL controller.
//!
//! How long kubelets may use Secrets and ConfigMaps before they ask for them again: longer in larger clusters, so
//! that thousands of them do not ask all the time.
//!
//! Owns the annotation `node.alpha.kubernetes.io/ttl` of Nodes.

use std::sync::atomic::{AtomicUsize, Ordering};

use async_trait::async_trait;
use client::{
    Client, Context, Error, Informer, ObjectKey, Rights,
    driver::{After, Reconcile},
};
use k8s_openapi::api::core::v1::Node;
use serde_json::json;

use crate::{Options, catalog::READ};

const TTL: &str = "node.alpha.kubernetes.io/ttl";
/// Fewest and most nodes, and seconds. The sizes overlap, so that a node that comes and goes changes nothing.
/// Upstream's.
const STEPS: [(usize, usize, u32); 5] =
    [(0, 100, 0), (90, 500, 15), (450, 1_000, 30), (900, 2_000, 60), (1_800, usize::MAX, 300)];

struct Controller {
    client: Client,
    nodes: Informer<Node>,
    step: AtomicUsize,
}

pub(crate) fn rights() -> Rights {
    Rights::new().allow(READ, "", &["nodes"]).allow(&["patch"], "", &["nodes"])
}

pub(crate) fn start(context: &Context, _: &Options) {
    let nodes = context.informers.get::<Node>();
    let controller = Controller { client: context.client.clone(), nodes, step: AtomicUsize::new(0) };
    context.controller("nodettl").reconciles(&controller.nodes).run(controller);
}

/// The step for this many nodes, coming from another one.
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
        let Some(node) = self.nodes.get(key) else { return Ok(After::Change) };
        // Two workers at once come to the same step, or to one that the next change of a node mends.
        let step = step(self.step.load(Ordering::Relaxed), self.nodes.len());
        self.step.store(step, Ordering::Relaxed);
        let wanted = STEPS[step].2.to_string();
        if node.metadata.annotations.as_ref().and_then(|a| a.get(TTL)) != Some(&wanted) {
            let patch = json!({"metadata": {"annotations": {TTL: wanted}}});
            self.client.merge::<Node>("", &key.name, &patch).await?;
        }
        Ok(After::Change)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_grows_with_the_cluster_and_does_not_flap() {
        let mut at = 0;
        for (nodes, seconds) in
            [(1, 0), (100, 0), (101, 15), (95, 15), (89, 0), (5_000, 300), (1_800, 300), (1_799, 60), (3, 0)]
        {
            at = step(at, nodes);
            assert_eq!(STEPS[at].2, seconds, "{nodes}");
        }
    }
}
