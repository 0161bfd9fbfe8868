//! Tests policy semantics, rendered transactions and, when run as root, real packets.

use std::{net::IpAddr, process::Command, time::Duration};

use client::{Client, fake};
use parking_lot::Mutex;
use serde_json::{Value, json};

use super::{
    rules::{Direction, Element, Ports, Protocol, Rule},
    *,
};
use crate::proxy::tests::{InNamespace, namespace};

fn options() -> Options {
    Options {
        table: "t".into(),
        node_name: "n1".into(),
        interface_group: 7,
        dns_address: [10, 96, 0, 10].into(),
        proxy_user: 60_580,
    }
}

/// Three namespaces with three pods each, on two nodes. `x/a` is 10.0.1.1, `z/c` is 10.0.3.3.
fn cluster() -> Cluster {
    let mut cluster = Cluster::default();
    cluster.put_dns(options().dns_address);
    cluster.put_namespace("kube-system", Some(Default::default()));
    for (space, node, number) in [("x", "n1", 1), ("y", "n2", 2), ("z", "n1", 3)] {
        let labels = [("ns".to_owned(), space.to_owned())].into();
        cluster.put_namespace(space, Some(labels));
        for (name, address) in [("a", 1), ("b", 2), ("c", 3)] {
            let ports = json!([{"name": "web", "containerPort": 80}, {"name": "dns", "containerPort": 53, "protocol": "UDP"}]);
            let pod = json!({"labels": {"pod": name}, "node": node, "ips": [format!("10.0.{number}.{address}")], "ports": ports});
            put_pod(&mut cluster, space, name, pod);
        }
    }
    cluster
}

fn manifest(namespace: &str, name: &str, pod: &Value) -> Value {
    let ips: Vec<_> = pod["ips"].as_array().into_iter().flatten().map(|ip| json!({"ip": ip})).collect();
    json!({"metadata": {"namespace": namespace, "name": name, "labels": pod["labels"]},
        "spec": {"nodeName": pod["node"], "hostNetwork": pod["host"], "containers": [{"name": "c", "ports": pod["ports"]}]},
        "status": {"phase": pod["phase"], "podIPs": ips}})
}

fn put_pod(cluster: &mut Cluster, namespace: &str, name: &str, pod: Value) {
    let manifest: Manifest = serde_json::from_value(manifest(namespace, name, &pod)).unwrap();
    cluster.put_pod(&ObjectKey::new(namespace, name), Some(&manifest));
}

fn put_policy(cluster: &mut Cluster, name: &str, spec: &Value) {
    let (namespace, name) = name.split_once('/').unwrap();
    let policy = json!({"metadata": {"namespace": namespace, "name": name}, "spec": spec});
    cluster.put_policy(&ObjectKey::new(namespace, name), Some(&serde_json::from_value(policy).unwrap()));
}

/// Evaluates the first packet of a connection as the kernel would.
fn passes(rules: &RuleSet, from: IpAddr, to: IpAddr, protocol: Protocol, port: u16) -> bool {
    let lets_through = |rule: &Rule, other: IpAddr| {
        let port_fits = match &rule.ports {
            Ports::Any => true,
            Ports::Set(of, set) => {
                let has = |element: &Element| matches!(*element, Element::Ports(first, last) if (first..=last).contains(&port));
                *of == protocol && rules.sets[set].elements.iter().any(has)
            }
            Ports::Range(of, first, last) => *of == protocol && (*first..=*last).contains(&port),
        };
        let is_other = |element: &Element| match *element {
            Element::Address(address) => address == other,
            Element::Range(first, last) => (first..=last).contains(&other),
            Element::Endpoint(address, of, at) => (address, of, at) == (other, protocol, port),
            Element::Ports(..) => false,
        };
        port_fits && rule.set.as_ref().is_none_or(|set| rules.sets[set].elements.iter().any(is_other))
    };
    let sides = [(Direction::Egress, from, to), (Direction::Ingress, to, from)];
    from == to
        || sides.into_iter().all(|(direction, own, other)| {
            let chain = rules.isolated.get(&(direction, own)).map(|chain| &rules.chains[chain]);
            chain.is_none_or(|chain| chain.rules.iter().any(|rule| lets_through(rule, other)))
        })
}

/// Evaluates a probe such as `x/a > y/b tcp 80`. An IP address can replace a pod name.
fn reaches(cluster: &Cluster, probe: &str) -> bool {
    let words: Vec<&str> = probe.split(' ').collect();
    let [from, ">", to, protocol, port] = words[..] else { panic!("{probe}") };
    let address = |name: &str| {
        name.parse().unwrap_or_else(|_| {
            let (namespace, name) = name.split_once('/').unwrap();
            let number = |letter: &str, first: u8| letter.as_bytes()[0] - first + 1;
            IpAddr::from([10, 0, number(namespace, b'x'), number(name, b'a')])
        })
    };
    let protocol = Protocol::read(Some(&protocol.to_uppercase())).unwrap();
    ["n1", "n2"].into_iter().all(|node| {
        passes(&plan::plan(cluster, node), address(from), address(to), protocol, port.parse().unwrap())
    })
}

fn check(what: &str, policies: &[(&str, Value)], open: &[&str], closed: &[&str]) {
    let mut cluster = cluster();
    for (name, spec) in policies {
        put_policy(&mut cluster, name, spec);
    }
    for (probes, expect) in [(open, true), (closed, false)] {
        for probe in probes {
            assert_eq!(reaches(&cluster, probe), expect, "{what}: {probe}");
        }
    }
}

/// Returns node `n1` with the address 192.0.2.1 and the pod CIDR 10.1.1.0/24, and so on.
fn numbered_node(number: u8, is_built_in: bool) -> k8s_openapi::api::core::v1::Node {
    let labels = is_built_in.then(|| json!({api::identity::BUILT_IN_NETWORK: "true"}));
    let status = json!({"addresses": [{"type": "InternalIP", "address": format!("192.0.2.{number}")}]});
    let node = json!({"metadata": {"name": format!("n{number}"), "labels": labels},
        "spec": {"podCIDRs": [format!("10.1.{number}.0/24")]}, "status": status});
    serde_json::from_value(node).unwrap()
}

#[test]
fn policies_name_the_ingress_proxies_of_all_nodes() {
    let named = |namespace: &str, name: &str| {
        json!({"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": namespace}},
            "podSelector": {"matchLabels": {"app.kubernetes.io/name": name}}})
    };
    for (is_built_in, peer, expect) in [
        (true, named("kube-system", "kontiki-ingress"), [true, true, false]),
        (true, named("ingress-nginx", "ingress-nginx"), [true, true, false]),
        (true, named("kube-system", "other"), [false; 3]),
        (true, json!({"podSelector": {}}), [false; 3]),
        (true, json!({"ipBlock": {"cidr": "192.0.2.2/32"}}), [false, true, true]),
        (false, named("kube-system", "kontiki-ingress"), [false; 3]),
        (false, named("ingress-nginx", "ingress-nginx"), [false; 3]),
        (false, json!({"ipBlock": {"cidr": "192.0.2.2/32"}}), [false, true, true]),
    ] {
        let node = |number: u8| numbered_node(number, is_built_in);
        let mut cluster = cluster();
        cluster.put_namespace("kube-system", None);
        assert!(
            cluster.put_nodes([node(1), node(2)].iter()) && !cluster.put_nodes([node(2), node(1)].iter())
        );
        put_policy(&mut cluster, "x/p", &json!({"podSelector": {}, "ingress": [{"from": [peer]}]}));
        let found = ["10.1.1.0", "10.1.2.0", "192.0.2.2"]
            .map(|from| reaches(&cluster, &format!("{from} > x/a tcp 80")));
        assert_eq!(found, expect, "{peer}");
    }
}

#[test]
fn with_a_cni_plugin_a_block_with_a_node_admits_the_gateway_of_its_own_pods() {
    for (is_built_in, cidr, pod_address, source, expected) in [
        (false, "192.0.2.1/32", "10.1.1.9", "10.1.1.1", true),
        (false, "192.0.2.1/32", "10.1.1.1", "10.1.1.1", false),
        (false, "192.0.2.2/32", "10.1.1.9", "10.1.1.1", false),
        (false, "192.0.2.0/24", "10.1.1.9", "10.1.2.1", false),
        (true, "192.0.2.1/32", "10.1.1.9", "10.1.1.1", false),
    ] {
        let mut cluster = cluster();
        cluster.put_nodes([1, 2].map(|number| numbered_node(number, is_built_in)).iter());
        put_pod(&mut cluster, "y", "d", json!({"node": "n2", "ips": [pod_address]}));
        let ingress = json!([{"from": [{"ipBlock": {"cidr": cidr}}]}]);
        put_policy(&mut cluster, "x/p", &json!({"podSelector": {}, "ingress": ingress}));
        let found = reaches(&cluster, &format!("{source} > x/a tcp 80"));
        assert_eq!(found, expected, "{is_built_in} {cidr} {pod_address} {source}");
    }
}

#[test]
fn policy_types_select_the_isolated_directions() {
    check("no policy", &[], &["y/a > x/a tcp 80", "x/a > 1.1.1.1 udp 53"], &[]);
    check(
        "deny ingress",
        &[("x/p", json!({"podSelector": {}, "policyTypes": ["Ingress"]}))],
        &["x/a > y/a tcp 80", "x/a > x/a tcp 80", "y/a > z/a tcp 80"],
        &["y/a > x/a tcp 80", "x/b > x/a tcp 80", "1.1.1.1 > x/a tcp 80"],
    );
    check(
        "deny egress",
        &[("x/p", json!({"podSelector": {}, "policyTypes": ["Egress"]}))],
        &["y/a > x/a tcp 80", "x/a > x/a udp 80"],
        &["x/a > y/a tcp 80", "x/a > x/b tcp 80", "x/a > 1.1.1.1 tcp 80"],
    );
    check(
        "deny all",
        &[("x/p", json!({"podSelector": {}, "policyTypes": ["Ingress", "Egress"]}))],
        &["y/a > z/a tcp 80"],
        &["x/a > y/a tcp 80", "y/a > x/a tcp 80"],
    );
    check("nothing said", &[("x/p", json!({}))], &["x/a > y/a tcp 80"], &["y/a > x/a tcp 80"]);
    check(
        "egress rules imply both",
        &[("x/p", json!({"podSelector": {}, "egress": [{"to": [{"podSelector": {}}]}]}))],
        &[],
        &["x/a > x/b tcp 80", "x/a > y/a tcp 80", "y/a > x/a tcp 80"],
    );
    check(
        "ingress rules of a policy for egress do not count",
        &[(
            "x/p",
            json!({"podSelector": {}, "policyTypes": ["Egress"], "ingress": [{"from": [{"podSelector": {}}]}]}),
        )],
        &["y/a > x/a tcp 80"],
        &["x/a > y/a tcp 80"],
    );
}

#[test]
fn peers_are_pods_namespaces_or_both() {
    let ingress = |selector: Value, from: Value| {
        [("x/p", json!({"podSelector": selector, "ingress": [{"from": from}]}))]
    };
    let pod = |name: &str| json!({"matchLabels": {"pod": name}});
    let space = |name: &str| json!({"matchLabels": {"ns": name}});
    check(
        "pods of the own namespace",
        &ingress(pod("a"), json!([{"podSelector": pod("b")}])),
        &["x/b > x/a tcp 80", "y/a > x/b tcp 80"],
        &["x/c > x/a tcp 80", "y/b > x/a tcp 80"],
    );
    check(
        "a whole namespace",
        &ingress(json!({}), json!([{"namespaceSelector": space("y")}])),
        &["y/a > x/a tcp 80", "y/c > x/b udp 1"],
        &["z/a > x/a tcp 80", "x/b > x/a tcp 80"],
    );
    check(
        "all namespaces",
        &ingress(json!({}), json!([{"namespaceSelector": {}}])),
        &["y/a > x/a tcp 80", "x/b > x/a tcp 80"],
        &["1.1.1.1 > x/a tcp 80"],
    );
    check(
        "both in one peer",
        &ingress(json!({}), json!([{"namespaceSelector": space("y"), "podSelector": pod("b")}])),
        &["y/b > x/a tcp 80"],
        &["y/a > x/a tcp 80", "x/b > x/a tcp 80"],
    );
    check(
        "each in its own peer",
        &ingress(json!({}), json!([{"namespaceSelector": space("y")}, {"podSelector": pod("b")}])),
        &["y/a > x/a tcp 80", "x/b > x/a tcp 80"],
        &["z/b > x/a tcp 80", "x/c > x/a tcp 80"],
    );
    let not_z = json!({"matchExpressions": [{"key": "ns", "operator": "NotIn", "values": ["z"]}]});
    let a_or_b = json!({"matchExpressions": [{"key": "pod", "operator": "In", "values": ["a", "b"]}]});
    check(
        "expressions",
        &ingress(json!({}), json!([{"namespaceSelector": not_z, "podSelector": a_or_b}])),
        &["y/a > x/a tcp 80", "x/b > x/a tcp 80"],
        &["y/c > x/a tcp 80", "z/a > x/a tcp 80"],
    );
    for everybody in [json!({}), json!({"from": [], "ports": []})] {
        let policy = json!({"podSelector": {}, "ingress": [everybody]});
        check("everybody", &[("x/p", policy)], &["y/a > x/a sctp 7", "1.1.1.1 > x/a tcp 80"], &[]);
    }
    check(
        "egress",
        &[(
            "x/p",
            json!({"policyTypes": ["Egress"], "egress": [{"to": [{"namespaceSelector": space("y"), "podSelector": pod("a")}]}]}),
        )],
        &["x/a > y/a tcp 80"],
        &["x/a > y/b tcp 80", "x/a > z/a tcp 80"],
    );
}

#[test]
fn blocks_have_holes_that_another_rule_may_fill() {
    let to = |blocks: Value| json!({"policyTypes": ["Egress"], "egress": [{"to": blocks}]});
    let holed = to(json!([{"ipBlock": {"cidr": "10.0.2.0/24", "except": ["10.0.2.2/32"]}}]));
    check(
        "except",
        &[("x/p", holed.clone())],
        &["x/a > y/a tcp 80", "x/a > y/c tcp 80"],
        &["x/a > y/b tcp 80", "x/a > z/a tcp 80"],
    );
    let filled = to(json!([{"ipBlock": {"cidr": "10.0.2.2/32"}}]));
    check("another policy", &[("x/p", holed), ("x/q", filled)], &["x/a > y/b tcp 80"], &["x/a > z/a tcp 80"]);
    let outside =
        json!({"ingress": [{"from": [{"ipBlock": {"cidr": "1.1.0.0/16"}}], "ports": [{"port": 80}]}]});
    check(
        "outside",
        &[("x/p", outside)],
        &["1.1.1.1 > x/a tcp 80"],
        &["1.1.1.1 > x/a tcp 81", "1.2.1.1 > x/a tcp 80"],
    );
}

#[test]
fn ports_are_numbers_ranges_names_or_protocols() {
    let ingress = |ports: Value| [("x/p", json!({"ingress": [{"ports": ports}]}))];
    check(
        "a number is of TCP",
        &ingress(json!([{"port": 80}, {"port": 53, "protocol": "UDP"}])),
        &["y/a > x/a tcp 80", "y/a > x/a udp 53"],
        &["y/a > x/a udp 80", "y/a > x/a tcp 81", "y/a > x/a sctp 80"],
    );
    check(
        "a range",
        &ingress(json!([{"port": 8000, "endPort": 8010}])),
        &["y/a > x/a tcp 8000", "y/a > x/a tcp 8010"],
        &["y/a > x/a tcp 7999", "y/a > x/a tcp 8011"],
    );
    check(
        "SCTP is not TCP",
        &ingress(json!([{"port": 80, "protocol": "SCTP"}])),
        &["y/a > x/a sctp 80"],
        &["y/a > x/a tcp 80"],
    );
    check("a protocol", &ingress(json!([{"protocol": "UDP"}])), &["y/a > x/a udp 9"], &["y/a > x/a tcp 9"]);
    check(
        "nothing",
        &ingress(json!([{"port": 9, "endPort": 8}, {"port": 70_000}])),
        &[],
        &["y/a > x/a tcp 9"],
    );
    check(
        "a name is a port of the pod",
        &ingress(json!([{"port": "web"}, {"port": "dns", "protocol": "UDP"}])),
        &["y/a > x/a tcp 80", "y/a > x/a udp 53"],
        &["y/a > x/a tcp 53", "y/a > x/a udp 80"],
    );
    check(
        "a name of no port",
        &ingress(json!([{"port": "dns"}, {"port": "none"}])),
        &[],
        &["y/a > x/a tcp 53"],
    );
    let egress = |to: Value| {
        [("x/p", json!({"policyTypes": ["Egress"], "egress": [{"ports": [{"port": "web"}], "to": to}]}))]
    };
    check(
        "a name at others",
        &egress(json!([])),
        &["x/a > y/a tcp 80", "x/a > x/b tcp 80"],
        &["x/a > y/a tcp 81", "x/a > 1.1.1.1 tcp 80", "x/a > y/a udp 80"],
    );
    check(
        "a name at some others",
        &egress(json!([{"podSelector": {}}, {"ipBlock": {"cidr": "10.0.2.1/32"}}])),
        &["x/a > x/b tcp 80", "x/a > y/a tcp 80"],
        &["x/a > y/b tcp 80", "x/a > x/b tcp 81"],
    );
}

#[test]
fn policies_add_up_and_both_sides_must_agree() {
    let from = |name: &str| json!({"ingress": [{"from": [{"podSelector": {"matchLabels": {"pod": name}}}]}]});
    let both = [("x/deny", json!({"policyTypes": ["Ingress"]})), ("x/b", from("b")), ("x/c", from("c"))];
    check("union", &both, &["x/b > x/a tcp 80", "x/c > x/a tcp 80"], &["y/b > x/a tcp 80"]);
    let denied = json!({"podSelector": {"matchLabels": {"pod": "b"}}, "policyTypes": ["Egress"]});
    check(
        "the client's side forbids",
        &[("x/a", from("b")), ("x/b", denied)],
        &[],
        &["x/b > x/a tcp 80", "x/b > y/a tcp 80"],
    );
}

#[test]
fn pods_without_their_own_address_are_ignored() {
    let mut cluster = cluster();
    put_pod(&mut cluster, "x", "host", json!({"node": "n1", "host": true, "ips": ["192.0.2.1"]}));
    put_pod(&mut cluster, "x", "done", json!({"node": "n1", "phase": "Succeeded", "ips": ["10.0.1.9"]}));
    put_policy(&mut cluster, "x/p", &json!({"ingress": [{"from": [{"podSelector": {}}]}]}));
    let rules = plan::plan(&cluster, "n1");
    assert_eq!(rules.isolated.len(), 3);
    assert!(!reaches(&cluster, "192.0.2.1 > x/a tcp 80") && !reaches(&cluster, "10.0.1.9 > x/a tcp 80"));
    assert!(reaches(&cluster, "y/a > 192.0.2.1 tcp 80"));
    assert!(plan::plan(&cluster, "n2").isolated.is_empty());
}

#[test]
fn a_new_pod_adds_one_element() {
    let mut cluster = cluster();
    put_policy(
        &mut cluster,
        "x/p",
        &json!({"ingress": [{"from": [{"namespaceSelector": {"matchLabels": {"ns": "y"}}}]}]}),
    );
    let before = plan::plan(&cluster, "n1");
    assert_eq!((before.chains.len(), before.sets.len()), (1, 1));
    assert_eq!(nft::transaction(&options(), Some(&before), &before), "");
    put_pod(&mut cluster, "y", "d", json!({"node": "n2", "ips": ["10.0.2.4"]}));
    let after = plan::plan(&cluster, "n1");
    let set = before.sets.keys().next().unwrap();
    assert_eq!(
        nft::transaction(&options(), Some(&before), &after),
        format!("add element inet t {set} {{ 10.0.2.4 }}\n")
    );
    assert_eq!(nft::transaction(&options(), Some(&before), &RuleSet::default()), nft::removal("t"));
}

#[test]
fn cluster_dns_is_a_pod_of_kube_system() {
    let egress = |rule: Value| [("x/p", json!({"policyTypes": ["Egress"], "egress": [rule]}))];
    let dns = json!([{"namespaceSelector": {}, "podSelector": {"matchLabels": {"k8s-app": "kube-dns"}}}]);
    let query = ["x/a > 10.96.0.10 udp 53"];
    check("by labels", &egress(json!({"to": dns})), &query, &["x/a > y/a udp 53"]);
    check("by name", &egress(json!({"ports": [{"port": "dns", "protocol": "UDP"}]})), &query, &[]);
    check("not at all", &egress(json!({"to": [{"podSelector": {}}]})), &[], &query);
}

#[test]
fn a_block_with_a_pod_cidr_admits_cluster_dns() {
    let node = json!({"metadata": {"name": "n1"}, "spec": {"podCIDRs": ["10.0.1.0/24"]}});
    for (cidr, expected) in [("10.0.0.0/16", true), ("10.0.1.0/25", false)] {
        let mut cluster = cluster();
        cluster.put_nodes([serde_json::from_value(node.clone()).unwrap()].iter());
        let egress = json!([{"to": [{"ipBlock": {"cidr": cidr}}]}]);
        put_policy(&mut cluster, "x/p", &json!({"policyTypes": ["Egress"], "egress": egress}));
        assert_eq!(reaches(&cluster, "x/a > 10.96.0.10 udp 53"), expected, "{cidr}");
    }
}

#[test]
fn a_reused_address_never_gets_the_rules_of_its_previous_owner() {
    let mut cluster = cluster();
    put_policy(&mut cluster, "x/p", &json!({"ingress": [{"from": [{"podSelector": {}}]}]}));
    let address: IpAddr = "10.0.1.2".parse().unwrap();
    put_pod(&mut cluster, "z", "new", json!({"node": "n1", "ips": [address]}));
    assert!(!plan::plan(&cluster, "n1").pods.contains(&address), "two statuses show it");
    let new = facts::Pod { node: "n1".into(), addresses: vec![address], ..facts::Pod::default() };
    assert!(cluster.pod_arrived(&ObjectKey::new("z", "new"), new));
    assert!(plan::plan(&cluster, "n1").pods.contains(&address));
    assert!(!reaches(&cluster, "10.0.1.2 > x/a tcp 80") && reaches(&cluster, "y/a > 10.0.1.2 tcp 80"));
}

#[test]
fn a_pod_that_arrived_is_local_while_the_watch_still_shows_it_unbound() {
    let mut cluster = cluster();
    put_policy(&mut cluster, "x/p", &json!({}));
    let address: IpAddr = "10.0.1.9".parse().unwrap();
    let is_isolated =
        |cluster: &Cluster| plan::plan(cluster, "n1").isolated.contains_key(&(Direction::Ingress, address));
    put_pod(&mut cluster, "x", "new", json!({}));
    let new = facts::Pod { node: "n1".into(), addresses: vec![address], ..facts::Pod::default() };
    cluster.pod_arrived(&ObjectKey::new("x", "new"), new);
    assert!(is_isolated(&cluster));
    put_pod(&mut cluster, "x", "new", json!({"labels": {"pod": "new"}}));
    assert!(is_isolated(&cluster));
}

#[test]
fn a_pod_retrying_after_a_slow_transaction_waits_for_no_other() {
    let enforcer = Enforcer::with_loader(options(), Arc::new(Recorder::default()));
    let (mut cluster, mut waiting) = (cluster(), Vec::new());
    let mut is_answered = |waiting: &mut Vec<oneshot::Sender<()>>, is_loaded: bool| {
        let (isolated, mut receiver) = oneshot::channel();
        let pod = facts::Pod { addresses: vec![[10, 0, 1, 9].into()], ..facts::Pod::default() };
        let arrival = Arrival { key: ObjectKey::new("x", "new"), pod, isolated };
        enforcer.admit(arrival, &mut cluster, waiting, is_loaded);
        receiver.try_recv().is_ok()
    };
    assert!(!is_answered(&mut waiting, true), "it is new");
    assert!(!is_answered(&mut waiting, true), "its transaction has not run");
    waiting.clear();
    assert!(is_answered(&mut waiting, true));
    assert!(!is_answered(&mut waiting, false), "the last transaction failed");
}

#[test]
fn a_huge_policy_is_cheap_or_fails_alone_and_closed() {
    let each = |count: u32, one: &dyn Fn(u32) -> Value| (1..=count).map(one).collect::<Vec<_>>();
    let mut cluster = cluster();
    for n in 1..=120 {
        let pod = json!({"labels": {"pod": "more"}, "node": "n2", "ips": [format!("10.0.4.{n}")]});
        put_pod(&mut cluster, "y", &format!("more{n}"), pod);
    }
    put_policy(&mut cluster, "x/small", &json!({"ingress": [{"ports": [{"port": 40_001}]}]}));
    put_policy(&mut cluster, "z/other", &json!({"ingress": [{"ports": [{"port": 2}, {"port": 4}]}]}));
    let adjacent = each(30_000, &|n| json!({"port": n}));
    put_policy(&mut cluster, "x/huge", &json!({"ingress": [{"ports": adjacent}]}));
    assert!(nft::transaction(&options(), None, &plan::plan(&cluster, "n1")).len() < 4000);
    assert!(reaches(&cluster, "y/a > x/a tcp 2"));

    let labels = json!({"matchExpressions": [{"key": "k", "operator": "NotIn", "values": each(1000, &|n| json!(n.to_string()))}]});
    let peers = each(100, &|_| json!({"namespaceSelector": labels, "podSelector": labels}));
    put_policy(&mut cluster, "x/huge", &json!({"ingress": [{"from": peers}]}));
    assert!(plan::plan(&cluster, "n1").left_out.is_empty(), "13 million comparisons fit");

    let block = |n: u32| json!({"ipBlock": {"cidr": format!("10.{}.{}.0/25", n / 256, n % 256)}});
    for (ingress, why) in [
        (json!([{"ports": each(30_000, &|n| json!({"port": 2 * n}))}]), Exceeded::Ranges),
        (json!([{"from": each(10_000, &block)}]), Exceeded::Ranges),
        (json!(each(5000, &|n| json!({"ports": [{"port": n}]}))), Exceeded::Rules),
        (
            json!([{"from": each(200, &|_| json!({"namespaceSelector": labels, "podSelector": labels}))}]),
            Exceeded::Steps,
        ),
    ] {
        put_policy(&mut cluster, "x/huge", &json!({"ingress": ingress}));
        let rules = plan::plan(&cluster, "n1");
        assert_eq!(rules.left_out, BTreeMap::from([(("x".to_owned(), "huge".to_owned()), why)]));
        assert!(nft::transaction(&options(), None, &rules).len() < 4000, "{why}");
        assert!(!reaches(&cluster, "y/a > x/a tcp 2") && reaches(&cluster, "y/a > x/a tcp 40001"), "{why}");
        assert!(reaches(&cluster, "y/a > z/a tcp 2") && !reaches(&cluster, "y/a > z/a tcp 3"), "{why}");
    }
}

/// Records the loaded transactions.
#[derive(Default)]
struct Recorder(Mutex<Vec<String>>);

#[async_trait::async_trait]
impl Loader for Recorder {
    async fn load(&self, transaction: String) -> Result<(), program::Error> {
        self.0.lock().push(transaction);
        Ok(())
    }

    async fn list(&self, _: &crate::proxy::Options) -> Option<String> {
        None
    }
}

#[tokio::test(start_paused = true)]
async fn a_pod_is_isolated_before_its_status_has_an_ip() {
    let (objects, stop, recorder) =
        (Arc::new(fake::Objects::new()), CancellationToken::new(), Arc::new(Recorder::default()));
    let client = Client::new(objects.clone());
    let enforcer = Enforcer::with_loader(options(), recorder.clone());
    let handle = enforcer.handle();
    let running = tokio::spawn(enforcer.run(Informers::new(objects, stop.clone()), stop.clone()));
    let pod: Pod = serde_json::from_value(manifest("x", "a", &json!({"node": "n1"}))).unwrap();
    let pod = client.create(&pod).await.unwrap();
    let addresses = ["10.0.1.1".to_owned()];
    assert!(handle.isolate(&pod, &addresses).await);
    assert_eq!(*recorder.0.lock(), [nft::removal("t")]);

    let policy = json!({"metadata": {"namespace": "x", "name": "p"}, "spec": {"podSelector": {}}});
    client.create::<NetworkPolicy>(&serde_json::from_value(policy).unwrap()).await.unwrap();
    let isolated = async {
        while !recorder.0.lock().concat().contains("10.0.1.1") {
            handle.isolate(&pod, &addresses).await;
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(Duration::from_secs(60), isolated).await.expect("a transaction for the pod");
    let loaded = recorder.0.lock().last().cloned().unwrap();
    assert!(loaded.contains("add element inet t ingress-4 { 10.0.1.1 : jump judge-"), "{loaded}");
    let own: Pod = serde_json::from_value(manifest("x", "own", &json!({}))).unwrap();
    assert!(handle.isolate(&own, &["10.0.1.2".to_owned()]).await);
    let loaded = recorder.0.lock().last().cloned().unwrap();
    assert!(loaded.contains("add element inet t ingress-4 { 10.0.1.2 : jump judge-"), "{loaded}");
    stop.cancel();
    running.await.unwrap();
    assert!(!handle.isolate(&pod, &addresses).await);
}

#[tokio::test(start_paused = true)]
async fn without_a_server_static_pods_start_only_if_there_were_no_policies() {
    let directory = tempfile::tempdir().unwrap();
    let enforcer = || {
        let enforcer = Enforcer::with_loader(options(), Arc::new(Recorder::default()));
        enforcer.with_marker_file(directory.path().join("marker"))
    };
    let (objects, stop) = (Arc::new(fake::Objects::new()), CancellationToken::new());
    let client = Client::new(objects.clone());
    let own: Pod = serde_json::from_value(manifest("x", "own", &json!({"node": "n1"}))).unwrap();
    let (from_api, addresses) = (client.create(&own).await.unwrap(), ["10.0.1.1".to_owned()]);
    // An enforcer that is not running behaves as if no API server has responded.
    assert!(!enforcer().handle().isolate(&own, &addresses).await, "nothing is known yet");

    let first = enforcer();
    let handle = first.handle();
    let running = tokio::spawn(first.run(Informers::new(objects.clone(), stop.clone()), stop.clone()));
    assert!(handle.isolate(&from_api, &addresses).await);
    stop.cancel();
    running.await.unwrap();
    let second = enforcer();
    let handle = second.handle();
    assert!(handle.isolate(&own, &addresses).await);
    assert!(!handle.isolate(&from_api, &addresses).await);

    let policy = json!({"metadata": {"namespace": "x", "name": "p"}, "spec": {"podSelector": {}}});
    client.create::<NetworkPolicy>(&serde_json::from_value(policy).unwrap()).await.unwrap();
    let stop = CancellationToken::new();
    let running = tokio::spawn(second.run(Informers::new(objects, stop.clone()), stop.clone()));
    assert!(handle.isolate(&from_api, &addresses).await);
    stop.cancel();
    running.await.unwrap();
    assert!(!handle.isolate(&own, &addresses).await, "the list replaces what was remembered");
    assert!(!enforcer().handle().isolate(&own, &addresses).await, "there was a policy");
}

fn ip(arguments: &str) {
    let done = Command::new("ip").args(arguments.split(' ')).status().unwrap();
    assert!(done.success(), "ip {arguments}");
}

/// Whether a connection attempt is accepted or refused, as opposed to dropped.
fn is_answered(from: &InNamespace, to: &str, port: u16) -> bool {
    let connect = format!("</dev/tcp/{to}/{port}");
    let run =
        Command::new("ip").args(["netns", "exec", &from.0, "timeout", "1", "bash", "-c", &connect]).output();
    run.unwrap().status.code() != Some(124)
}

#[tokio::test]
async fn the_kernel_filters_packets_between_pods() {
    let Some(node) = namespace("kontiki-policy") else { return };
    let pods: Vec<InNamespace> =
        ["a", "b", "c"].map(|pod| namespace(&format!("kontiki-policy-{pod}")).unwrap()).into();
    for (number, pod) in (1..).zip(&pods) {
        let (node, pod) = (&node.0, &pod.0);
        ip(&format!("-n {node} link add pod{number} type veth peer name eth0 netns {pod}"));
        ip(&format!("-n {node} address add 10.0.{number}.254/24 dev pod{number}"));
        ip(&format!("-n {node} link set pod{number} group 7 up"));
        ip(&format!("-n {pod} address add 10.0.{number}.1/24 dev eth0"));
        ip(&format!("-n {pod} link set eth0 up"));
        ip(&format!("-n {pod} route add default via 10.0.{number}.254"));
    }
    ip(&format!("netns exec {} sysctl -qw net.ipv4.ip_forward=1", node.0));
    ip(&format!("-n {} address add 10.96.0.10 dev pod1", node.0));
    let [a, b, c] = &pods[..] else { unreachable!() };

    // Load every form of set, rule and chain in both IP families, then apply incremental changes.
    let mut cluster = cluster();
    put_pod(
        &mut cluster,
        "x",
        "six",
        json!({"labels": {"pod": "six"}, "node": "n1", "ips": ["10.0.1.6", "fd00::6"],
        "ports": [{"name": "web", "containerPort": 80}]}),
    );
    let blocks = json!([{"ipBlock": {"cidr": "0.0.0.0/0", "except": ["10.0.3.0/24", "10.0.0.0/32"]}}, {"ipBlock": {"cidr": "::/0"}}]);
    put_policy(
        &mut cluster,
        "x/all",
        &json!({"ingress": [{"from": [{"podSelector": {}}], "ports": [{"port": 1, "endPort": 9}, {"port": 11}]}],
        "egress": [{"to": blocks}, {"ports": [{"port": "web"}, {"port": 5, "protocol": "SCTP"}, {"protocol": "UDP"}]}]}),
    );
    let mut loaded = None;
    let mut load = async |cluster: &Cluster| {
        let mut rules = plan::plan(cluster, "n1");
        // This address simulates a pod on another node.
        rules.pods.insert([10, 0, 2, 1].into());
        node.load(nft::transaction(&options(), loaded.as_ref(), &rules)).await.unwrap();
        loaded = Some(rules);
    };
    load(&cluster).await;
    // 10.0.1.1 is x/a, 10.0.2.1 is y/a and 10.0.3.1 is z/a.
    assert!(is_answered(a, "10.0.2.1", 7) && is_answered(a, "10.0.1.254", 7));
    assert!(is_answered(a, "10.0.3.1", 80) && !is_answered(a, "10.0.3.1", 81));
    assert!(!is_answered(b, "10.0.1.1", 7));

    put_policy(
        &mut cluster,
        "x/all",
        &json!({"ingress": [{"from": [{"namespaceSelector": {"matchLabels": {"ns": "y"}}}]}]}),
    );
    load(&cluster).await;
    assert!(
        is_answered(b, "10.0.1.1", 7) && !is_answered(c, "10.0.1.1", 7) && is_answered(a, "10.0.3.1", 81)
    );
    put_pod(&mut cluster, "y", "a", json!({"node": "n2", "ips": ["10.0.3.1"]}));
    load(&cluster).await;
    assert!(!is_answered(b, "10.0.1.1", 7) && is_answered(c, "10.0.1.1", 7));

    cluster.put_policy(&ObjectKey::new("x", "all"), None);
    load(&cluster).await;
    assert!(is_answered(b, "10.0.1.1", 7));
    put_policy(&mut cluster, "x/none", &json!({}));
    load(&cluster).await;
    assert!(!is_answered(b, "10.0.1.1", 7) && is_answered(a, "10.0.2.1", 7));

    assert!(is_answered(a, "10.96.0.10", 53) && is_answered(c, "10.0.2.1", 7));
    put_policy(&mut cluster, "x/none", &json!({"policyTypes": ["Egress"]}));
    cluster.put_pod(&ObjectKey::new("z", "a"), None);
    load(&cluster).await;
    assert!(!is_answered(a, "10.96.0.10", 53) && is_answered(a, "10.0.1.254", 53));
    assert!(
        !is_answered(c, "10.0.2.1", 7) && !is_answered(b, "10.0.3.1", 7),
        "a pod that is not known is closed"
    );
}

#[test]
fn the_built_in_network_ignores_addresses_outside_the_reporting_nodes_cidr() {
    let built_in = json!({api::identity::BUILT_IN_NETWORK: "true"});
    for (labels, ip, counts) in
        [(&built_in, "10.0.2.9", true), (&built_in, "192.0.2.1", false), (&json!({}), "192.0.2.1", true)]
    {
        let nodes = json!([
            {"metadata": {"name": "n1", "labels": labels}},
            {"metadata": {"name": "n2"}, "spec": {"podCIDR": "10.0.2.0/24"}},
        ]);
        let nodes: Vec<k8s_openapi::api::core::v1::Node> = serde_json::from_value(nodes).unwrap();
        let mut pod = manifest("x", "a", &json!({"node": "n2", "ips": [ip]}));
        pod["metadata"]["uid"] = json!("u");
        let mut cluster = Cluster::default();
        cluster.put_nodes(nodes.iter());
        cluster.put_pod(&ObjectKey::new("x", "a"), Some(&serde_json::from_value(pod).unwrap()));
        assert_eq!(cluster.addressed_pods("n1").contains_key("x"), counts, "{labels} {ip}");
    }
}
