//! Probes the few nodes that the control plane assigns, so that a dead one leaves the endpoints of Services within seconds.
//!
//! Knows only who answers. What follows from that is decided by the node lifecycle controller.

use std::{collections::BTreeMap, io::ErrorKind, sync::Arc, time::Duration};

use async_trait::async_trait;
use client::grpc::Remote;
pub use client::neighbors::Neighbor;
use futures::{StreamExt as _, future::join_all, stream::FuturesUnordered};
use tokio::{
    net::TcpStream,
    sync::watch,
    time::{sleep, timeout},
};
use tracing::info;

use crate::limits;

/// Finds out whether the machine of another node is there.
#[async_trait]
pub trait Prober: Send + Sync {
    /// One attempt. True if the machine answers, even while its agent does not run. The caller limits the time.
    async fn reaches(&self, neighbor: &Neighbor) -> bool;

    /// Called once when a neighbor stops answering, before it is reported.
    fn lost(&self, _neighbor: &Neighbor) {}
}

/// Connects to the port of the other node's agent.
pub struct TcpProber {
    /// The agent's connection to the API. It leaves a server on a lost machine, which could not receive the report.
    pub connection: Arc<Remote>,
}

#[async_trait]
impl Prober for TcpProber {
    async fn reaches(&self, neighbor: &Neighbor) -> bool {
        // A refusal comes from a kernel that lives, and a lack of descriptors or ports here says nothing about it.
        let error = TcpStream::connect(neighbor.address).await.err().map(|error| error.kind());
        !matches!(
            error,
            Some(ErrorKind::HostUnreachable | ErrorKind::NetworkUnreachable | ErrorKind::TimedOut)
        )
    }

    fn lost(&self, neighbor: &Neighbor) {
        self.connection.avoid(neighbor.address.ip());
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Reach {
    /// A firewall may stand between the nodes, so this is not reported.
    Never,
    Reached,
    Lost,
}

/// Keeps `report` at the names of the assigned neighbors that have stopped answering, with commas between them.
pub(super) async fn run(
    prober: &dyn Prober,
    assigned: &watch::Sender<Vec<Neighbor>>,
    report: &watch::Sender<String>,
) {
    let mut known: BTreeMap<Neighbor, Reach> = BTreeMap::new();
    loop {
        let neighbors = assigned.borrow().clone();
        let mut checks = Vec::new();
        for neighbor in neighbors {
            let before = known.get(&neighbor).copied().unwrap_or(Reach::Never);
            checks.push(check(prober, neighbor, before));
        }
        known = join_all(checks).await.into_iter().collect();
        let lost = known.iter().filter(|(_, reach)| **reach == Reach::Lost);
        let lost = lost.map(|(neighbor, _)| neighbor.name.as_str()).collect::<Vec<_>>().join(",");
        if *report.borrow() != lost {
            info!(unreachable = lost, "the list of neighbors that do not answer has changed");
            report.send_replace(lost);
        }
        sleep(limits::NEIGHBOR_PROBE_INTERVAL).await;
    }
}

async fn check(prober: &dyn Prober, neighbor: Neighbor, before: Reach) -> (Neighbor, Reach) {
    let is_reached = attempt(prober, &neighbor, Duration::ZERO).await
        || before == Reach::Reached && insist(prober, &neighbor).await;
    let reach = match before {
        _ if is_reached => Reach::Reached,
        Reach::Never => Reach::Never,
        Reach::Reached => {
            prober.lost(&neighbor);
            Reach::Lost
        }
        Reach::Lost => Reach::Lost,
    };
    (neighbor, reach)
}

/// Many attempts in a short time, so that lost packets are not taken for a lost machine.
async fn insist(prober: &dyn Prober, neighbor: &Neighbor) -> bool {
    let mut attempts = FuturesUnordered::new();
    for number in 0..limits::NEIGHBOR_RETRIES {
        attempts.push(attempt(prober, neighbor, limits::NEIGHBOR_RETRY_INTERVAL * number));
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
    timeout(limits::NEIGHBOR_PROBE_TIMEOUT, prober.reaches(neighbor)).await.unwrap_or(false)
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering};

    use tokio::time::Instant;

    use super::*;

    /// Answers the attempts whose numbers pass the test, and lets the others wait.
    struct Scripted(AtomicU32, fn(u32) -> bool);

    #[async_trait]
    impl Prober for Scripted {
        async fn reaches(&self, _: &Neighbor) -> bool {
            self.1(self.0.fetch_add(1, Ordering::Relaxed)) || std::future::pending().await
        }
    }

    /// The reports of one minute, each with its second.
    async fn reports(answers: fn(u32) -> bool) -> Vec<(u64, String)> {
        let neighbor = Neighbor { name: "n2".into(), address: ([192, 0, 2, 2], 10250).into() };
        let (assigned, report) = (watch::Sender::new(vec![neighbor]), watch::Sender::new(String::new()));
        let (prober, began, mut found) = (Scripted(AtomicU32::new(0), answers), Instant::now(), Vec::new());
        let mut changes = report.subscribe();
        let collect = async {
            while changes.changed().await.is_ok() {
                found.push((began.elapsed().as_secs(), changes.borrow_and_update().clone()));
            }
        };
        _ = timeout(Duration::from_secs(60), async {
            tokio::join!(run(&prober, &assigned, &report), collect)
        })
        .await;
        found
    }

    #[tokio::test(start_paused = true)]
    async fn a_neighbor_is_reported_from_when_it_stops_answering_until_it_answers_again() {
        assert_eq!(reports(|n| n == 0 || n > 10).await, [(3, "n2".to_owned()), (6, String::new())]);
        assert_eq!(reports(|n| n.is_multiple_of(8)).await, [], "most packets are lost");
        assert_eq!(reports(|_| false).await, [], "it was never reached");
    }

    #[tokio::test]
    async fn a_machine_whose_agent_does_not_listen_is_reached() {
        let address = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
        let remote = Remote::connect_with(&[format!("http://{address}")], |endpoint| endpoint.connect_lazy());
        let prober = TcpProber { connection: Arc::new(remote.unwrap()) };
        assert!(prober.reaches(&Neighbor { name: "n2".into(), address }).await);
    }
}
