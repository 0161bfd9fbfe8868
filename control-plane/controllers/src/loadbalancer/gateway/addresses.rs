//! Computes a Gateway's `status.addresses`. Performs no I/O.

use std::{collections::BTreeSet, net::IpAddr};

use client::refs;
use routes::gateway::{Condition, Placement, kinds::Gateway};

/// Returns a Gateway's addresses, and its `Programmed` condition assuming valid listeners. `nodes` holds the
/// node addresses.
pub(super) fn plan(
    gateway: &Gateway,
    placement: &Placement,
    nodes: &BTreeSet<String>,
) -> (Vec<String>, Condition) {
    let waiting = |why: &str| Condition::no("Programmed", "AddressNotAssigned", why);
    if placement.is_at_nodes {
        let programmed =
            if nodes.is_empty() { waiting("no node is ready") } else { Condition::yes("Programmed") };
        return (nodes.iter().cloned().collect(), programmed);
    }
    let Some(service) = placement.service.as_deref() else {
        return (Vec::new(), waiting("the Gateway's Service does not exist yet"));
    };
    let (name, named, mut addresses) =
        (refs::name(service), gateway.static_addresses(), placement.load_balancer_addresses());
    if !named.is_empty() {
        addresses.retain(|given| named.iter().any(|one| is_same(one, given)));
    }
    let programmed = match named.iter().find(|one| !addresses.iter().any(|given| is_same(one, given))) {
        Some(missing) => {
            let why = format!("the Service {name} was not assigned {missing}; see its events");
            Condition::no("Programmed", "AddressNotUsable", why)
        }
        None if !addresses.is_empty() => Condition::yes("Programmed"),
        None if gateway.chooses_address() => {
            waiting(&format!("the Service {name} has no address; see its events"))
        }
        None => {
            addresses.extend(service.spec.iter().flat_map(|spec| spec.cluster_ips.iter().flatten()).cloned());
            let why = format!(
                "an older Gateway uses the same port and host on the node addresses, so this Gateway \
                 is reachable only inside the cluster until an address pool or cloud provider assigns \
                 an address to the Service {name}"
            );
            Condition::because("Programmed", "Programmed", why)
        }
    };
    if programmed.holds && placement.ports.iter().any(|port| placement.node_port(*port).is_none()) {
        return (
            addresses,
            Condition::no("Programmed", "Pending", format!("the Service {name} lacks a port")),
        );
    }
    (addresses, programmed)
}

/// Compares parsed addresses, because an IPv6 address has several text forms.
fn is_same(one: &str, other: &str) -> bool {
    one.parse::<IpAddr>().is_ok_and(|one| other.parse() == Ok(one))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use serde_json::json;

    use super::*;

    #[test]
    fn a_gateway_is_programmed_once_it_has_its_requested_addresses() {
        let named = |values: &[&str]| json!({"addresses": values.iter().map(|value| json!({"value": value})).collect::<Vec<_>>()});
        let of_pool = json!({"infrastructure": {"annotations": {routes::gateway::ADDRESS_POOL: "p"}}});
        let given = json!([{"ip": "192.0.2.1"}, {"ip": "fd00::1"}]);
        for (spec, ingress, port, expect) in [
            (json!({}), json!([]), 80, "10.96.0.9 Programmed"),
            (json!({}), json!([]), 81, "10.96.0.9 Pending"),
            (json!({}), json!([{"hostname": "lb.io"}]), 80, "lb.io Programmed"),
            (json!({}), given.clone(), 80, "192.0.2.1,fd00::1 Programmed"),
            (of_pool, json!([]), 80, " AddressNotAssigned"),
            (named(&["fd00:0::1"]), given.clone(), 80, "fd00::1 Programmed"),
            (named(&["192.0.2.1", "192.0.2.2"]), given, 80, "192.0.2.1 AddressNotUsable"),
            (named(&["192.0.2.1"]), json!([]), 80, " AddressNotUsable"),
        ] {
            let service = json!({"spec": {"clusterIPs": ["10.96.0.9"], "ports": [{"port": 80, "nodePort": 30_080}]},
                "status": {"loadBalancer": {"ingress": ingress}}});
            let service = Some(Arc::new(serde_json::from_value(service).unwrap()));
            let placement = Placement { is_at_nodes: false, service, ports: [("TCP", port)].into() };
            let gateway = serde_json::from_value(json!({"spec": spec})).unwrap();
            let (addresses, programmed) = plan(&gateway, &placement, &["10.0.0.1".to_owned()].into());
            assert_eq!(format!("{} {}", addresses.join(","), programmed.reason), expect);
        }
    }
}
