//! Tests that pods cannot spoof each other, and that deleted rules and routes are restored.

use super::*;
use crate::{Outages, nftables::Table, pod::changes::Changes};

#[test]
fn a_pod_sends_only_with_its_own_addresses() {
    let Some((_router, [one, two, _three])) = cluster("kontiki-forge") else { return };
    let ((forger, own), (_friend, friend)) =
        (attach(&one.namespace, &one.network, "forger"), attach(&one.namespace, &one.network, "friend"));
    // Disable `rp_filter`, so that only our rules prevent spoofing.
    inside(&one.namespace, || crate::forwarding::set("ipv4/conf/kvforger/rp_filter", "0")).unwrap();
    for (at, family) in FAMILIES.into_iter().enumerate() {
        let victim = one.socket(family, 7);
        let bind = |namespace, address| inside(namespace, || UdpSocket::bind((address, 0))).unwrap();
        let forge = |namespace, address| {
            ip(namespace, &format!("address add {address} dev eth0{}", ["", " nodad"][at]));
            bind(namespace, address)
        };
        let forged = [
            forge(&forger, friend[at]),
            forge(&forger, two.pod_address(family)),
            forge(&two.namespace, friend[at]),
        ];
        let honest = [bind(&forger, own[at]), two.socket(family, 0)];
        for honest in honest.iter().cycle().take(6) {
            wait_for("a packet with a true source", || {
                for socket in &forged {
                    socket.send_to(b"f", victim.local_addr().unwrap()).unwrap();
                }
                honest.send_to(b"h", victim.local_addr().unwrap()).unwrap();
                let (mut byte, mut received) = ([0], false);
                while let Ok((_, from)) = victim.recv_from(&mut byte) {
                    assert_eq!(&byte, b"h", "from {from}");
                    received = true;
                }
                received
            });
        }
    }
}

#[test]
fn externally_deleted_rules_and_routes_are_restored() {
    let Some((_router, [one, _two, _three])) = cluster("kontiki-restore") else { return };
    let (client, _proxy) = one.proxy_service("UDP");
    set_endpoint(&client, one.pod_address(Family::V4));
    let port = PortMapping { protocol: "tcp".into(), host_ip: None, host_port: 99, container_port: 80 };
    one.map_ports(&[port]);
    let is_whole = || {
        let (rules, routes) = (nft(&one.namespace, "list ruleset"), ip(&one.namespace, "route"));
        ["iif oif missing", "dport 99", "192.168.1.2", "10.96.0.5 . udp . 53 : goto", "table ip6 test"]
            .iter()
            .all(|part| rules.contains(part))
            && ["10.244.1.2 dev kvpod", "10.244.2.0/24 via 192.168.1.2 dev eth0", "10.244.3.0/24 via"]
                .iter()
                .all(|part| routes.contains(part))
    };
    let (stop, outages) = (CancellationToken::new(), Outages::default());
    std::thread::scope(|scope| {
        let _stop = stop.clone().drop_guard();
        scope.spawn(|| {
            inside(&one.namespace, || block_on(stop.run_until_cancelled(one.network.maintain(&outages))))
        });
        wait_for("the first rules", is_whole);
        for command in [
            "flush ruleset",
            "flush chain inet kontiki-pods-kt-test sources",
            "delete element inet kontiki-pods-kt-test nodes-ip { 192.168.1.2 }",
            "delete element ip test services { 10.96.0.5 . udp . 53 }",
        ] {
            nft(&one.namespace, command);
            wait_for(command, is_whole);
        }
        for commands in [
            "route del 10.244.1.2",
            "route del 10.244.2.0/24",
            "link delete kontiki-vxlan4",
            "link set kontiki-vxlan4 down",
            "address del 192.168.1.1/24 dev eth0; address add 192.168.1.1/24 dev eth0",
            "link set eth0 down; link set eth0 up",
        ] {
            commands.split("; ").for_each(|command| _ = ip(&one.namespace, command));
            wait_for(commands, is_whole);
        }
        inside(&one.namespace, || crate::forwarding::set("ipv4/ip_forward", "0")).unwrap();
        let forwarding = || std::fs::read_to_string("/proc/sys/net/ipv4/ip_forward").unwrap();
        inside(&one.namespace, || wait_for("forwarding", || forwarding() == "1\n"));
        wait_for("health", || outages.describe().is_none());
    });
}

#[test]
fn starting_a_pod_and_restoring_an_intact_network_are_not_changes() {
    let Some((_router, [one, _two, _three])) = cluster("kontiki-quiet") else { return };
    // The kernel reports for a while that the new interfaces are up.
    wait_for("a round without changes", || {
        let changes = inside(&one.namespace, || Changes::subscribe(&one.peer.addresses)).unwrap();
        let _pod = attach(&one.namespace, &one.network, "new");
        inside(&one.namespace, || block_on(one.network.prepare())).unwrap();
        block_on(async { tokio::time::timeout(READ_TIMEOUT, changes.next()).await.is_err() })
    });
}

#[test]
fn tcp_segments_fit_a_link_whose_mtu_was_lowered() {
    let Some((_router, [one, two, _three])) = cluster("kontiki-mtu") else { return };
    ip(&one.namespace, "link set eth0 mtu 1300");
    for (from, to) in [(&one, &two), (&two, &one)] {
        let listener = inside(&to.pod, || TcpListener::bind((to.pod_address(Family::V4), 0))).unwrap();
        let address = listener.local_addr().unwrap();
        let _client = inside(&from.pod, || TcpStream::connect_timeout(&address, DEADLINE)).unwrap();
        // The other node's pod cannot discover the MTU by itself.
        let sockets = inside(&two.pod, || Command::new("ss").args(["-tin", "state", "established"]).output());
        let sockets = String::from_utf8(sockets.unwrap().stdout).unwrap();
        let mss = sockets.split_whitespace().find_map(|word| word.strip_prefix("mss:")?.parse::<u32>().ok());
        assert!(mss.is_some_and(|bytes| bytes <= 1260), "{sockets}");
    }
}

#[test]
fn only_external_changes_count_as_tampering() {
    let Some(node) = namespace("kontiki-watch") else { return };
    let table = Table::new(None, "ours");
    let change = |text: &str| inside(&node, || block_on(table.change(text)));
    let is_tampered = || {
        block_on(async { tokio::time::timeout(READ_TIMEOUT * 4, table.changed_by_others()).await.is_ok() })
    };
    change("add table inet ours\n").unwrap();
    change("nonsense\n").unwrap_err();
    nft(&node, "add table inet theirs; add table ip ours");
    assert!(!is_tampered());
    nft(&node, "add chain inet ours theirs");
    change("add chain inet ours own\n").unwrap();
    assert!(is_tampered() && !is_tampered());
}

#[test]
fn flows_are_removed_with_their_pod() {
    let Some((_router, [one, two, _three])) = cluster("kontiki-flows") else { return };
    FAMILIES.into_iter().for_each(|family| check_pods_talk(&two, &one, family));
    let delete = |address| inside(&one.namespace, || block_on(crate::conntrack::delete_of(address))).unwrap();
    assert!(delete(two.pod_address(Family::V6)) > 0);
    inside(&one.namespace, || block_on(one.network.detach("pod", Path::new("/gone")))).unwrap();
    assert_eq!(delete(one.pod_address(Family::V4)), 0);
}
