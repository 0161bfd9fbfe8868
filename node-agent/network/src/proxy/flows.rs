//! Decides which UDP conntrack entries are stale after a rule change. Performs no I/O.

use std::collections::{BTreeMap, BTreeSet};

use ipnet::IpNet;

use super::plan::Backend;
use crate::conntrack::Flow;

/// The serving endpoints of each UDP Service port.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Udp {
    /// Endpoints by Service address and port.
    pub services: BTreeMap<Backend, BTreeSet<Backend>>,
    /// Endpoints by node port.
    pub node_ports: BTreeMap<u16, BTreeSet<Backend>>,
}

impl Udp {
    /// Whether a flow is stale now that these rules have replaced `before`.
    pub fn is_stale(&self, before: &Self, service_cidrs: &[IpNet], flow: &Flow) -> bool {
        let is_translated = flow.endpoint != flow.destination;
        match self.serving(flow) {
            // A client that never pauses would otherwise keep sending to a deleted pod's address.
            Some(serving) if serving.is_empty() => is_translated,
            // This includes untranslated flows, which started before the Service had endpoints.
            Some(serving) => !serving.contains(&(flow.endpoint.ip(), flow.endpoint.port())),
            // The Service was deleted. If that happened while the agent was down, `before` does not list the
            // Service, and the flow can be recognized only by its destination being in a Service CIDR.
            None => {
                is_translated
                    && (before.serving(flow).is_some()
                        || service_cidrs.iter().any(|range| range.contains(&flow.destination.ip())))
            }
        }
    }

    fn serving(&self, flow: &Flow) -> Option<&BTreeSet<Backend>> {
        let (address, port) = (flow.destination.ip(), flow.destination.port());
        self.services.get(&(address, port)).or_else(|| self.node_ports.get(&port).filter(|_| flow.to_node))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_misrouted_service_flows_are_stale() {
        let at = |address: &str, port: u16| (address.parse().unwrap(), port);
        let serving = BTreeSet::from([at("10.244.0.2", 53)]);
        let now = Udp {
            services: [
                (at("10.96.0.5", 53), serving.clone()),
                (at("10.96.0.6", 53), BTreeSet::new()),
                (at("192.0.2.1", 53), [at("192.0.2.1", 53)].into()),
            ]
            .into(),
            node_ports: [(30053, serving.clone())].into(),
        };
        let before = Udp { node_ports: [(30054, serving)].into(), ..Udp::default() };
        let ranges = ["10.96.0.0/16", "10.97.0.0/24"].map(|range| range.parse().unwrap());
        for (destination, endpoint, expect) in [
            ("10.96.0.5:53", "10.244.0.2:53", false),
            ("10.96.0.5:53", "10.244.0.3:53", true),
            ("10.96.0.5:53", "10.244.0.2:54", true),
            ("10.96.0.5:53", "10.96.0.5:53", true),
            ("10.96.0.6:53", "10.244.0.2:53", true),
            ("10.96.0.6:53", "10.96.0.6:53", false),
            // A host-network pod can be an endpoint at the Service's own external address.
            ("192.0.2.1:53", "192.0.2.1:53", false),
            ("10.96.0.7:53", "10.244.0.2:53", true),
            ("10.97.0.7:53", "10.244.0.2:53", true),
            // Cluster DNS has an address in the Service CIDR, but its traffic is not translated like that of
            // a Service.
            ("10.96.0.10:53", "10.96.0.10:53", false),
            ("192.0.2.1:30053", "10.244.0.2:53", false),
            ("192.0.2.1:30053", "10.244.0.3:53", true),
            ("192.0.2.1:30053", "192.0.2.1:30053", true),
            ("192.0.2.1:30054", "10.244.0.2:53", true),
            // Flows to another machine's port and to a pod's host port are not Service flows, so they are
            // never stale.
            ("192.0.2.9:30053", "192.0.2.9:30053", false),
            ("192.0.2.1:5353", "10.244.0.3:53", false),
        ] {
            let to_node = destination.starts_with("192.0.2.1:");
            let flow = Flow {
                destination: destination.parse().unwrap(),
                to_node,
                endpoint: endpoint.parse().unwrap(),
            };
            assert_eq!(now.is_stale(&before, &ranges, &flow), expect, "{flow:?}");
        }
    }
}
