//! What the kernel should hold for the policies that matter on this node: plain values.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use super::budget::Exceeded;
pub use crate::{Family, proxy::plan::Protocol};

/// Which side of a connection a policy is about.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Direction {
    /// To the pod.
    Ingress,
    /// From the pod.
    Egress,
}

/// What the elements of a set are.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Kind {
    /// Addresses of pods: they come and go.
    Addresses(Family),
    /// Ranges of addresses: they are written in the policy.
    Ranges(Family),
    /// Addresses with protocol and port: where pods listen on a port of one name.
    Endpoints(Family),
    /// Ranges of ports.
    Ports,
}

/// An element of a set.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Element {
    /// One address.
    Address(IpAddr),
    /// From the first to the last.
    Range(IpAddr, IpAddr),
    /// Where a pod listens.
    Endpoint(IpAddr, Protocol, u16),
    /// From the first port to the last.
    Ports(u16, u16),
}

/// A set of one kind. It is never empty.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Set {
    /// The type of its elements.
    pub kind: Kind,
    /// What is in it.
    pub elements: BTreeSet<Element>,
}

/// Ports that a rule lets through.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Ports {
    /// All, and protocols without ports.
    Any,
    /// Those in the set of this name.
    Set(Protocol, String),
    /// From the first to the last.
    Range(Protocol, u16, u16),
}

/// Lets traffic through.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Rule {
    /// The name of a set that has the other side; anybody when there is none.
    pub set: Option<String>,
    /// At the side that is connected to.
    pub ports: Ports,
}

impl Rule {
    /// The sets that it names.
    pub fn sets(&self) -> impl Iterator<Item = &String> {
        let ports = match &self.ports {
            Ports::Set(_, set) => Some(set),
            Ports::Any | Ports::Range(..) => None,
        };
        self.set.iter().chain(ports)
    }
}

/// What may reach some pods, or be reached by them; everything else is dropped.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Chain {
    /// Which of the two.
    pub direction: Direction,
    /// One that matches is enough.
    pub rules: BTreeSet<Rule>,
}

/// What the kernel should hold.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RuleSet {
    /// The cluster has policies. Otherwise there is no table, and packets pass as fast as they can.
    pub is_enforced: bool,
    /// Addresses of the known pods of this node. Other pods of the node get no traffic.
    pub pods: BTreeSet<IpAddr>,
    /// Where the ingress proxy of this node listens.
    pub proxy_ports: BTreeSet<(Protocol, u16)>,
    /// Policies that allow nothing here, by namespace and name.
    pub left_out: BTreeMap<(String, String), Exceeded>,
    /// Sets by name. A name stands for what selects the elements, so it stays when pods come and go.
    pub sets: BTreeMap<String, Set>,
    /// Chains by name. A name stands for the rules, so a chain never changes, and pods with the same rules share it.
    pub chains: BTreeMap<String, Chain>,
    /// The chain that judges an address of this node. Known pods that are not here are open.
    pub isolated: BTreeMap<(Direction, IpAddr), String>,
}
