//! Tests a ServiceCIDR that is added while the proxy is running.

use std::{io::ErrorKind, net::SocketAddr};

use k8s_openapi::api::{core::v1::Service, networking::v1::ServiceCIDR};
use serde_json::json;

use super::{block_on, cluster, round_trip, set_endpoint, wait_for};
use crate::Family;

#[test]
fn addresses_of_an_added_range_are_served_or_refused_as_long_as_it_is_there() {
    let Some((_router, [one, two, _three])) = cluster("kontiki-cidrs") else { return };
    let (client, _proxy) = one.proxy_service("UDP");
    let moved = json!({"spec": {"clusterIPs": ["10.97.0.5", "fd03::5"]}});
    block_on(client.namespaced::<Service>("default").merge("s", &moved)).unwrap();
    let range = json!({"metadata": {"name": "more"}, "spec": {"cidrs": ["10.97.0.0/24", "fd03::/112"]}});
    for (family, served, unused) in
        [(Family::V4, "10.97.0.5:53", "10.97.0.6:53"), (Family::V6, "[fd03::5]:53", "[fd03::6]:53")]
    {
        let is_refused = || {
            let socket = one.socket(family, 0);
            socket.connect(unused.parse::<SocketAddr>().unwrap()).unwrap();
            socket.send(b"x").unwrap();
            socket.recv(&mut [0]).is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused)
        };
        block_on(client.create::<ServiceCIDR>(&serde_json::from_value(range.clone()).unwrap())).unwrap();
        wait_for("an address that nobody has to be refused", is_refused);
        set_endpoint(&client, two.pod_address(family));
        round_trip(&one.socket(family, 0), served.parse().unwrap(), &two.socket(family, 5353), 10);

        block_on(client.all::<ServiceCIDR>().delete("more")).unwrap();
        // Check the table directly: the kernel rate-limits ICMP errors, so their absence would prove nothing.
        wait_for("the range to be forgotten", || {
            let table = one.table(family);
            !table.contains("10.97.0.0/24") && !table.contains("fd03::/112")
        });
    }
}
