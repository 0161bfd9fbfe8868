//! The namespace from which diagnostics take a pod's path.

use super::{FAMILIES, bind_in, block_on, cluster, inside, ip, nft, round_trip, wait_for};
use crate::{
    Family,
    pod::{self, Probe},
    policy::{self, rules::RuleSet},
};

#[test]
fn a_probe_reaches_pods_despite_policies_and_leaves_nothing_behind() {
    let Some((_router, nodes)) = cluster("kontiki-probe") else { return };
    let (node, options) = (&nodes[0].namespace, pod::Options::new("test", "/nonexistent".into()));
    let enforcer = policy::Options {
        table: "test".into(),
        node_name: "n".into(),
        interface_group: options.interface_group(),
        dns_address: [10, 96, 0, 10].into(),
        proxy_user: 60_580,
    };
    let pods = nodes[0].pod_addresses.iter().copied().collect();
    let rules = RuleSet { is_enforced: true, pods, ..RuleSet::default() };
    nft(node, &policy::nft::transaction(&enforcer, None, &rules));
    let attach = |family| inside(node, || block_on(Probe::attach(&options, family))).unwrap();
    for family in FAMILIES {
        let probe = attach(family).unwrap();
        assert!(attach(family).is_none());
        let any = if family == Family::V4 { "0.0.0.0:0" } else { "[::]:0" };
        let client = probe.run(|| std::net::UdpSocket::bind(any)).unwrap().unwrap();
        client.set_read_timeout(Some(super::READ_TIMEOUT)).unwrap();
        // These pods are on the same node, on the same link, and behind VXLAN.
        for to in &nodes {
            let server = bind_in(&to.pod, (to.pod_address(family), 0));
            let source = round_trip(&client, server.local_addr().unwrap(), &server, 1);
            assert!(probe.cidr().contains(&source), "{source}");
        }
        drop((client, probe));
        wait_for("the veth to vanish", || !ip(node, "link").contains(Probe::INTERFACE));
    }
}
