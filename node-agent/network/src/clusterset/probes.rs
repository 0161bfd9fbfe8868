//! Finds out which remote nodes answer through the tunnel.
//!
//! A probe is an ICMP echo request to the gateway address of a node's pods. The remote kernel answers it, so a node whose agent is
//! restarted or has lost its servers still counts as reachable, as its pods are.

use std::{
    collections::{BTreeMap, BTreeSet},
    ffi::OsString,
    io,
    net::IpAddr,
};

use async_recursion::async_recursion as boxed;
use client::remote_nodes::Reachability;
use ipnet::IpNet;
use nix::sys::socket::{setsockopt, sockopt::BindToDevice};
use parking_lot::Mutex;
use rustix::net::{AddressFamily, SocketFlags, SocketType, ipproto, socket_with};
use tokio::{net::UdpSocket, sync::watch, time::MissedTickBehavior};
use tracing::{info, warn};

use super::Plan;
use crate::{Family, limits, pod::ipam::gateway};

/// Type, code, checksum, identifier and sequence number.
const ECHO_REQUEST_V4: [u8; 8] = [8, 0, 0xac, 0xab, b'K', b'T', 0, 0];
/// The kernel fills in the checksum.
const ECHO_REQUEST_V6: [u8; 8] = [128, 0, 0, 0, b'K', b'T', 0, 0];
const ECHO_REPLY_V4: u8 = 0;
const ECHO_REPLY_V6: u8 = 129;

/// The probes of one node.
#[derive(Debug, Default)]
pub struct Probes {
    targets: Mutex<Targets>,
    verdict: watch::Sender<Reachability>,
}

/// The remote nodes, by the address that is probed. Pure.
#[derive(Debug, Default)]
struct Targets {
    nodes: BTreeMap<IpAddr, Target>,
    clusters: BTreeSet<IpNet>,
    refused: BTreeSet<String>,
    round: u64,
}

#[derive(Debug, Default)]
struct Target {
    cluster: String,
    pod_cidrs: Vec<IpNet>,
    /// Probes since the last answer.
    unanswered: u32,
    /// The latest run of probes that were all answered.
    answered_in_a_row: u32,
    /// The round of the last probe.
    probed: u64,
    is_unreachable: bool,
}

impl Probes {
    /// Follows which pods are reachable. It changes at most once in a round of probes, and with each plan.
    pub fn subscribe(&self) -> watch::Receiver<Reachability> {
        self.verdict.subscribe()
    }

    /// Probes the nodes of this plan from now on. All else in `clusters` is unreachable. A new node counts as reachable until it has
    /// failed to answer, so a restart of the agent breaks no connection.
    pub fn set(&self, plan: &Plan, clusters: BTreeSet<IpNet>) {
        self.targets.lock().set(plan, clusters);
        self.publish();
    }

    /// How many nodes of each cluster are reachable, and how many are not.
    pub fn counts(&self) -> BTreeMap<String, [usize; 2]> {
        let mut counts: BTreeMap<String, [usize; 2]> = BTreeMap::new();
        for target in self.targets.lock().nodes.values() {
            counts.entry(target.cluster.clone()).or_default()[usize::from(target.is_unreachable)] += 1;
        }
        counts
    }

    /// Sends probes through the device of this name, and reads the answers. Never ends.
    #[boxed]
    pub async fn run(&self, device: &str) {
        let sockets = [Family::V4, Family::V6].map(open);
        if let Err(error) = &sockets[0] {
            warn!(%error, "remote nodes cannot be probed, and count as reachable");
        }
        let [four, six] = sockets.map(Result::ok);
        let send = async {
            let (mut rounds, device) =
                (tokio::time::interval(limits::PROBE_INTERVAL), OsString::from(device));
            rounds.set_missed_tick_behavior(MissedTickBehavior::Delay);
            loop {
                rounds.tick().await;
                // The device may be a new one. Without it the probes are not sent, which counts as no answer.
                let is_bound =
                    four.iter().chain(&six).all(|socket| setsockopt(socket, BindToDevice, &device).is_ok());
                let due = self.targets.lock().next_round();
                self.publish();
                for address in due {
                    let (socket, request) =
                        if address.is_ipv4() { (&four, &ECHO_REQUEST_V4) } else { (&six, &ECHO_REQUEST_V6) };
                    match socket {
                        Some(_) if !is_bound => {}
                        Some(socket) => _ = socket.try_send_to(request, (address, 0).into()),
                        None => self.targets.lock().answered(address),
                    }
                }
            }
        };
        tokio::join!(send, self.receive(four.as_ref()), self.receive(six.as_ref()));
    }

    async fn receive(&self, socket: Option<&UdpSocket>) {
        let Some(socket) = socket else { return };
        let mut packet = [0; 128];
        loop {
            match socket.recv_from(&mut packet).await {
                Ok((length, from)) if is_echo_reply(from.ip(), &packet[..length]) => {
                    self.targets.lock().answered(from.ip());
                }
                Ok(_) => {}
                Err(_) => tokio::time::sleep(limits::LOAD_RETRY_MIN).await,
            }
        }
    }

    fn publish(&self) {
        let now = self.targets.lock().reachability();
        if *self.verdict.borrow() != now {
            let counts = self.counts().into_iter();
            let counts: Vec<String> =
                counts.map(|(name, [up, down])| format!("{name}: {up}/{}", up + down)).collect();
            info!(reachable = counts.join(", "), "the reachability of remote nodes has changed");
            self.verdict.send_replace(now);
        }
    }
}

impl Targets {
    fn set(&mut self, plan: &Plan, clusters: BTreeSet<IpNet>) {
        let mut before = std::mem::take(&mut self.nodes);
        (self.clusters, self.refused) = (clusters, plan.refused.keys().cloned().collect());
        for (cluster, node) in &plan.nodes {
            let Some(address) = node.pod_cidrs.first().and_then(gateway) else { continue };
            let known = before.remove(&address).unwrap_or_default();
            let target = Target { cluster: cluster.clone(), pod_cidrs: node.pod_cidrs.clone(), ..known };
            self.nodes.insert(address, target);
        }
    }

    /// Judges by the probes so far, and answers whom to probe now: first the nodes that have just missed a probe, then those whose
    /// turn is longest ago.
    fn next_round(&mut self) -> Vec<IpAddr> {
        self.round += 1;
        let mut order: Vec<_> = self.nodes.iter_mut().collect();
        for (_, target) in &mut order {
            let is_doubted = target.is_unreachable && target.answered_in_a_row < limits::PROBES_ANSWERED_MIN;
            target.is_unreachable = is_doubted || target.unanswered >= limits::PROBES_MISSED_MAX;
        }
        order.sort_by_key(|(_, target)| (target.unanswered == 0 || target.is_unreachable, target.probed));
        order.truncate(limits::PROBES_PER_ROUND_MAX);
        for (_, target) in &mut order {
            (target.unanswered, target.probed) = (target.unanswered.saturating_add(1), self.round);
        }
        order.into_iter().map(|(address, _)| *address).collect()
    }

    fn answered(&mut self, address: IpAddr) {
        if let Some(target) = self.nodes.get_mut(&address) {
            target.answered_in_a_row = match std::mem::take(&mut target.unanswered) {
                // Probes that have waited in a queue are answered together, and count as one.
                0 => target.answered_in_a_row,
                1 => target.answered_in_a_row.saturating_add(1),
                _ => 1,
            };
        }
    }

    fn reachability(&self) -> Reachability {
        let answering = self.nodes.values().filter(|target| !target.is_unreachable);
        let answering = answering.flat_map(|target| &target.pod_cidrs).copied().collect();
        Reachability { clusters: self.clusters.clone(), answering, refused: self.refused.clone() }
    }
}

/// A raw socket. It sends and receives datagrams with the same calls as one of UDP.
fn open(family: Family) -> io::Result<UdpSocket> {
    let (family, protocol) = match family {
        Family::V4 => (AddressFamily::INET, ipproto::ICMP),
        Family::V6 => (AddressFamily::INET6, ipproto::ICMPV6),
    };
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    UdpSocket::from_std(socket_with(family, SocketType::RAW, flags, Some(protocol))?.into())
}

/// A raw socket of IPv4 delivers the IP header too.
fn is_echo_reply(from: IpAddr, packet: &[u8]) -> bool {
    let Some(first) = packet.first() else { return false };
    match from {
        IpAddr::V4(_) => packet.get(usize::from(first & 0xf) * 4) == Some(&ECHO_REPLY_V4),
        IpAddr::V6(_) => *first == ECHO_REPLY_V6,
    }
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use client::remote_nodes::RemoteNode;

    use super::*;

    const LOST_POD: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 0, 1, 7));

    fn targets(count: usize) -> Targets {
        let all: IpNet = "10.0.0.0/8".parse().unwrap();
        let node =
            |cidr| RemoteNode { public_key: String::new(), endpoints: Vec::new(), pod_cidrs: vec![cidr] };
        let nodes = all.subnets(24).unwrap().take(count).map(|cidr| ("b".to_owned(), node(cidr))).collect();
        let mut targets = Targets::default();
        targets.set(&Plan { nodes, ..Plan::default() }, [all].into());
        targets
    }

    /// One round in which all answer but the node of the lost pod, unless that is back. True if the pod is unreachable.
    fn round(targets: &mut Targets, is_back: bool) -> bool {
        let due = targets.next_round();
        assert!(due.len() <= limits::PROBES_PER_ROUND_MAX);
        for address in due.into_iter().filter(|address| is_back || *address != IpAddr::from([10, 0, 1, 1])) {
            targets.answered(address);
        }
        let reachability = targets.reachability();
        assert!(!reachability.is_unreachable([10, 0, 0, 7].into()));
        reachability.is_unreachable(LOST_POD)
    }

    #[test]
    fn a_node_is_out_after_four_missed_probes_and_back_after_three_answers_in_a_row() {
        // More nodes than probes in a round do not delay the verdict once a probe is missed.
        let mut many = targets(4 * limits::PROBES_PER_ROUND_MAX);
        assert_eq!([false; 5].map(|is_back| round(&mut many, is_back)), [false, false, false, false, true]);
        let mut few = targets(3);
        let verdict = |answer| if round(&mut few, answer == '+') { 'x' } else { '.' };
        assert_eq!("---+-----++-++++".chars().map(verdict).collect::<String>(), "........xxxxxxx.");
    }

    #[test]
    fn every_node_has_its_turn() {
        let mut targets = targets(2 * limits::PROBES_PER_ROUND_MAX);
        for _ in 0..2 {
            round(&mut targets, true);
        }
        assert!(targets.nodes.values().all(|target| target.probed > 0));
    }
}
