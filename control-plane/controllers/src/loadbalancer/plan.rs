//! Decides which node addresses a Service gets. Performs no I/O.

use std::{collections::BTreeSet, net::IpAddr, sync::Arc};

use api::traffic_claims::{self, Holder, Table};
use aws_lc_rs::digest::{SHA256, digest};
use client::{ObjectKey, refs};
use k8s_openapi::api::{
    core::v1::{Node, Service},
    discovery::v1::EndpointSlice,
};
use routes::gateway::belongs_to_gateway;

/// This controller's `loadBalancerClass`. Without a cloud provider, it also handles Services with no class.
const CLASS: &str = "kontiki.io/load-balancer";

/// The upstream label that excludes a node from load balancers.
const EXCLUDED: &str = "node.kubernetes.io/exclude-from-external-load-balancers";

/// The condition that marks a Service as having node addresses from this controller.
pub(super) const AT_NODES: &str = "kontiki.io/NodeAddresses";

/// The condition that makes nodes announce a Service's addresses. It is stored in the status because the
/// Service's owner cannot write there. If owners could enable announcements, any user could hijack an address
/// on the network.
pub(super) const ANNOUNCED: &str = "kontiki.io/Announced";

/// The address decision for a Service.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Assignment {
    /// Leave the status unchanged, for example because another controller manages it.
    Leave,
    /// Assign no addresses, for the given reason.
    Refuse(String),
    /// Assign exactly these addresses, in sorted order.
    Addresses(Vec<String>),
}

/// Returns whether this controller is responsible for the Service's addresses.
pub(super) fn is_ours(service: &Service, has_cloud: bool) -> bool {
    let Some(spec) = &service.spec else { return false };
    spec.type_.as_deref() == Some("LoadBalancer")
        && spec.load_balancer_class.as_deref().map_or(!has_cloud, |class| class == CLASS)
        && !refs::is_terminating(service)
}

/// Returns whether a Service that is now left to another load balancer still has this controller's addresses.
/// Nodes serve and announce them until they are withdrawn.
pub(super) fn must_withdraw(service: &Service, has_cloud: bool) -> bool {
    let is_left = is_ours(service, false) && !is_ours(service, has_cloud);
    is_left && !assigned_addresses(service).is_empty() && !has_foreign_address(service)
}

/// Returns whether a node is simulated, so that nothing listens on its address.
pub(super) fn is_simulated(node: &Node) -> bool {
    node.metadata.labels.as_ref().is_some_and(|labels| labels.contains_key(client::nodes::SIMULATED))
}

/// Returns an eligible node's name and its external addresses, or its internal addresses if it has no
/// external ones.
pub(super) fn eligible_addresses(node: &Node) -> Option<(String, BTreeSet<String>)> {
    let is_excluded = node.metadata.labels.as_ref().is_some_and(|labels| labels.contains_key(EXCLUDED));
    let status = node.status.as_ref()?;
    if is_excluded || is_simulated(node) || !client::nodes::is_ready(node) || refs::is_terminating(node) {
        return None;
    }
    let of = |kind: &str| -> BTreeSet<String> {
        let all = status.addresses.iter().flatten().filter(|address| address.type_ == kind);
        // A Node may report any text, and one invalid address would get a whole status rejected.
        let is_valid = |text: &String| text.parse::<IpAddr>().is_ok_and(|ip| ip.to_canonical() == ip);
        all.map(|address| address.address.clone()).filter(is_valid).collect()
    };
    let external = of("ExternalIP");
    Some((refs::name(node).to_owned(), if external.is_empty() { of("InternalIP") } else { external }))
}

/// Returns the IPs and hostnames in `status.loadBalancer.ingress`.
pub(super) fn assigned_addresses(service: &Service) -> Vec<String> {
    let balancer = service.status.as_ref().and_then(|status| status.load_balancer.as_ref());
    let ingress = balancer.into_iter().flat_map(|balancer| balancer.ingress.iter().flatten());
    ingress.map(|one| one.ip.clone().or_else(|| one.hostname.clone()).unwrap_or_default()).collect()
}

/// Decides the addresses of a Service that passes [`is_ours`] and uses no address pool.
pub(super) fn plan(
    service: &Service,
    nodes: &[Arc<Node>],
    claims: &Table,
    slices: &[Arc<EndpointSlice>],
) -> Assignment {
    if has_foreign_address(service) {
        return Assignment::Leave;
    }
    let spec = service.spec.as_ref().expect("`is_ours` checked the spec");
    // Never assign node addresses to a Gateway's Service. It would take over the ports of the Gateways and
    // Ingresses that are served on those addresses.
    if belongs_to_gateway(service) {
        let refusal = |wanted| Assignment::Refuse(format!("no address pool contains {wanted}"));
        return spec.load_balancer_ip.as_ref().map_or(Assignment::Addresses(Vec::new()), refusal);
    }
    let own = Holder::service(refs::namespace(service), refs::name(service));
    let holder = |(protocol, port)| claims.get(&traffic_claims::node_port(protocol, port));
    let missing: Vec<_> = ports(service).filter(|port| holder(*port) != Some(&own)).collect();
    if !missing.is_empty() {
        let is_used = |&(protocol, port): &(&str, i32)| {
            claims.contains_key(&traffic_claims::node_port(protocol, port))
                || traffic_claims::reserved_purpose(protocol, port).is_some()
                || traffic_claims::is_ingress_port(protocol, port)
        };
        // Some of the Service's ports are not reserved for it yet. If one is in use elsewhere, assign no
        // addresses; the traffic claims controller has recorded an event about the conflict. If all are free,
        // wait for that controller to reserve them.
        return if missing.iter().any(is_used) {
            Assignment::Addresses(Vec::new())
        } else {
            Assignment::Leave
        };
    }
    let mut offers: Vec<(String, BTreeSet<String>)> =
        nodes.iter().filter_map(|node| eligible_addresses(node)).collect();
    if spec.external_traffic_policy.as_deref() == Some("Local") {
        let hosts = hosts(slices);
        offers.retain(|(node, _)| hosts.contains(node.as_str()));
    }
    let mut addresses: BTreeSet<String> = offers.into_iter().flat_map(|(_, addresses)| addresses).collect();
    if let Some(wanted) = spec.load_balancer_ip.as_ref().filter(|wanted| !wanted.is_empty()) {
        if !addresses.contains(wanted) {
            return Assignment::Refuse(format!("no node offers the address {wanted}"));
        }
        addresses.retain(|address| address == wanted);
    }
    Assignment::Addresses(addresses.into_iter().collect())
}

/// Returns whether the Service's addresses come from a pool.
pub(super) fn is_announced(service: &Service) -> bool {
    let mut conditions = service.status.iter().flat_map(|status| status.conditions.iter().flatten());
    conditions.any(|condition| condition.type_ == ANNOUNCED && condition.status == "True")
}

/// Returns whether another load balancer has assigned the Service an address.
pub(super) fn has_foreign_address(service: &Service) -> bool {
    let given = assigned_addresses(service);
    let mut conditions = service.status.iter().flat_map(|status| status.conditions.iter().flatten());
    let is_ours = conditions.any(|one| one.type_ == AT_NODES && one.message == at_nodes_message(&given));
    !given.is_empty() && !is_announced(service) && !is_ours
}

/// Returns how long to wait before restoring addresses that another controller removed. The delay is measured
/// from this controller's last write, whose time is recorded in a condition that the other controller leaves
/// in place.
pub(super) fn conflict_backoff(service: &Service, now: jiff::Timestamp) -> Option<std::time::Duration> {
    let conditions =
        service.status.as_ref()?.conditions.as_ref().filter(|_| assigned_addresses(service).is_empty())?;
    let ours = conditions.iter().find(|one| one.type_ == AT_NODES || one.type_ == ANNOUNCED)?;
    let elapsed = now.duration_since(ours.last_transition_time.0).unsigned_abs();
    crate::limits::ADDRESS_CONFLICT_BACKOFF.checked_sub(elapsed)
}

/// Returns the message of the [`AT_NODES`] condition. Other load balancers may replace the addresses without
/// removing the condition, so the message includes a checksum of the addresses that this controller assigned.
/// The text is compared with stored conditions and must not change.
pub(super) fn at_nodes_message(addresses: &[String]) -> String {
    let sum = digest(&SHA256, addresses.join(",").as_bytes());
    let sum: String = sum.as_ref().iter().take(4).map(|byte| format!("{byte:02x}")).collect();
    format!("the nodes answer at their own addresses (checksum {sum})")
}

/// A sort key that orders the oldest Service first.
pub(super) fn age(service: &Service) -> (Option<jiff::Timestamp>, ObjectKey) {
    (service.metadata.creation_timestamp.as_ref().map(|time| time.0), ObjectKey::of(&service.metadata))
}

/// Returns the nodes that have a ready endpoint.
fn hosts(slices: &[Arc<EndpointSlice>]) -> BTreeSet<&str> {
    let endpoints = slices.iter().flat_map(|slice| slice.endpoints.iter().flatten());
    let ready =
        endpoints.filter(|endpoint| endpoint.conditions.as_ref().is_none_or(|c| c.ready != Some(false)));
    ready.filter_map(|endpoint| endpoint.node_name.as_deref()).collect()
}

pub(super) fn ports(service: &Service) -> impl Iterator<Item = (&str, i32)> {
    let ports = service.spec.iter().flat_map(|spec| spec.ports.iter().flatten());
    ports.map(|port| (port.protocol.as_deref().unwrap_or("TCP"), port.port))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn node(name: &str, addresses: Value) -> Arc<Node> {
        let conditions = json!([{"type": "Ready", "status": "True"}]);
        let node =
            json!({"metadata": {"name": name}, "status": {"conditions": conditions, "addresses": addresses}});
        Arc::new(serde_json::from_value(node).unwrap())
    }

    fn nodes() -> Vec<Arc<Node>> {
        let internal = |ip: &str| json!({"type": "InternalIP", "address": ip});
        vec![
            node("a", json!([internal("10.0.0.1"), {"type": "Hostname", "address": "a"}])),
            node("b", json!([internal("10.0.0.2"), {"type": "ExternalIP", "address": "198.51.100.2"}])),
            node("invalid", json!([internal("example.com"), internal("::ffff:10.0.0.3")])),
        ]
    }

    fn service(name: &str, port: i32, more: Value) -> Service {
        let mut spec = json!({"type": "LoadBalancer", "ports": [{"port": port}]});
        spec.as_object_mut().unwrap().extend(more.as_object().unwrap().clone());
        serde_json::from_value(json!({"metadata": {"name": name, "namespace": "ns"}, "spec": spec})).unwrap()
    }

    fn claims() -> Table {
        traffic_claims::parse("TCP/80 ns/Service/web\nTCP/81 ns/Service/other")
    }

    fn addresses(of: &[&str]) -> Assignment {
        Assignment::Addresses(of.iter().map(|&one| one.to_owned()).collect())
    }

    #[test]
    fn service_gets_node_addresses() {
        let web = service("web", 80, json!({}));
        assert_eq!(plan(&web, &nodes(), &claims(), &[]), addresses(&["10.0.0.1", "198.51.100.2"]));
        let one = service("web", 80, json!({"loadBalancerIP": "10.0.0.1"}));
        assert_eq!(plan(&one, &nodes(), &claims(), &[]), addresses(&["10.0.0.1"]));
        let none = service("web", 80, json!({"loadBalancerIP": "10.9.9.9"}));
        assert!(matches!(plan(&none, &nodes(), &claims(), &[]), Assignment::Refuse(_)));
    }

    #[test]
    fn a_service_without_a_class_is_left_to_the_cloud() {
        for (spec, expect) in [
            (json!({}), [true, false]),
            (json!({"loadBalancerClass": CLASS}), [true, true]),
            (json!({"loadBalancerClass": "x.io/y"}), [false, false]),
            (json!({"type": "NodePort"}), [false, false]),
        ] {
            assert_eq!(
                [false, true].map(|has_cloud| is_ours(&service("web", 80, spec.clone()), has_cloud)),
                expect
            );
        }
    }

    #[test]
    fn the_service_of_a_gateway_takes_no_port_of_the_nodes() {
        let mut web = service("web", 80, json!({}));
        let (label, value) = routes::gateway::SERVICE_LABEL;
        web.metadata.labels = Some([(label.to_owned(), value.to_owned())].into());
        assert_eq!(plan(&web, &nodes(), &claims(), &[]), addresses(&[]));
    }

    #[test]
    fn local_traffic_is_routed_to_nodes_with_pods() {
        let web = service("web", 80, json!({"externalTrafficPolicy": "Local"}));
        let slice = json!({"addressType": "IPv4", "endpoints": [
            {"addresses": ["10.1.0.1"], "nodeName": "a"},
            {"addresses": ["10.1.1.1"], "nodeName": "b", "conditions": {"ready": false}},
        ]});
        let slices = [Arc::new(serde_json::from_value(slice).unwrap())];
        assert_eq!(plan(&web, &nodes(), &claims(), &slices), addresses(&["10.0.0.1"]));
    }

    #[test]
    fn addresses_are_given_only_with_all_ports() {
        for (port, expect) in
            [(81, addresses(&[])), (22, addresses(&[])), (443, addresses(&[])), (82, Assignment::Leave)]
        {
            let web = service("web", 80, json!({"ports": [{"port": 80}, {"port": port}]}));
            assert_eq!(plan(&web, &nodes(), &claims(), &[]), expect, "{port}");
        }
    }

    #[test]
    fn addresses_of_another_load_balancer_are_preserved() {
        let mut web = service("web", 80, json!({}));
        let status = |ours: &str| {
            let condition = json!({"type": AT_NODES, "status": "True", "reason": "", "message": at_nodes_message(&[ours.into()]),
                "lastTransitionTime": "2026-01-01T00:00:00Z"});
            serde_json::from_value(
                json!({"loadBalancer": {"ingress": [{"ip": "203.0.113.9"}]}, "conditions": [condition]}),
            )
            .unwrap()
        };
        web.status = status("10.0.0.1");
        assert_eq!(plan(&web, &nodes(), &claims(), &[]), Assignment::Leave);
        // An address that this controller assigned is replaced once its node has been deleted.
        web.status = status("203.0.113.9");
        assert_eq!(plan(&web, &nodes(), &claims(), &[]), addresses(&["10.0.0.1", "198.51.100.2"]));
    }

    #[test]
    fn a_simulated_node_offers_no_address() {
        let status = json!({"addresses": [{"type": "InternalIP", "address": "198.18.0.1"}],
            "conditions": [{"type": "Ready", "status": "True"}]});
        for (label, offers) in [("other", true), (client::nodes::SIMULATED, false)] {
            let node = json!({"metadata": {"labels": {label: "true"}}, "status": status});
            let node: Node = serde_json::from_value(node).unwrap();
            assert_eq!(eligible_addresses(&node).is_some(), offers, "{label}");
        }
    }

    #[test]
    fn removed_addresses_are_restored_after_a_backoff() {
        let backoff = |ingress: serde_json::Value, second| {
            let ours = serde_json::json!({"type": AT_NODES, "status": "True", "reason": "", "message": "",
            "lastTransitionTime": "1970-01-01T00:00:00Z"});
            let service =
                serde_json::json!({"status": {"loadBalancer": {"ingress": ingress}, "conditions": [ours]}});
            let now = jiff::Timestamp::from_second(second).unwrap();
            conflict_backoff(&serde_json::from_value(service).unwrap(), now).map(|delay| delay.as_secs())
        };
        assert_eq!(backoff(serde_json::json!([]), 1), Some(29));
        assert_eq!(backoff(serde_json::json!([]), 31), None);
        assert_eq!(backoff(serde_json::json!([{"ip": "192.0.2.1"}]), 1), None);
    }
}
