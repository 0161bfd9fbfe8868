//! Which Gateways share the addresses of the nodes, and how the others are served.

use super::*;

/// Adds the Gateway `ns/younger`. Its Service maps port 80 to node port 30080 and has the load balancer
/// addresses in `ingress`.
fn add_younger(objects: &mut Objects, spec: Value, ingress: Value) {
    let metadata = json!({"namespace": "ns", "name": "younger", "uid": "u"});
    objects
        .gateways
        .push(read(json!({"metadata": metadata, "spec": with(spec, json!({"gatewayClassName": "k"}))})));
    let owner = json!({"apiVersion": "", "kind": "Gateway", "name": "younger", "uid": "u"});
    objects.services.push(read(json!({
        "metadata": {"namespace": "ns", "ownerReferences": [owner]},
        "spec": {"ports": [{"port": 80, "nodePort": 30_080}, {"port": 443, "nodePort": 30_443}]},
        "status": {"loadBalancer": {"ingress": ingress}},
    })));
}

fn younger(statuses: &Statuses) -> &Placement {
    &statuses.placements[&("ns".to_owned(), "younger".to_owned())]
}

#[test]
fn gateways_share_the_nodes_unless_routing_is_ambiguous() {
    let of_pool = json!({"infrastructure": {"annotations": {ADDRESS_POOL: "public"}}});
    for ((protocol, port, host), more, ingress, is_at_nodes) in [
        (("HTTP", 80, "b.io"), json!({}), json!([]), true),
        (("HTTP", 81, ""), json!({}), json!([]), true),
        (("UDP", 80, ""), json!({}), json!([]), true),
        (("HTTP", 80, ""), json!({}), json!([]), false),
        (("HTTP", 80, "*.a.io"), json!({}), json!([]), false),
        (("HTTP", 80, "x.a.io"), json!({}), json!([]), false),
        (("HTTPS", 80, "b.io"), json!({}), json!([]), false),
        (("TCP", 443, ""), json!({}), json!([]), false),
        (("HTTP", 81, ""), json!({"addresses": [{}]}), json!([]), true),
        (("HTTP", 81, ""), json!({"addresses": [{}]}), json!([{"ip": "192.0.2.1"}]), false),
        (("TCP", 22, ""), json!({"addresses": [{"value": "192.0.2.1"}]}), json!([]), false),
        (("HTTP", 81, ""), of_pool, json!([]), false),
    ] {
        let mut objects = on_port_80("*.a.io");
        add_younger(
            &mut objects,
            with(json!({"listeners": [listener("l", protocol, port, host)]}), more),
            ingress,
        );
        let (_, statuses) = plan(&objects);
        assert_eq!(younger(&statuses).is_at_nodes, is_at_nodes, "{protocol} {port} {host}");
        assert_eq!([statuses.of_listeners("gw"), statuses.of_listeners("younger")], [[""], [""]]);
    }
}

#[test]
fn a_gateway_of_its_own_is_served_at_its_node_ports_with_its_sets_and_routes() {
    let spec = json!({"listeners": [listener("web", "HTTP", 80, "")], "allowedListeners": {"namespaces": {"from": "Same"}}});
    let mut objects = objects(spec.clone());
    add_younger(&mut objects, spec, json!([]));
    let added = [listener("host", "HTTP", 80, "s.io"), listener("new", "UDP", 53, "")];
    objects.listener_sets =
        vec![object("set", json!({"parentRef": {"name": "younger"}, "listeners": added}))];
    let on = |parents: Value, service: &str| with(route("", service), json!({"parentRefs": parents}));
    objects.http_routes = vec![
        object(
            "both",
            with(on(json!([{"name": "gw"}, {"name": "younger"}]), "b"), json!({"hostnames": ["both.io"]})),
        ),
        object("first", route("", "a")),
        object("of-set", on(json!([{"kind": "ListenerSet", "name": "set"}]), "b")),
    ];
    let (plan, statuses) = plan(&objects);
    let outcomes = |port: u16| ["both.io/", "x.io/", "s.io/"].map(|url| get(&plan, port, url));
    assert_eq!([outcomes(80), outcomes(30_080)], [["b", "a", "a"], ["b", "404", "b"]]);
    assert_eq!([plan.ports[&80].service_port, plan.ports[&30_080].service_port], [None, Some(80)]);
    assert_eq!(younger(&statuses).ports, [("TCP", 80), ("UDP", 53)].into());
    assert!(plan.udp_ports.is_empty(), "it has no node port yet");
    assert_eq!(statuses.of_route("both"), ["", ""]);
}

#[test]
fn a_refused_listener_keeps_its_port_at_an_address_of_its_own_and_has_none_at_the_nodes() {
    let validation = json!({"caCertificateRefs": [{"group": "", "kind": "ConfigMap", "name": "gone"}]});
    let listeners = [
        listener("closed", "HTTPS", 443, ""),
        listener("ssh", "TCP", 22, ""),
        listener("odd", "QUIC", 81, ""),
    ];
    let spec = json!({"listeners": listeners, "tls": {"frontend": {"default": {"validation": validation}}}});
    for (ingress, ports, mode) in [
        (json!([{"ip": "192.0.2.1"}]), vec![("TCP", 22), ("TCP", 443)], Some(crate::port::Mode::Closed)),
        (json!([]), vec![], None),
    ] {
        let mut objects = objects(json!({"listeners": [listener("web", "HTTP", 8080, "")]}));
        add_younger(&mut objects, spec.clone(), ingress);
        let (plan, statuses) = plan(&objects);
        assert_eq!(Vec::from_iter(younger(&statuses).ports.iter().copied()), ports);
        assert_eq!(plan.ports.get(&30_443).and_then(|port| port.listeners.get("")).map(|one| one.mode), mode);
    }
}
