//! Tells the pod network of a node where the other nodes and their pods are.

use std::time::Duration;

use client::{Informers, peers::Peers};
use k8s_openapi::api::core::v1::Node;
use network::pod::{Peer, PodNetwork};
use tokio::time::Instant;
use tracing::warn;

/// First wait after routes could not be set; doubles up to [`RESYNC`].
const RETRY_MIN: Duration = Duration::from_millis(200);
/// How often routes are set although no node has changed: the kernel drops them when an interface goes down.
const RESYNC: Duration = Duration::from_secs(30);

/// Keeps routes to the pods of the other nodes. Never ends.
pub(crate) async fn follow(own: &str, network: &PodNetwork, informers: &Informers) {
    let nodes = Peers::follow(informers);
    let mut changes = nodes.changes();
    nodes.wait_synced().await;
    let (mut tried, mut due, mut retry) = (None, Instant::now(), RETRY_MIN);
    loop {
        let others = nodes.list().into_iter().filter(|node| node.metadata.name.as_deref() != Some(own));
        let mut wanted: Vec<Peer> = others.filter_map(|node| peer(&node)).collect();
        wanted.sort();
        if tried.as_ref() != Some(&wanted) || Instant::now() >= due {
            match network.set_peers(wanted.clone()).await {
                Ok(()) => (due, retry) = (Instant::now() + RESYNC, RETRY_MIN),
                Err(why) => {
                    warn!(error = client::error::chain(&why), "routes to other nodes could not be set");
                    (due, retry) = (Instant::now() + retry, (retry * 2).min(RESYNC));
                }
            }
            tried = Some(wanted);
        }
        tokio::select! {
            () = tokio::time::sleep_until(due) => {}
            _ = changes.next_batch() => {}
        }
    }
}

/// `None` for a node that has no pods to route to.
fn peer(node: &Node) -> Option<Peer> {
    let spec = node.spec.as_ref()?;
    let ranges = spec.pod_cidrs.clone().or_else(|| Some(vec![spec.pod_cidr.clone()?]))?;
    let addresses = node.status.as_ref()?.addresses.iter().flatten().filter(|one| one.type_ == "InternalIP");
    Some(Peer {
        addresses: addresses.filter_map(|one| one.address.parse().ok()).collect(),
        pod_cidrs: ranges.iter().filter_map(|range| range.parse().ok()).collect(),
    })
}
