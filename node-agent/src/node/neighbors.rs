//! Probes neighbors, the other nodes that the control plane assigns to this one, so that a dead node is
//! removed from Service endpoints within seconds.
//!
//! This module only reports reachability. The node lifecycle controller and this node's proxies act on the
//! reports.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::ErrorKind,
    sync::Arc,
    time::Duration,
};

use async_trait::async_trait;
pub use client::neighbors::Neighbor;
use client::{grpc::Remote, timers};
use futures::{StreamExt as _, future::join_all, stream::FuturesUnordered};
use tokio::{
    net::TcpStream,
    sync::watch,
    time::{sleep, timeout},
};
use tracing::info;

/// Checks whether another node's machine is reachable.
#[async_trait]
pub trait Prober: Send + Sync {
    /// Probes once. Returns true if the machine responds, even if its agent is not running. The caller
    /// applies the timeout.
    async fn reaches(&self, neighbor: &Neighbor) -> bool;

    /// Called once when a neighbor becomes unreachable, before it is reported.
    fn lost(&self, _neighbor: &Neighbor) {}

    /// Called after each round of probes with the names of the neighbors that have stopped responding.
    fn report(&self, _unreachable: &[&str]) {}
}

/// Probes another node by opening a TCP connection to its agent.
pub struct TcpProber {
    /// The agent's API connection. When a neighbor becomes unreachable, the connection fails over from any
    /// API server on that machine, so that the report can still be delivered.
    pub connection: Arc<Remote>,
    /// Publishes the names of the neighbors that have stopped responding.
    pub unreachable: watch::Sender<BTreeSet<String>>,
}

#[async_trait]
impl Prober for TcpProber {
    async fn reaches(&self, neighbor: &Neighbor) -> bool {
        // A refused connection proves that the probed node's kernel is running. Local errors, such as running
        // out of descriptors or ports, say nothing about that node, so they do not count as a failed probe.
        let error = TcpStream::connect(neighbor.address).await.err().map(|error| error.kind());
        !matches!(
            error,
            Some(ErrorKind::HostUnreachable | ErrorKind::NetworkUnreachable | ErrorKind::TimedOut)
        )
    }

    fn lost(&self, neighbor: &Neighbor) {
        self.connection.avoid(neighbor.address.ip());
    }

    fn report(&self, unreachable: &[&str]) {
        let names: BTreeSet<String> = unreachable.iter().map(|name| (*name).to_owned()).collect();
        if *self.unreachable.borrow() != names {
            self.unreachable.send_replace(names);
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Reachability {
    /// The neighbor has never responded. It is not reported as unreachable, because a firewall may separate
    /// the nodes.
    Never,
    Reached,
    Lost,
}

/// Probes the nodes in `assigned`, and publishes the comma-separated names of those that became unreachable
/// to `report`.
pub(super) async fn run(
    prober: &dyn Prober,
    assigned: &watch::Sender<Vec<Neighbor>>,
    report: &watch::Sender<String>,
) {
    let mut known: BTreeMap<Neighbor, Reachability> = BTreeMap::new();
    loop {
        let neighbors = assigned.borrow().clone();
        let mut checks = Vec::new();
        for neighbor in neighbors {
            let before = known.get(&neighbor).copied().unwrap_or(Reachability::Never);
            checks.push(check(prober, neighbor, before));
        }
        known = join_all(checks).await.into_iter().collect();
        let lost = known.iter().filter(|(_, reach)| **reach == Reachability::Lost);
        let lost: Vec<&str> = lost.map(|(neighbor, _)| neighbor.name.as_str()).collect();
        prober.report(&lost);
        let lost = lost.join(",");
        if *report.borrow() != lost {
            info!(unreachable = lost, "the set of unreachable neighbors has changed");
            report.send_replace(lost);
        }
        sleep(timers::NEIGHBOR_PROBE_INTERVAL).await;
    }
}

async fn check(prober: &dyn Prober, neighbor: Neighbor, before: Reachability) -> (Neighbor, Reachability) {
    let is_reached = attempt(prober, &neighbor, Duration::ZERO).await
        || before == Reachability::Reached && retry(prober, &neighbor).await;
    let reach = match before {
        _ if is_reached => Reachability::Reached,
        Reachability::Never => Reachability::Never,
        Reachability::Reached => {
            prober.lost(&neighbor);
            Reachability::Lost
        }
        Reachability::Lost => Reachability::Lost,
    };
    (neighbor, reach)
}

/// Retries in quick succession, so that packet loss is not mistaken for a dead machine.
async fn retry(prober: &dyn Prober, neighbor: &Neighbor) -> bool {
    let mut attempts = FuturesUnordered::new();
    for number in 0..timers::NEIGHBOR_RETRIES {
        attempts.push(attempt(prober, neighbor, timers::NEIGHBOR_RETRY_INTERVAL * number));
    }
    while let Some(is_reached) = attempts.next().await {
        if is_reached {
            return true;
        }
    }
    false
}

async fn attempt(prober: &dyn Prober, neighbor: &Neighbor, delay: Duration) -> bool {
    if !delay.is_zero() {
        sleep(delay).await;
    }
    timeout(timers::NEIGHBOR_PROBE_TIMEOUT, prober.reaches(neighbor)).await.unwrap_or(false)
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use tokio::time::Instant;

    use super::*;

    /// A prober that succeeds if the attempt number matches a predicate, and hangs otherwise.
    struct Scripted(AtomicU32, fn(u32) -> bool);

    #[async_trait]
    impl Prober for Scripted {
        async fn reaches(&self, _: &Neighbor) -> bool {
            self.1(self.0.fetch_add(1, Ordering::Relaxed)) || std::future::pending().await
        }
    }

    /// Runs the prober for one minute, and returns each report of unreachable nodes with its time in seconds.
    async fn reports(responds: fn(u32) -> bool) -> Vec<(u64, String)> {
        let neighbor = Neighbor { name: "n2".into(), address: ([192, 0, 2, 2], 10250).into() };
        let (assigned, report) = (watch::Sender::new(vec![neighbor]), watch::Sender::new(String::new()));
        let (prober, started, mut found) =
            (Scripted(AtomicU32::new(0), responds), Instant::now(), Vec::new());
        let mut changes = report.subscribe();
        let collect = async {
            while changes.changed().await.is_ok() {
                found.push((started.elapsed().as_secs(), changes.borrow_and_update().clone()));
            }
        };
        _ = timeout(Duration::from_secs(60), async {
            tokio::join!(run(&prober, &assigned, &report), collect)
        })
        .await;
        found
    }

    #[tokio::test(start_paused = true)]
    async fn a_neighbor_is_reported_while_unresponsive() {
        assert_eq!(reports(|n| n == 0 || n > 10).await, [(3, "n2".to_owned()), (6, String::new())]);
        assert_eq!(reports(|n| n.is_multiple_of(8)).await, [], "most packets are lost");
        assert_eq!(reports(|_| false).await, [], "it was never reached");
    }

    #[tokio::test]
    async fn a_machine_whose_agent_does_not_listen_is_reached() {
        let address = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        let remote = Remote::connect_with(&[format!("http://{address}")], |endpoint| endpoint.connect_lazy());
        let prober =
            TcpProber { connection: Arc::new(remote.unwrap()), unreachable: watch::Sender::default() };
        assert!(prober.reaches(&Neighbor { name: "n2".into(), address }).await);
    }
}
