//! Tests that a host port receives only traffic that is addressed to its node.

use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};

use k8s_openapi::api::core::v1::Service;
use nix::sys::socket::{setsockopt, sockopt::IpTransparent};
use serde_json::json;
use tokio_util::sync::CancellationToken;

use super::{
    DEADLINE, Node, attach, bind_in, block_on, cluster, inside, ip, nft, round_trip, set_endpoint, socket_in,
    wait_for,
};
use crate::{
    Family, Outages, address,
    dns_redirect::{self, DnsRedirect},
    pod::PortMapping,
    proxy::plan::service::ANNOUNCED,
};

#[test]
fn a_host_port_captures_neither_cluster_dns_nor_services_nor_other_pods() {
    let Some((_router, [one, two, _three])) = cluster("kontiki-ports") else { return };
    let (client, _proxy) = one.proxy_service("UDP");
    let status = json!({"status": {
        "loadBalancer": {"ingress": [{"ip": "192.168.1.240"}, {"ip": "fd00:1::240"}]},
        "conditions": [{"type": ANNOUNCED, "status": "True", "reason": "", "message": "",
            "lastTransitionTime": "2026-01-01T00:00:00Z"}]}});
    let service = block_on(client.namespaced::<Service>("default").get("s")).unwrap();
    block_on(client.send_merge(&service, "status", &status)).unwrap();
    let (thief, thief_addresses) = attach(&one.namespace, &one.network, "thief");
    for (family, addresses) in [
        (Family::V4, ["192.168.1.1", "10.96.0.10", "10.96.0.5", "192.168.1.240"]),
        (Family::V6, ["fd00:1::1", "fd02::a", "fd02::5", "fd00:1::240"]),
    ] {
        let [node, dns, service, pool] = addresses.map(|address| address.parse::<IpAddr>().unwrap());
        let other_pod = two.pod_address(family);
        // Map the ports after the proxy has loaded its rules: of chains with equal priority, the newest wins.
        wait_for("the pool address", || one.table(family).contains(&pool.to_string()));
        let ports =
            [(None, 53), (None, 30053), (Some(dns), 53), (Some(service), 53), (Some(other_pod), 5353)];
        let mappings = ["tcp", "udp"].map(|protocol| {
            ports.map(|(host_ip, host_port)| PortMapping {
                protocol: protocol.into(),
                host_ip,
                host_port,
                container_port: 7,
            })
        });
        let _listener = inside(&one.namespace, || {
            block_on(address::add(dns)).unwrap();
            block_on(address::add(pool)).unwrap();
            block_on(one.network.map_ports("thief", &thief_addresses, &mappings.concat())).unwrap();
            TcpListener::bind((dns, 53)).unwrap()
        });
        let dns_server = bind_in(&one.namespace, (dns, 53));

        // The Service has no endpoints yet.
        let (sender, receiver) = (one.socket(family, 0), socket_in(&thief, family, 7));
        for _ in 0..3 {
            wait_for("a packet at the host port", || {
                sender.send_to(b"p", (pool, 53)).unwrap();
                sender.send_to(b"n", (node, 53)).unwrap();
                let mut packet = [0];
                receiver.recv(&mut packet).inspect(|_| assert_eq!(&packet, b"n")).is_ok()
            });
        }

        set_endpoint(&client, other_pod);
        let endpoint = two.socket(family, 5353);
        for to in [(service, 53), (pool, 53), (node, 30053), (other_pod, 5353)] {
            round_trip(&one.socket(family, 0), to.into(), &endpoint, 10);
        }
        for from in [&one.pod, &one.namespace] {
            let dns = SocketAddr::new(dns, 53);
            inside(from, || TcpStream::connect_timeout(&dns, DEADLINE)).unwrap();
            round_trip(&socket_in(from, family, 0), dns, &dns_server, 10);
        }
        // The addresses of dnsmasq and systemd-resolved.
        for resolver in ["127.0.0.1:53", "127.0.0.53:53"] {
            let server = bind_in(&one.namespace, resolver);
            round_trip(&socket_in(&one.namespace, Family::V4, 0), resolver.parse().unwrap(), &server, 10);
        }
    }
}

#[test]
fn a_pod_reaches_its_own_host_port_and_only_host_ports_survive_a_switch_to_cni() {
    let Some((_router, [one, _two, _three])) = cluster("kontiki-hairpin") else { return };
    let ports = [PortMapping { protocol: "udp".into(), host_ip: None, host_port: 81, container_port: 80 }];
    let reach_own_port = || {
        for node in &one.peer.addresses {
            let family = Family::of(*node);
            round_trip(&one.socket(family, 0), (*node, 81).into(), &one.socket(family, 80), 10);
        }
    };
    let leftovers = || {
        let state = ip(&one.namespace, "route") + &nft(&one.namespace, "list ruleset");
        ["proto 177", "unreachable", "/24 masquerade", "tunnel-input"].map(|text| state.contains(text))
    };
    one.map_ports(&ports);
    reach_own_port();
    assert_eq!(leftovers(), [true; 4]);

    let state = tempfile::tempdir().unwrap();
    let mut options = crate::pod::Options::new("test", state.path().into());
    options.pod_cidrs.clone_from(&one.peer.pod_cidrs);
    options.cni.conf_dir = Some(state.path().into());
    let network = crate::pod::PodNetwork::new(options).unwrap();
    network.adopt_ports("pod", &one.pod_addresses, &ports);
    inside(&one.namespace, || block_on(network.prepare())).unwrap();
    reach_own_port();
    assert_eq!(leftovers(), [false; 4]);
}

#[test]
fn cluster_dns_leaves_port_53_to_the_host() {
    let Some((router, [one, ..])) = cluster("kontiki-port-53") else { return };
    for (family, node, dns) in
        [(Family::V4, "192.168.1.1", "10.96.0.10"), (Family::V6, "fd00:1::1", "fd02::a")]
    {
        let [node, dns] = [node, dns].map(|address| SocketAddr::new(address.parse().unwrap(), 53));
        let host_server = socket_in(&one.namespace, family, 53);
        setsockopt(&host_server, IpTransparent, &true).unwrap();
        inside(&one.namespace, || block_on(address::add(dns.ip()))).unwrap();
        let listen = (dns.ip(), dns_redirect::PORT);
        let server = bind_in(&one.namespace, listen);
        dns_redirect::accept_queries(&server).unwrap();
        let _listener = inside(&one.namespace, || TcpListener::bind(listen)).unwrap();
        let check = || {
            for from in [&one.pod, &one.namespace] {
                // The checksum is offloaded, unless the query is fragmented.
                for bytes in [40, 4000] {
                    round_trip(&socket_in(from, family, 0), dns, &server, bytes);
                }
                inside(from, || TcpStream::connect_timeout(&dns, DEADLINE)).unwrap();
            }
        };
        let (redirect, outages, stop) = (DnsRedirect::new("n"), Outages::default(), CancellationToken::new());
        let maintain = || block_on(stop.run_until_cancelled(redirect.maintain(dns.ip(), &outages)));
        std::thread::scope(|scope| {
            let _stop = stop.clone().drop_guard();
            scope.spawn(|| inside(&one.namespace, maintain));
            check();
            nft(&one.namespace, "delete table inet kontiki-dns-n");
            check();
        });
        round_trip(&socket_in(&router, family, 0), node, &host_server, 10);
        // A CNI plugin's host port, and a firewall that knows only port 53.
        let foreign = format!(
            "table {} foreign {{
                chain a {{ type nat hook prerouting priority -100; udp dport 53 redirect to 7; }}
                chain b {{ type filter hook input priority 10; udp sport 53 accept; udp dport != 53 drop; }}
            }}",
            family.nft()
        );
        nft(&one.namespace, &foreign);
        check();
        // IPv4 clients may omit the checksum.
        nft(
            &one.pod,
            "table ip unchecked {
                chain a { type filter hook output priority 0; udp dport 53 @th,48,16 set 0; }
            }",
        );
        check();
        check_transparent_proxy_sees_destination(&one, dns);
    }
}

/// Intercepts a pod's connection to `dns` as Cilium's DNS proxy does.
fn check_transparent_proxy_sees_destination(node: &Node, dns: SocketAddr) {
    let proxy = inside(&node.namespace, || TcpListener::bind((dns.ip(), 0))).unwrap();
    setsockopt(&proxy, IpTransparent, &true).unwrap();
    let (family, address) = (Family::of(dns.ip()).nft(), proxy.local_addr().unwrap());
    let rules = format!(
        "table {family} proxy {{
            chain a {{ type filter hook prerouting priority mangle; tcp dport 53 mark set 0x200 tproxy to {address}; }}
        }}"
    );
    nft(&node.namespace, &rules);
    let _client = inside(&node.pod, || TcpStream::connect_timeout(&dns, DEADLINE)).unwrap();
    assert_eq!(proxy.accept().unwrap().0.local_addr().unwrap(), dns);
}
