//! Acquires and releases load balancer addresses. Checks the liveness of other nodes by connecting to their
//! agent ports.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
};

use client::timers;
use futures::future::join_all;
use tokio::{net::TcpStream, sync::watch, time::MissedTickBehavior};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use super::{limits, plan::Plan};
use crate::announce;

/// The number of consecutive missed probes per node.
#[derive(Default)]
struct Liveness(BTreeMap<SocketAddr, u32>);

impl Liveness {
    fn is_dead(&self, node: &SocketAddr) -> bool {
        self.0.get(node).is_some_and(|missed| *missed >= timers::POOL_PROBE_FAILURES)
    }

    /// Returns the nodes to probe: for each address, the higher-priority nodes up to the first live one.
    fn to_probe(&self, plan: &Plan) -> BTreeSet<SocketAddr> {
        let needed = plan.addresses.values().flat_map(|before| {
            before.iter().take(before.iter().take_while(|node| self.is_dead(node)).count() + 1)
        });
        needed.copied().collect()
    }

    /// Records the results of a round and drops the nodes that were not probed.
    fn note(&mut self, results: impl IntoIterator<Item = (SocketAddr, bool)>) {
        let missed = |node| self.0.get(&node).map_or(1, |missed| missed.saturating_add(1));
        self.0 = results
            .into_iter()
            .map(|(node, responded)| (node, if responded { 0 } else { missed(node) }))
            .collect();
    }

    /// Returns the addresses that this node must hold.
    fn owned(&self, plan: &Plan) -> BTreeSet<IpAddr> {
        let owned = plan.addresses.iter().filter(|(_, before)| before.iter().all(|node| self.is_dead(node)));
        owned.map(|(address, _)| *address).collect()
    }
}

/// Applies the latest plan until shutdown.
pub(super) async fn run(mut plans: watch::Receiver<Plan>, shutdown: &CancellationToken) {
    // `held` maps each address to the number of rounds for which this node has held it.
    let (mut liveness, mut held) = (Liveness::default(), BTreeMap::new());
    let mut rounds = tokio::time::interval(timers::POOL_PROBE);
    rounds.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let work = async {
        loop {
            if held.is_empty() && plans.wait_for(|plan| !plan.addresses.is_empty()).await.is_err() {
                return;
            }
            rounds.tick().await;
            let nodes = liveness.to_probe(&plans.borrow());
            liveness.note(join_all(nodes.into_iter().map(probe)).await);
            let owned = liveness.owned(&plans.borrow());
            hold(&mut held, &owned).await;
        }
    };
    shutdown.run_until_cancelled(work).await;
    hold(&mut held, &BTreeSet::new()).await;
}

async fn probe(node: SocketAddr) -> (SocketAddr, bool) {
    (node, matches!(tokio::time::timeout(timers::POOL_PROBE, TcpStream::connect(node)).await, Ok(Ok(_))))
}

/// Renews the `owned` addresses for another round and releases all others.
async fn hold(held: &mut BTreeMap<IpAddr, u32>, owned: &BTreeSet<IpAddr>) {
    let lost: Vec<IpAddr> = held.keys().filter(|address| !owned.contains(address)).copied().collect();
    for address in lost {
        held.remove(&address);
        match announce::remove(address).await {
            Ok(()) => info!(%address, "released a load balancer address"),
            Err(why) => {
                warn!(%address, error = client::error::chain(&why), "failed to remove a load balancer address; it remains until it expires")
            }
        }
    }
    for &address in owned {
        let round = *held.entry(address).and_modify(|round| *round = round.wrapping_add(1)).or_insert(0);
        let is_due = round < timers::POOL_ANNOUNCEMENTS || round.is_multiple_of(limits::ANNOUNCEMENT_ROUNDS);
        let added = announce::add(address, timers::POOL_ADDRESS_LIFETIME).await;
        match added.and_then(|()| if is_due { announce::announce(address) } else { Ok(()) }) {
            _ if round > 0 => {}
            Ok(()) => info!(%address, "announcing a load balancer address"),
            Err(why) => {
                warn!(%address, error = client::error::chain(&why), "failed to announce a load balancer address")
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_is_claimed_while_all_preceding_nodes_are_unresponsive() {
        let [first, second]: [SocketAddr; 2] =
            ["10.0.0.1:10250", "10.0.0.2:10250"].map(|node| node.parse().unwrap());
        let plan =
            Plan { addresses: [([10, 0, 0, 100].into(), vec![first, second])].into(), ..Plan::default() };
        let mut liveness = Liveness::default();
        let mut rounds = |count: usize, alive: &[SocketAddr]| -> Vec<bool> {
            let round = |_| {
                liveness.note(liveness.to_probe(&plan).into_iter().map(|node| (node, alive.contains(&node))));
                !liveness.owned(&plan).is_empty()
            };
            (0..count).map(round).collect()
        };
        assert_eq!(rounds(2, &[]), [false; 2], "a node that is not known yet is not dead");
        assert_eq!(rounds(1, &[first]), [false]);
        assert_eq!(rounds(9, &[second]), [false; 9], "the second has it");
        assert_eq!(rounds(4, &[]), [false, false, true, true]);
        assert_eq!(rounds(1, &[first]), [false], "it goes back at once");
    }
}
