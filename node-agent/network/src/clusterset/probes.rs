//! Detects which remote nodes are reachable through the tunnel.
//!
//! A probe is an ICMP echo request to a node's pod gateway address. The remote kernel replies, so a node
//! whose agent is restarting or has lost its control plane still counts as reachable, like its pods.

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

/// An ICMPv4 echo request: type, code, checksum, identifier and sequence number.
const ECHO_REQUEST_V4: [u8; 8] = [8, 0, 0xac, 0xab, b'K', b'T', 0, 0];
/// An ICMPv6 echo request. The kernel fills in the checksum.
const ECHO_REQUEST_V6: [u8; 8] = [128, 0, 0, 0, b'K', b'T', 0, 0];
const ECHO_REPLY_V4: u8 = 0;
const ECHO_REPLY_V6: u8 = 129;

/// Probes remote nodes and publishes their reachability.
#[derive(Debug, Default)]
pub struct Probes {
    targets: Mutex<Targets>,
    verdict: watch::Sender<Reachability>,
}

/// The probe state of each remote node, keyed by probe address. Performs no I/O.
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
    /// Probes sent since the last reply.
    unanswered: u32,
    /// The length of the latest streak of successful probes.
    consecutive_replies: u32,
    /// The round in which the last probe was sent.
    probed: u64,
    is_unreachable: bool,
}

impl Probes {
    /// Subscribes to reachability updates, which occur at most once per probe round and on each new plan.
    pub fn subscribe(&self) -> watch::Receiver<Reachability> {
        self.verdict.subscribe()
    }

    /// Starts probing the nodes of `plan`. All other addresses in `clusters` are unreachable. A new node
    /// counts as reachable until its probes fail, so an agent restart breaks no connections.
    pub fn set(&self, plan: &Plan, clusters: BTreeSet<IpNet>) {
        self.targets.lock().set(plan, clusters);
        self.publish();
    }

    /// Returns the numbers of reachable and unreachable nodes per cluster.
    pub fn counts(&self) -> BTreeMap<String, [usize; 2]> {
        let mut counts: BTreeMap<String, [usize; 2]> = BTreeMap::new();
        for target in self.targets.lock().nodes.values() {
            counts.entry(target.cluster.clone()).or_default()[usize::from(target.is_unreachable)] += 1;
        }
        counts
    }

    /// Sends probes through `device` and processes the replies. Never returns.
    #[boxed]
    pub async fn run(&self, device: &str) {
        let sockets = [Family::V4, Family::V6].map(open);
        if let Err(error) = &sockets[0] {
            warn!(%error, "cannot probe remote nodes; assuming that they are reachable");
        }
        let [four, six] = sockets.map(Result::ok);
        let send = async {
            let (mut rounds, device) =
                (tokio::time::interval(limits::PROBE_INTERVAL), OsString::from(device));
            rounds.set_missed_tick_behavior(MissedTickBehavior::Delay);
            loop {
                rounds.tick().await;
                // Bind the sockets to the WireGuard device again, because it may have been recreated. If it
                // is missing, the probes count as failed.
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
                        None => self.targets.lock().record_reply(address),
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
                    self.targets.lock().record_reply(from.ip());
                }
                Ok(_) => {}
                Err(_) => tokio::time::sleep(limits::LOOP_PAUSE).await,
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

    /// Updates reachability and returns the addresses to probe: first the nodes that just missed a probe,
    /// then the least recently probed.
    fn next_round(&mut self) -> Vec<IpAddr> {
        self.round += 1;
        let mut order: Vec<_> = self.nodes.iter_mut().collect();
        for (_, target) in &mut order {
            let is_doubted = target.is_unreachable && target.consecutive_replies < limits::PROBE_REPLIES_MIN;
            target.is_unreachable = is_doubted || target.unanswered >= limits::PROBES_MISSED_MAX;
        }
        order.sort_by_key(|(_, target)| (target.unanswered == 0 || target.is_unreachable, target.probed));
        order.truncate(limits::PROBES_PER_ROUND_MAX);
        for (_, target) in &mut order {
            (target.unanswered, target.probed) = (target.unanswered.saturating_add(1), self.round);
        }
        order.into_iter().map(|(address, _)| *address).collect()
    }

    fn record_reply(&mut self, address: IpAddr) {
        if let Some(target) = self.nodes.get_mut(&address) {
            target.consecutive_replies = match std::mem::take(&mut target.unanswered) {
                // Replies to queued probes arrive together and count as one.
                0 => target.consecutive_replies,
                1 => target.consecutive_replies.saturating_add(1),
                _ => 1,
            };
        }
    }

    fn reachability(&self) -> Reachability {
        let responsive = self.nodes.values().filter(|target| !target.is_unreachable);
        let responsive = responsive.flat_map(|target| &target.pod_cidrs).copied().collect();
        Reachability { clusters: self.clusters.clone(), responsive, refused: self.refused.clone() }
    }
}

/// Opens a raw ICMP socket. It is wrapped as a `UdpSocket`, which uses the same system calls.
fn open(family: Family) -> io::Result<UdpSocket> {
    let (family, protocol) = match family {
        Family::V4 => (AddressFamily::INET, ipproto::ICMP),
        Family::V6 => (AddressFamily::INET6, ipproto::ICMPV6),
    };
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    UdpSocket::from_std(socket_with(family, SocketType::RAW, flags, Some(protocol))?.into())
}

/// Whether `packet` is an echo reply. Raw IPv4 sockets include the IP header.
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

    /// Runs a probe round and returns whether `LOST_POD` is unreachable. That pod's node replies only if
    /// `is_back` is set. All other nodes always reply.
    fn round(targets: &mut Targets, is_back: bool) -> bool {
        let due = targets.next_round();
        assert!(due.len() <= limits::PROBES_PER_ROUND_MAX);
        for address in due.into_iter().filter(|address| is_back || *address != IpAddr::from([10, 0, 1, 1])) {
            targets.record_reply(address);
        }
        let reachability = targets.reachability();
        assert!(!reachability.is_unreachable([10, 0, 0, 7].into()));
        reachability.is_unreachable(LOST_POD)
    }

    #[test]
    fn a_node_is_down_after_four_missed_probes_and_up_after_three_consecutive_replies() {
        // Once a node has missed a probe, its failure is detected just as quickly even if there are too many
        // nodes to probe in one round.
        let mut many = targets(4 * limits::PROBES_PER_ROUND_MAX);
        assert_eq!([false; 5].map(|is_back| round(&mut many, is_back)), [false, false, false, false, true]);
        let mut few = targets(3);
        let verdict = |response| if round(&mut few, response == '+') { 'x' } else { '.' };
        assert_eq!("---+-----++-++++".chars().map(verdict).collect::<String>(), "........xxxxxxx.");
    }

    #[test]
    fn every_node_is_probed_in_turn() {
        let mut targets = targets(2 * limits::PROBES_PER_ROUND_MAX);
        for _ in 0..2 {
            round(&mut targets, true);
        }
        assert!(targets.nodes.values().all(|target| target.probed > 0));
    }
}
