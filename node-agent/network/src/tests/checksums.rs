//! Sends datagrams of many lengths and with each kind of checksum to cluster DNS, Services and host ports.

use std::net::{IpAddr, SocketAddr, UdpSocket};

use rustix::net::{SendFlags, sendto};
use tokio_util::sync::CancellationToken;

use super::{bind_in, block_on, cluster, inside, nft, round_trip_with, set_endpoint, socket_in};
use crate::{
    Family, Outages, address,
    dns_redirect::{self, DnsRedirect},
    pod::PortMapping,
    proxy::tests::InNamespace,
};

#[derive(Clone, Copy, Debug, PartialEq)]
enum Checksum {
    /// Left to the device, which is the default. The kernel still computes it for a fragmented datagram.
    Offloaded,
    /// Computed by the sender, as for a datagram from a sandbox with its own network stack.
    Computed,
    /// Zero, which only IPv4 allows.
    Absent,
}

#[test]
fn rewritten_datagrams_arrive_with_any_length_and_checksum() {
    let Some((_router, [one, two, three])) = cluster("kontiki-checksums") else { return };
    let (client, _proxy) = one.proxy_service("UDP");
    two.map_ports(&[PortMapping {
        protocol: "udp".into(),
        host_ip: None,
        host_port: 81,
        container_port: 80,
    }]);
    for (family, addresses) in [
        (Family::V4, ["10.96.0.10", "10.96.0.5", "192.168.1.1", "192.168.1.2"]),
        (Family::V6, ["fd02::a", "fd02::5", "fd00:1::1", "fd00:1::2"]),
    ] {
        let [dns, service, node, neighbor] = addresses.map(|address| address.parse::<IpAddr>().unwrap());
        inside(&one.namespace, || block_on(address::add(dns))).unwrap();
        let dns_server = bind_in(&one.namespace, (dns, dns_redirect::PORT));
        dns_redirect::accept_queries(&dns_server).unwrap();
        // The endpoint is behind the tunnel.
        set_endpoint(&client, three.pod_address(family));
        let (endpoint, host_port) = (three.socket(family, 5353), two.socket(family, 80));
        let paths = [
            ((dns, 53), &dns_server),
            ((service, 53), &endpoint),
            ((node, 30053), &endpoint),
            ((neighbor, 81), &host_port),
        ];

        let (redirect, outages, stop) = (DnsRedirect::new("n"), Outages::default(), CancellationToken::new());
        let maintain = || block_on(stop.run_until_cancelled(redirect.maintain(dns, &outages)));
        std::thread::scope(|scope| {
            let _stop = stop.clone().drop_guard();
            scope.spawn(|| inside(&one.namespace, maintain));
            for (to, server) in paths {
                for from in [&one.pod, &one.namespace] {
                    check_path(from, to.into(), server, Checksum::Offloaded);
                    check_path(from, to.into(), server, Checksum::Computed);
                    if family == Family::V4 {
                        check_path(from, to.into(), server, Checksum::Absent);
                    }
                }
            }
        });
    }
}

fn check_path(from: &InNamespace, to: SocketAddr, server: &UdpSocket, checksum: Checksum) {
    println!("from {} to {to}: {checksum:?}", from.0);
    let client = socket_in(from, Family::of(to.ip()), 0);
    if checksum == Checksum::Absent {
        let rule = format!("udp sport {} @th,48,16 set 0", client.local_addr().unwrap().port());
        nft(
            from,
            &format!("table ip unchecked {{ chain a {{ type filter hook output priority raw; {rule}; }}; }}"),
        );
    }
    let send = |datagram: &[u8]| match checksum {
        Checksum::Offloaded => client.send_to(datagram, to),
        // The kernel does not offload the checksum of a datagram that is sent in parts.
        Checksum::Computed | Checksum::Absent => {
            sendto(&client, datagram, SendFlags::MORE, &to)?;
            client.send_to(&[], to)
        }
    };
    // The lengths are odd and even, and take up to four fragments.
    for bytes in (1..4000).step_by(51) {
        round_trip_with(send, &client, to, server, bytes);
    }
    if checksum == Checksum::Absent {
        nft(from, "delete table ip unchecked");
    }
}
