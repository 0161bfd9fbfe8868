//! Tells this node's proxies which pods to avoid: those on unresponsive nodes of other clusters, and those on
//! its own unreachable neighbors.
//!
//! The control plane also removes the endpoints of an unreachable node. But a node that is cut off from the
//! servers does not see that, and load balancers may still send it traffic.

use std::collections::BTreeSet;

use client::{Informers, peers::Peers, refs, remote_nodes::Reachability};
use tokio::sync::watch;

use crate::peers::peer;

/// Publishes `remote` to `combined`, with the pod CIDRs of the nodes in `neighbors` added as unreachable.
/// Never returns.
pub(crate) async fn combine(
    mut remote: watch::Receiver<Reachability>,
    mut neighbors: watch::Receiver<BTreeSet<String>>,
    informers: &Informers,
    combined: &watch::Sender<Reachability>,
) {
    let nodes = Peers::follow(informers);
    loop {
        let (mut now, lost) = (remote.borrow_and_update().clone(), neighbors.borrow_and_update().clone());
        let lost = nodes.list().into_iter().filter(|node| lost.contains(refs::name(&**node)));
        // Like a remote cluster without a responsive node, these pods are only a last resort.
        now.clusters.extend(lost.filter_map(|node| peer(&node)).flat_map(|peer| peer.pod_cidrs));
        if *combined.borrow() != now {
            combined.send_replace(now);
        }
        tokio::select! {
            Ok(()) = remote.changed() => {}
            Ok(()) = neighbors.changed() => {}
            else => std::future::pending().await,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use client::{Client, fake};
    use k8s_openapi::api::core::v1::Node;
    use serde_json::json;
    use tokio_util::sync::CancellationToken;

    use super::*;

    #[tokio::test]
    async fn the_pods_of_a_neighbor_are_avoided_while_it_is_unreachable() {
        let objects = Arc::new(fake::Objects::new());
        for number in [1, 2] {
            let node = json!({
                "metadata": {"name": format!("n{number}")},
                "spec": {"podCIDRs": [format!("10.244.{number}.0/24")]},
                "status": {"addresses": []},
            });
            Client::new(objects.clone())
                .create(&serde_json::from_value::<Node>(node).unwrap())
                .await
                .unwrap();
        }
        let informers = Informers::new(objects, CancellationToken::new());
        Peers::follow(&informers).wait_synced().await;
        let (remote, neighbors) = (watch::Sender::default(), watch::Sender::default());
        let (combined, mut published) = watch::channel(Reachability::default());
        let combining = combine(remote.subscribe(), neighbors.subscribe(), &informers, &combined);
        let checking = async {
            for (lost, expected) in
                [(Some("n2"), [false, true]), (Some("n1"), [true, false]), (None, [false; 2])]
            {
                neighbors.send_replace(lost.into_iter().map(str::to_owned).collect());
                published.changed().await.unwrap();
                let avoided = [1, 2].map(|node| published.borrow().is_unreachable([10, 244, node, 5].into()));
                assert_eq!(avoided, expected, "{lost:?}");
            }
        };
        tokio::select! {
            () = combining => unreachable!(),
            () = checking => {}
        }
    }
}
