//! Tests network policies on the bridge of a CNI plugin.

use super::*;
use crate::policy::{self, rules::RuleSet};

/// Connects two namespaces to a new bridge. Their addresses end in 2 and 3.
fn bridge_with_guests(node: &InNamespace, bridge: &str) -> [InNamespace; 2] {
    ip(node, &format!("link add {bridge} up type bridge"));
    [2, 3].map(|number| {
        let guest = namespace(&format!("{}-{bridge}{number}", node.0)).unwrap();
        let peer = format!("peer name eth0 netns {}", guest.0);
        ip(node, &format!("link add {bridge}{number} up master {bridge} type veth {peer}"));
        ip(&guest, "link set eth0 up");
        ip(&guest, &format!("address add 10.0.0.{number}/24 dev eth0"));
        ip(&guest, &format!("address add fd00::{number}/64 dev eth0 nodad"));
        ip(&guest, &format!("address add fe80::{number}/64 dev eth0 nodad"));
        guest
    })
}

/// Sends one packet from the first guest, and returns whether the second receives it.
fn arrives([from, to]: &[InNamespace; 2], address: &str) -> bool {
    let link = ip(from, "link show eth0");
    let address: SocketAddr = address.replace("eth0", link.split(':').next().unwrap()).parse().unwrap();
    let family = Family::of(address.ip());
    let (client, server) = (socket_in(from, family, 0), socket_in(to, family, address.port()));
    client.set_broadcast(true).unwrap();
    client.send_to(b"x", address).is_ok() && server.recv(&mut [0]).is_ok()
}

#[test]
fn pods_on_a_bridge_reach_each_other_only_at_addresses_that_policies_cover() {
    if UdpSocket::bind("[::1]:0").is_err() {
        test_support::skip("IPv6");
        return;
    }
    if !Path::new("/proc/sys/net/bridge").exists() {
        test_support::skip("br_netfilter");
        return;
    }
    let Some(node) = namespace("kontiki-bridges") else { return };
    // In a namespace without any address, the kernel classifies every destination as broadcast.
    ip(&node, "link set lo up");
    let [pods, shared, other] = ["pods", "shared", "other"].map(|name| bridge_with_guests(&node, name));
    ip(&node, "link add uplink master shared type vxlan id 1 dstport 4789");

    let directory = tempfile::tempdir().unwrap();
    let path = |name: &str| directory.path().join(name);
    let result = json!({"interfaces": [{"name": "pods"}, {"name": "pods2"}, {"name": "shared"},
        {"name": "other", "sandbox": "/pod"}], "ips": [{"address": "10.0.0.2/24"}]});
    std::fs::write(path("script"), format!("#!/bin/sh\ncat >/dev/null\necho '{result}'\n")).unwrap();
    // If this process wrote the executable, a concurrent fork could hold it open and cause ETXTBSY.
    assert!(Command::new("install").args([path("script"), path("plugin")]).status().unwrap().success());
    std::fs::write(path("10.conf"), r#"{"cniVersion": "1.0.0", "name": "test", "type": "plugin"}"#).unwrap();
    let mut options = pod::Options::new("test", path("state"));
    options.cni.conf_dir = Some(directory.path().into());
    options.cni.bin_dirs = vec![directory.path().into()];
    let enforcer = policy::Options {
        table: "test".into(),
        node_name: "n".into(),
        interface_group: options.interface_group(),
        dns_address: [10, 96, 0, 10].into(),
        proxy_user: 60_580,
    };
    let network = PodNetwork::new(options).unwrap();
    attach(&node, &network, "pod");

    let uncovered = ["[fe80::3%eth0]:7", "[ff02::1%eth0]:7", "10.0.0.255:7"];
    for address in uncovered {
        wait_for(address, || arrives(&pods, address));
    }
    let enforce = |known: &[&str]| {
        let pods = known.iter().map(|address| address.parse().unwrap()).collect();
        let rules = RuleSet { is_enforced: true, pods, ..RuleSet::default() };
        nft(&node, &policy::nft::transaction(&enforcer, None, &rules));
    };
    enforce(&["10.0.0.2", "10.0.0.3", "fd00::2", "fd00::3"]);
    // These addresses have not been resolved yet, so they need ARP and neighbor discovery.
    for address in ["10.0.0.3:7", "[fd00::3]:7"] {
        wait_for(address, || arrives(&pods, address));
    }
    for address in uncovered {
        wait_for(address, || arrives(&shared, address) && arrives(&other, address));
        assert!(!arrives(&pods, address), "{address}");
    }
    // No policy selects an address that no pod reports, so it may neither send nor receive.
    for known in [["10.0.0.2", "fd00::2"], ["10.0.0.3", "fd00::3"]] {
        enforce(&known);
        for address in ["10.0.0.3:7", "[fd00::3]:7"] {
            wait_for(address, || arrives(&shared, address));
            assert!(!arrives(&pods, address), "{address} with {known:?}");
        }
    }
    ip(&node, "link add late master pods type vxlan id 2 dstport 4789");
    attach(&node, &network, "next");
    wait_for("a bridge that has gained an uplink", || arrives(&pods, "10.0.0.3:7"));
}
