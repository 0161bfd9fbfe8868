//! Cluster set tests, in which each of the three nodes acts as a separate cluster.

use client::remote_nodes::{Cluster, Clusters, PORT, RemoteNode};

use super::*;
use crate::clusterset::{Options, Plan, Probes, Tunnel};

const KEYS: [&str; 3] = [
    "EAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAEA=",
    "IAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAEA=",
    "MAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAEA=",
];

struct Member {
    node: Node,
    tunnel: Tunnel,
    plan: Plan,
}

impl Member {
    fn connect(&self) {
        inside(&self.node.namespace, || {
            block_on(self.tunnel.guard(&self.plan, &self.plan.cluster_cidrs)).unwrap();
            block_on(self.tunnel.connect(&self.plan, false)).unwrap();
        });
    }
}

impl Drop for Member {
    /// Removes the tunnel, because `wireguard-go` would keep the namespace alive.
    fn drop(&mut self) {
        _ = inside(&self.node.namespace, || block_on(self.tunnel.remove(&[].into())));
    }
}

fn members(name: &str) -> Option<(InNamespace, [Member; 3])> {
    if ["wg", "wireguard-go"].into_iter().any(|program| test_support::program(program).is_none()) {
        test_support::skip("wg or wireguard-go");
        return None;
    }
    let (router, nodes) = cluster(name)?;
    let (mut keys, mut clusters) = (KEYS.into_iter(), Clusters::new());
    let mut members = nodes.map(|node| {
        node.set_peers(Vec::new());
        let options = Options {
            table: "kontiki-clusterset".into(),
            key_file: node._state.path().join("key"),
            node_addresses: node.peer.addresses.clone(),
            interface_group: pod::Options::new("test", "/".into()).interface_group(),
        };
        std::fs::write(&options.key_file, keys.next().unwrap()).unwrap();
        let tunnel = inside(&node.namespace, || Tunnel::new(options));
        let remote = RemoteNode {
            public_key: block_on(tunnel.public_key()).unwrap(),
            endpoints: vec![(node.peer.addresses[0], PORT).into()],
            pod_cidrs: node.peer.pod_cidrs.clone(),
        };
        let cluster = Cluster { pod_cidrs: node.peer.pod_cidrs.clone(), nodes: vec![remote] };
        clusters.insert(node.namespace.0.clone(), cluster);
        Member { node, tunnel, plan: Plan::default() }
    });
    for member in &mut members {
        let (mut others, own) = (clusters.clone(), &member.node.peer);
        others.remove(&member.node.namespace.0);
        member.plan = Plan::new(&others, &own.addresses, &own.pod_cidrs, &own.pod_cidrs, &[]);
        member.connect();
    }
    Some((router, members))
}

/// Sends a few datagrams and returns whether the server received any.
fn arrives(client: &UdpSocket, to: SocketAddr, server: &UdpSocket) -> bool {
    (0..10).any(|_| {
        let _ = client.send_to(b"secret", to);
        server.recv(&mut [0; 8]).is_ok()
    })
}

#[test]
fn pods_of_two_clusters_talk_with_their_own_addresses_and_reach_nothing_else() {
    let Some((router, [one, two, three])) = members("kontiki-set") else { return };
    for (at, family) in FAMILIES.into_iter().enumerate() {
        check_pods_talk(&one.node, &three.node, family);
        let gateway = |member: &Member| pod::ipam::gateway(&member.node.peer.pod_cidrs[at]).unwrap();
        let server = three.node.socket(family, 0);
        let to = server.local_addr().unwrap();
        assert_eq!(round_trip(&socket_in(&one.node.namespace, family, 0), to, &server, 10), gateway(&one));

        // A neighboring machine that uses the node as its router must not get into the cross-cluster tunnel.
        let server = three.node.socket(family, 0);
        let (cidr, by) = (three.node.peer.pod_cidrs[at], one.node.peer.addresses[at]);
        ip(&router, &format!("route add {cidr} via {by}"));
        assert!(!arrives(&socket_in(&router, family, 0), server.local_addr().unwrap(), &server));
    }

    // Simulate a compromised first cluster that routes all traffic to the third.
    let key = block_on(three.tunnel.public_key()).unwrap();
    let set = ["set", one.tunnel.device(), "peer", &key, "allowed-ips", "0.0.0.0/0"];
    let other = block_on(two.tunnel.public_key()).unwrap();
    let wg = || Command::new("wg").args(set).args(["peer", &other, "remove"]).status();
    assert!(inside(&one.node.namespace, wg).unwrap().success());
    ip(&one.node.namespace, &format!("route add 192.168.2.254 dev {}", one.tunnel.device()));
    let client = one.node.socket(Family::V4, 0);
    for (address, namespace, expect) in [
        ("10.244.3.2", &three.node.pod, true),
        ("10.244.3.1", &three.node.namespace, false),
        ("192.168.2.254", &router, false),
        ("10.244.2.2", &two.node.pod, false),
    ] {
        let (to, server) =
            (SocketAddr::new(address.parse().unwrap(), 7), socket_in(namespace, Family::V4, 7));
        assert_eq!(arrives(&client, to, &server), expect, "{address}");
    }
}

#[test]
fn a_missing_device_leaks_no_plaintext_and_fails_probes() {
    let Some((router, [one, _two, three])) = members("kontiki-closed") else { return };
    let probes = Probes::default();
    probes.set(&one.plan, one.plan.cluster_cidrs.clone());
    let probe_until = |is_unreachable: bool| {
        let (mut verdicts, pod) = (probes.subscribe(), three.node.pod_address(Family::V4));
        let probing = async {
            tokio::select! {
                () = probes.run(one.tunnel.device()) => {}
                _ = verdicts.wait_for(|verdict| verdict.is_unreachable(pod) == is_unreachable) => {}
                () = tokio::time::sleep(DEADLINE) => panic!("waited in vain for the probes"),
            }
        };
        inside(&one.node.namespace, || block_on(probing));
    };
    ip(&one.node.namespace, &format!("link delete {}", one.tunnel.device()));
    inside(&one.node.namespace, || block_on(one.tunnel.changed_externally()));
    probe_until(true);

    // Give the router the remote pod's address, so that it receives any packet that leaks through the default
    // route. The unreachable routes and the nftables rules must each prevent that on their own.
    ip(&router, "address add 10.244.3.2/32 dev lan1");
    let (client, server) = (one.node.socket(Family::V4, 0), socket_in(&router, Family::V4, 7));
    let leaks = || arrives(&client, "10.244.3.2:7".parse().unwrap(), &server);
    nft(&one.node.namespace, "delete table inet kontiki-clusterset");
    assert!(!leaks());
    inside(&one.node.namespace, || block_on(one.tunnel.changed_externally()));
    inside(&one.node.namespace, || block_on(one.tunnel.guard(&one.plan, &[].into()))).unwrap();
    assert!(!leaks());
    inside(&one.node.namespace, || block_on(one.tunnel.remove(&[].into()))).unwrap();
    wait_for("a packet without routes and rules", leaks);

    one.connect();
    probe_until(false);
}
