//! Assigns nodes to probe each other, and aggregates their failure reports. Performs no I/O.
//!
//! Participating nodes form a ring, and each node probes the next few nodes in it. The nodes that probe a
//! node are its observers, and only their failure reports count. The ring is ordered by a hash of the node
//! name, so that a node's observers are rarely in the same rack as the node.

use std::{
    collections::BTreeSet,
    hash::{DefaultHasher, Hash, Hasher},
    net::SocketAddr,
};

use client::{
    neighbors::{self, Neighbor},
    refs,
};
use k8s_openapi::api::{coordination::v1::Lease, core::v1::Node};

use crate::joining::CONTROL_PLANE;

/// A node in the probe ring.
pub(super) struct Member<'a> {
    name: &'a str,
    address: SocketAddr,
    /// The text that identifies this node in the neighbor lists annotated on other nodes' Leases.
    entry: String,
    assigned: &'a str,
    unreachable: &'a str,
    /// Whether the node has the control plane label, which a node cannot set on itself.
    is_server: bool,
}

impl<'a> Member<'a> {
    pub(super) fn of(node: &'a Node, lease: &'a Lease) -> Option<Self> {
        let unreachable = client::volumes::annotation(&lease.metadata, neighbors::UNREACHABLE)?;
        let assigned = client::volumes::annotation(&lease.metadata, neighbors::ASSIGNED).unwrap_or_default();
        let (name, status) = (refs::name(node), node.status.as_ref()?);
        let ip = status.addresses.iter().flatten().find(|a| a.type_ == "InternalIP")?.address.parse().ok()?;
        let endpoint = status.daemon_endpoints.as_ref().and_then(|all| all.kubelet_endpoint.as_ref());
        let address = SocketAddr::new(ip, u16::try_from(endpoint.map_or(0, |e| e.port)).ok()?);
        Some(Self {
            name,
            address,
            entry: Neighbor { name: name.to_owned(), address }.to_string(),
            assigned,
            unreachable,
            is_server: node.metadata.labels.as_ref().is_some_and(|labels| labels.contains_key(CONTROL_PLANE)),
        })
    }

    fn reports(&self, other: &Self) -> bool {
        self.unreachable.split(',').take(neighbors::COUNT).any(|name| name == other.name)
    }
}

pub(super) struct Ring<'a> {
    members: Vec<Member<'a>>,
    /// The number of neighbors that each member probes.
    width: usize,
}

impl<'a> Ring<'a> {
    pub(super) fn new(mut members: Vec<Member<'a>>) -> Self {
        members.sort_by_cached_key(|member| {
            let mut hasher = DefaultHasher::new();
            member.name.hash(&mut hasher);
            (hasher.finish(), member.name)
        });
        Self { width: members.len().saturating_sub(1).min(neighbors::COUNT), members }
    }

    /// Returns each node whose Lease has an outdated neighbor list, along with the correct list.
    pub(super) fn assignments(&self) -> impl Iterator<Item = (String, String)> {
        self.members.iter().enumerate().filter_map(|(at, member)| {
            let wanted = self.targets(at).map(|target| target.entry.as_str()).collect::<Vec<_>>().join(",");
            (wanted != member.assigned).then(|| (member.name.to_owned(), wanted))
        })
    }

    /// Returns the nodes that at least one observer reports as unreachable.
    pub(super) fn reported_unreachable(&self) -> BTreeSet<&'a str> {
        let mut reported = BTreeSet::new();
        for (at, member) in self.members.iter().enumerate().filter(|(_, m)| !m.unreachable.is_empty()) {
            reported
                .extend(self.targets(at).filter(|target| member.reports(target)).map(|target| target.name));
        }
        reported
    }

    /// Returns the nodes reported as unreachable by a majority of their observers, and by at least two. A
    /// sole observer suffices only if it is a control plane node.
    pub(super) fn suspects(&self, reported: &BTreeSet<&str>) -> BTreeSet<&'a str> {
        let mut suspects = BTreeSet::new();
        for (at, member) in self.members.iter().enumerate().filter(|(_, m)| reported.contains(m.name)) {
            let (mut missing, mut reaching) = (0, 0);
            for observer_at in (1..=self.width).map(|back| at + self.members.len() - back) {
                let observer = self.member(observer_at);
                if observer.reports(member) {
                    // An observer that cannot reach any of its neighbors is probably partitioned itself.
                    let is_cut_off = self.width > 1 && self.targets(observer_at).all(|t| observer.reports(t));
                    missing += usize::from(!is_cut_off);
                } else if !reported.contains(observer.name) {
                    // Count an observer as reaching the node only if the observer is not itself reported as
                    // unreachable. Otherwise it may be dead, and the absence of a report from it proves
                    // nothing.
                    reaching += 1;
                }
            }
            let needed = if self.width == 1 && self.member(at + 1).is_server { 1 } else { 2 };
            if missing >= needed && missing > reaching {
                suspects.insert(member.name);
            }
        }
        suspects
    }

    /// Returns the nodes whose only probing neighbor is not a control plane node. The controller probes these
    /// nodes itself to get a second report.
    pub(super) fn lacking_observers(&self) -> Vec<Neighbor> {
        let members = self.members.iter().enumerate();
        members
            .filter(|(at, _)| self.width == 1 && !self.member(at + 1).is_server)
            .map(|(_, member)| Neighbor { name: member.name.to_owned(), address: member.address })
            .collect()
    }

    fn targets(&self, at: usize) -> impl Iterator<Item = &Member<'a>> {
        (1..=self.width).map(move |ahead| self.member(at + ahead))
    }

    fn member(&self, at: usize) -> &Member<'a> {
        &self.members[at % self.members.len()]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the nodes suspected of being down in a probe ring of nodes `a`, `b`, `c` and so on, given each
    /// node's failure report. Only `a` is a control plane node.
    fn suspects(reports: &[&'static str]) -> String {
        let member = |(name, unreachable): (&'static str, &&'static str)| Member {
            name,
            address: ([192, 0, 2, 1], 10250).into(),
            entry: String::new(),
            assigned: "",
            unreachable,
            is_server: name == "a",
        };
        let members: Vec<_> = "a b c d e f g".split(' ').zip(reports).map(member).collect();
        let ring = Ring { width: (members.len() - 1).min(neighbors::COUNT), members };
        ring.suspects(&ring.reported_unreachable()).into_iter().collect()
    }

    #[test]
    fn a_node_is_suspect_when_most_of_its_observers_cannot_reach_it() {
        let cases: [(&[&str], &str, &str); 11] = [
            (&["e", "e", "e", "e", "", "", ""], "e", "all agree"),
            (&["", "e", "e", "e", "", "", ""], "e", "one agent is down"),
            (&["", "", "e", "e", "", "", ""], "", "two still reach it"),
            (&["e,c,d", "e,c,d", "", "", "", "c,d", "c,d"], "cde", "two observers died with it"),
            (&["b,c,d", "", "", "", "", "", ""], "", "one node lies"),
            (&["", "", "", "e", "", "e", "e"], "", "f and g are not its observers"),
            (&["b,c,d,e", "c,d,e,f", "d,e,f,g", "", "", "", ""], "", "the observers are cut off"),
            (&["c", "c", ""], "c", "three nodes"),
            (&["c", "", ""], "", "one of three lies"),
            (&["b", ""], "b", "two nodes"),
            (&["", "a"], "", "the only observer is no server"),
        ];
        for (reports, expect, why) in cases {
            assert_eq!(suspects(reports), expect, "{why}");
        }
    }
}
