//! Tests connections from outside the cluster to a load balancer address.

use std::{
    io::ErrorKind,
    net::{IpAddr, SocketAddr, TcpListener, TcpStream},
};

use client::Client;
use k8s_openapi::api::{core::v1::Service, discovery::v1::EndpointSlice};
use serde_json::json;

use super::{DEADLINE, FAMILIES, block_on, cluster, inside, ip, round_trip, socket_in, wait_for};

/// Gives the Service a load balancer address in each IP family, and the `Local` traffic policy.
fn expose(client: &Client) -> [IpAddr; 2] {
    let balanced: [IpAddr; 2] = ["203.0.113.1", "2001:db8::1"].map(|address| address.parse().unwrap());
    let patch = json!({"spec": {"externalTrafficPolicy": "Local", "type": "LoadBalancer"},
        "status": {"loadBalancer": {"ingress": balanced.map(|ip| json!({"ip": ip}))}}});
    block_on(client.namespaced::<Service>("default").merge("s", &patch)).unwrap();
    balanced
}

#[test]
fn a_local_endpoint_sees_the_address_of_an_external_client() {
    let Some((router, [one, two, _three])) = cluster("kontiki-client-ip") else { return };
    let (client, _proxy) = one.proxy_service("UDP");
    let gateways: [IpAddr; 2] = ["192.168.1.254", "fd00:1::254"].map(|address| address.parse().unwrap());
    for (at, balanced) in expose(&client).into_iter().enumerate() {
        let (family, node) = (FAMILIES[at], one.peer.addresses[at]);
        wait_for("the Service", || one.table(family).contains(&balanced.to_string()));
        let patch = json!({"endpoints": [{"addresses": [two.pod_address(family)]},
            {"addresses": [one.pod_address(family)], "nodeName": "n"}]});
        let name = family.name().to_lowercase();
        block_on(client.namespaced::<EndpointSlice>("default").merge(&name, &patch)).unwrap();
        ip(&router, &format!("route add {balanced} via {node}"));
        let server = one.socket(family, 5353);
        for address in [SocketAddr::new(balanced, 53), SocketAddr::new(node, 30053)] {
            assert_eq!(round_trip(&socket_in(&router, family, 0), address, &server, 10), gateways[at]);
        }
    }
}

#[test]
fn a_service_without_endpoints_does_not_expose_a_host_process() {
    let Some((router, [one, _two, _three])) = cluster("kontiki-dead-address") else { return };
    let (client, _proxy) = one.proxy_service("TCP");
    let [balanced, _] = expose(&client);
    // Some load balancers require their address to be local on each node.
    ip(&one.namespace, &format!("address add {balanced} dev lo"));
    ip(&router, &format!("route add {balanced} via {}", one.peer.addresses[0]));
    let _process = inside(&one.namespace, || TcpListener::bind("0.0.0.0:53")).unwrap();
    wait_for("the Service", || one.table(FAMILIES[0]).contains(&balanced.to_string()));
    let connected = inside(&router, || TcpStream::connect_timeout(&(balanced, 53).into(), DEADLINE));
    assert_eq!(connected.unwrap_err().kind(), ErrorKind::ConnectionRefused);
}
