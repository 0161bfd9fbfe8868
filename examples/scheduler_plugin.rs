//! A scheduler plugin: pods run only on nodes that have a price, and prefer the cheapest.
//!
//! Run it with `cargo run --release -p kontiki --example scheduler_plugin`.

use std::time::Duration;

use kontiki::{
    ControlPlane, SchedulerPlugin,
    k8s_openapi::api::core::v1::{Node, Pod},
    scheduler::{Reason, View},
    serde_json::{self, json},
    testing::Cluster,
};

// ANCHOR: plugin
struct Cheapest;

/// Reads the node's price, in cents per hour, from its label.
fn price(node: &Node) -> Option<u8> {
    node.metadata.labels.as_ref()?.get("example.com/price")?.parse().ok()
}

impl SchedulerPlugin for Cheapest {
    fn name(&self) -> &str {
        "Cheapest"
    }

    fn filter(&self, _pod: &Pod, node: &Node, _view: &View<'_>) -> Result<(), Reason> {
        match price(node) {
            Some(_) => Ok(()),
            None => Err(Reason::unresolvable("node(s) had no price")),
        }
    }

    fn score(&self, _pod: &Pod, node: &Node, _view: &View<'_>) -> i64 {
        price(node).map_or(0, |cents| 100 - i64::from(cents))
    }

    /// The built-in plugins have weights of 1 to 3.
    fn default_weight(&self) -> i64 {
        10
    }
}
// ANCHOR_END: plugin

#[tokio::main]
async fn main() -> anyhow::Result<()> {
    // ANCHOR: start
    let control_plane = ControlPlane::builder().scheduler_plugin(Cheapest);
    let cluster = Cluster::builder().control_plane(control_plane).nodes(3).start().await?;
    // ANCHOR_END: start

    // Label the cheap node first, so the scheduler never sees the expensive node as the only candidate.
    // node-1 has no price.
    let client = cluster.servers()[0].client();
    for (node, cents) in [("node-2", "10"), ("node-3", "60")] {
        let patch = json!({"metadata": {"labels": {"example.com/price": cents}}});
        client.all::<Node>().merge(node, &patch).await?;
    }
    for name in ["a", "b", "c"] {
        let spec = json!({"containers": [{"name": "web", "image": "nginx"}]});
        let pod = json!({"metadata": {"namespace": "default", "name": name}, "spec": spec});
        client.create::<Pod>(&serde_json::from_value(pod)?).await?;
    }
    for _ in 0..3000 {
        let pods = client.namespaced::<Pod>("default").list().await?;
        let nodes: Vec<String> = pods.into_iter().filter_map(|pod| pod.spec?.node_name).collect();
        if nodes.len() == 3 {
            anyhow::ensure!(nodes == ["node-2"; 3], "the pods run on {nodes:?}");
            println!("all pods run on the cheapest node");
            return Ok(());
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    anyhow::bail!("timed out waiting for the scheduler")
}
