//! Allocates a Service's ports on node addresses and external IPs. Performs no I/O.

use std::{
    collections::{BTreeSet, HashMap},
    net::IpAddr,
};

use api::traffic_claims::{self, EXTERNAL_PORTS_MAX, Holder, INGRESS_NAMESPACES, NAME, NAMESPACE, Table};
use client::refs;
use k8s_openapi::api::core::v1::{Service, ServicePort};

use crate::limits;

/// The owner kind recorded for a port that Services use on individual nodes by listing a node's address in
/// `externalIPs`.
const EXTERNAL_IP: &str = "ExternalIP";

/// Computes the Services' port claims during one reconcile.
pub(super) struct Ports<'a> {
    known: &'a Table,
    of_nodes: &'a BTreeSet<IpAddr>,
    /// The namespaces allowed to claim the built-in ingress ports, or `None` if the built-in ingress is
    /// disabled.
    ingress_namespaces: Option<&'a str>,
    /// Returns whether a pod outside the given namespace uses the claim's port as a host port.
    has_pod: &'a dyn Fn(&str, &str) -> bool,
    pub made: Table,
    by_namespace: HashMap<String, usize>,
}

impl<'a> Ports<'a> {
    pub fn new(
        known: &'a Table,
        of_nodes: &'a BTreeSet<IpAddr>,
        ingress_namespaces: Option<&'a str>,
        has_pod: &'a dyn Fn(&str, &str) -> bool,
    ) -> Self {
        Self {
            known,
            of_nodes,
            ingress_namespaces,
            has_pod,
            made: Table::new(),
            by_namespace: HashMap::new(),
        }
    }

    /// Claims all of a Service's ports on all nodes. If any is denied, the Service keeps its existing claims
    /// but gets no new ones.
    pub(crate) fn claim_nodes(&mut self, service: &Service) -> Result<(), String> {
        let own = holder(service);
        let checks: Vec<_> =
            ports(service).map(|port| (node_claim(port), self.check_nodes(port, &own))).collect();
        let refusal = checks.iter().find_map(|(_, check)| check.clone().err());
        for (claim, check) in checks {
            if check.is_ok() && (refusal.is_none() || self.known.contains_key(&claim)) {
                self.record_claim(claim, &own)?;
            }
        }
        refusal.map_or(Ok(()), Err)
    }

    /// Reserves each of the Service's ports on each of its external IPs, continuing after failures. Returns
    /// the reason for the first denial.
    pub(crate) fn claim_external_ips(&mut self, service: &Service) -> Result<(), String> {
        let texts = service.spec.iter().flat_map(|spec| spec.external_ips.iter().flatten());
        let addresses: BTreeSet<IpAddr> = texts.filter_map(|text| text.parse().ok()).collect();
        if addresses.len() * ports(service).count() > EXTERNAL_PORTS_MAX {
            return Err(format!(
                "the Service has more than {EXTERNAL_PORTS_MAX} combinations of external IP and port"
            ));
        }
        let (own, mut result) = (holder(service), Ok(()));
        for address in addresses {
            for port in ports(service) {
                result = result.and(self.claim_address(address, port, &own));
            }
        }
        result
    }

    fn claim_address(&mut self, address: IpAddr, port: &ServicePort, own: &Holder) -> Result<(), String> {
        let claim = traffic_claims::address_port(address, protocol(port), port.port);
        if self.holder(&claim).is_some_and(|holder| holder != own) {
            return Err(format!("another Service uses port {} on {address}", port.port));
        }
        if self.of_nodes.contains(&address) && self.made.get(&node_claim(port)) != Some(own) {
            let together = Holder::new(&own.namespace, EXTERNAL_IP, "");
            self.check_nodes(port, &together)?;
            self.record_claim(node_claim(port), &together)?;
        }
        self.record_claim(claim, own)
    }

    fn check_nodes(&self, port: &ServicePort, own: &Holder) -> Result<(), String> {
        let (number, claim) = (port.port, node_claim(port));
        let used = |by: &str| Err(format!("port {number} of the nodes is used for {by}"));
        if let Some(user) = traffic_claims::reserved_purpose(protocol(port), number)
            .filter(|_| port.node_port != Some(number))
        {
            return used(user);
        }
        let is_trusted = |list: &str| traffic_claims::entries(list).any(|one| one == own.namespace);
        if traffic_claims::is_ingress_port(protocol(port), number)
            && !self.ingress_namespaces.is_none_or(is_trusted)
        {
            return used(&format!(
                "Ingresses; an administrator can add an address pool, or give the port to this namespace by listing it under \
                 {INGRESS_NAMESPACES} in the ConfigMap {NAMESPACE}/{NAME}"
            ));
        }
        match self.holder(&claim) {
            None if (self.has_pod)(&claim, &own.namespace) => used("the host port of a pod"),
            None => Ok(()),
            Some(holder) if holder == own || holder.kind == EXTERNAL_IP && own.kind == EXTERNAL_IP => Ok(()),
            Some(holder) if holder.kind == routes::claims::GATEWAY => used("a Gateway"),
            Some(holder) if holder.name.is_empty() => used("the external IP of a Service"),
            Some(holder) => used(&format!("the Service {}/{}", holder.namespace, holder.name)),
        }
    }

    fn holder(&self, claim: &str) -> Option<&Holder> {
        self.made.get(claim).or_else(|| self.known.get(claim))
    }

    fn record_claim(&mut self, claim: String, holder: &Holder) -> Result<(), String> {
        let count = self.by_namespace.entry(holder.namespace.clone()).or_default();
        if *count == limits::SERVICE_CLAIMS_MAX {
            return Err(format!("the Services of the namespace claim more than {count} ports"));
        }
        *count += 1;
        self.made.entry(claim).or_insert_with(|| holder.clone());
        Ok(())
    }
}

fn holder(service: &Service) -> Holder {
    Holder::service(refs::namespace(service), refs::name(service))
}

fn ports(service: &Service) -> impl Iterator<Item = &ServicePort> {
    service.spec.iter().flat_map(|spec| spec.ports.iter().flatten())
}

fn protocol(port: &ServicePort) -> &str {
    port.protocol.as_deref().unwrap_or("TCP")
}

fn node_claim(port: &ServicePort) -> String {
    traffic_claims::node_port(protocol(port), port.port)
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    /// Returns the denial message and resulting claims for the Service `namespace/web`.
    fn claim(namespace: &str, spec: Value) -> (String, String) {
        let known = traffic_claims::parse(
            "TCP/1 shop/Service/web\nTCP/2 shop/Gateway/\nTCP/3 shop/ExternalIP/\n10.0.0.1 TCP/3 shop/Service/ext\n\
             TCP/5 ns/Service/web\n192.0.2.1 TCP/80 shop/Service/ext",
        );
        let nodes = BTreeSet::from([IpAddr::from([10, 0, 0, 1]), IpAddr::from([10, 0, 0, 2])]);
        let mut ports = Ports::new(&known, &nodes, Some("edge, traefik"), &|claim, _| claim == "TCP/4");
        let is_external = !spec["externalIPs"].is_null();
        let service = json!({"metadata": {"namespace": namespace, "name": "web"}, "spec": spec});
        let service: Service = serde_json::from_value(service).unwrap();
        let result =
            if is_external { ports.claim_external_ips(&service) } else { ports.claim_nodes(&service) };
        (result.err().unwrap_or_default(), Vec::from_iter(ports.made.into_keys()).join(", "))
    }

    #[test]
    fn ports_used_by_nodes_or_other_owners_are_never_granted() {
        for port in [1, 2, 3, 4, 22, 80, 443, 2379, 2380, 6443, 7443, 10_250, 10_256, 30_777] {
            for addresses in [Value::Null, json!(["10.0.0.1"])] {
                let (why, held) = claim("ns", json!({"ports": [{"port": port}], "externalIPs": addresses}));
                assert!(why.contains(&format!("port {port} ")) && held.is_empty(), "{port}: {why}; {held}");
            }
        }
        let (why, held) = claim("ns", json!({"ports": [{"port": 5}, {"port": 6}, {"port": 1}]}));
        assert_eq!(
            (why.as_str(), held.as_str()),
            ("port 1 of the nodes is used for the Service shop/web", "TCP/5")
        );
    }

    #[test]
    fn free_ports_are_granted() {
        for (namespace, spec, expect) in [
            ("ns", json!({"ports": [{"port": 8080}, {"port": 1, "protocol": "UDP"}]}), "TCP/8080, UDP/1"),
            ("ns", json!({"ports": [{"port": 30_080, "nodePort": 30_080}]}), "TCP/30080"),
            ("traefik", json!({"ports": [{"port": 80}, {"port": 443}]}), "TCP/443, TCP/80"),
            ("ns", json!({"ports": [{"port": 3}], "externalIPs": ["10.0.0.2"]}), "10.0.0.2 TCP/3, TCP/3"),
            ("ns", json!({"ports": [{"port": 22}], "externalIPs": ["192.0.2.1"]}), "192.0.2.1 TCP/22"),
        ] {
            assert_eq!(claim(namespace, spec), (String::new(), expect.to_owned()));
        }
        let (why, held) =
            claim("ns", json!({"ports": [{"port": 80}], "externalIPs": ["192.0.2.1", "192.0.2.2"]}));
        assert_eq!(
            (why.as_str(), held.as_str()),
            ("another Service uses port 80 on 192.0.2.1", "192.0.2.2 TCP/80")
        );
    }

    #[test]
    fn every_declared_listener_is_reserved_and_is_no_node_port() {
        for listener in api::listeners::ALL {
            assert!(!traffic_claims::NODE_PORTS.contains(&i32::from(listener.port)));
            for addresses in [Value::Null, json!(["10.0.0.1"])] {
                let port = json!({"port": listener.port, "protocol": listener.protocol});
                let (why, held) = claim("ns", json!({"ports": [port], "externalIPs": addresses}));
                assert!(why.ends_with(listener.purpose) && held.is_empty(), "{listener:?}: {why}; {held}");
            }
        }
    }

    #[test]
    fn ports_80_and_443_are_free_without_the_built_in_ingress() {
        let (known, nodes) = (Table::new(), BTreeSet::new());
        let service = json!({"metadata": {}, "spec": {"ports": [{"port": 80}, {"port": 443}]}});
        let mut ports = Ports::new(&known, &nodes, None, &|_, _| false);
        assert_eq!(ports.claim_nodes(&serde_json::from_value(service).unwrap()), Ok(()));
    }
}
