//! Tests planning, rendered transactions and, when run as root, real packets.

mod refusals;

use serde_json::{Value, json};

use super::{nft, plan::Planner, *};

fn options() -> Options {
    Options {
        table: "kontiki-test".into(),
        node_name: "n1".into(),
        has_ingress: true,
        service_cidr: "10.96.0.0/16".parse().unwrap(),
        cluster_cidr: "10.244.0.0/16".parse().unwrap(),
    }
}

fn key(name: &str) -> ObjectKey {
    ObjectKey::new("default", name)
}

fn put_service(planner: &mut Planner, name: &str, spec: Value) {
    let service =
        serde_json::from_value(json!({"metadata": {"namespace": "default", "name": name}, "spec": spec}))
            .unwrap();
    planner.put_service(&key(name), Some(&service));
}

fn put_slice(planner: &mut Planner, service: &str, port: u16, endpoints: Value) {
    let slice = serde_json::from_value(json!({
        "metadata": {"namespace": "default", "name": service, "labels": {"kubernetes.io/service-name": service}},
        "addressType": "IPv4", "ports": [{"name": "", "protocol": "TCP", "port": port}], "endpoints": endpoints,
    }))
    .unwrap();
    planner.put_slice(&key(service), Some(&slice));
}

fn web(planner: &mut Planner, extra: Value) {
    let mut spec = json!({"clusterIP": "10.96.0.5", "ports": [{"port": 80, "protocol": "TCP"}]});
    for (name, value) in extra.as_object().unwrap() {
        spec[name] = value.clone();
    }
    put_service(planner, "web", spec);
}

fn with_web(extra: Value) -> Planner {
    let mut planner = Planner::new(options());
    web(&mut planner, extra);
    planner
}

/// Creates a planner on node 192.0.2.1, where a host process listens on port 9100. The other node is
/// 192.0.2.2.
fn on_a_node(claims: Option<&str>) -> Planner {
    on_a_node_with(options(), claims)
}

fn on_a_node_with(options: Options, claims: Option<&str>) -> Planner {
    let mut planner = Planner::new(options);
    let addresses =
        ["192.0.2.1", "192.0.2.2"].map(|address| json!({"type": "InternalIP", "address": address}));
    planner
        .put_nodes(&[Arc::new(serde_json::from_value(json!({"status": {"addresses": addresses}})).unwrap())]);
    planner.put_machine(machine::Machine {
        addresses: [[192, 0, 2, 1].into(), [172, 17, 0, 1].into()].into(),
        sockets: [([0, 0, 0, 0].into(), plan::Protocol::Tcp, 9100)].into(),
    });
    let data = json!({"claims": claims.unwrap_or_default(), "ingress-port-namespaces": "edge"});
    let row = api::protected::TRAFFIC_CLAIMS;
    let map = json!({"metadata": {"namespace": row.namespace, "name": row.name}, "data": data});
    planner.put_claims(
        claims.and(client::protected::accept(&row, Arc::new(serde_json::from_value(map).unwrap()))).as_ref(),
    );
    planner
}

fn endpoint(address: &str, node: &str) -> Value {
    json!({"addresses": [address], "nodeName": node})
}

fn backends(planner: &Planner) -> Vec<String> {
    planner.desired().endpoints.values().map(|(ip, port)| format!("{ip}:{port}")).collect()
}

#[test]
fn only_ready_endpoints_get_traffic_and_terminating_ones_when_none_is_ready() {
    let mut planner = with_web(json!({}));
    let terminating = json!({"addresses": ["10.244.1.3"], "conditions": {"ready": false, "serving": true, "terminating": true}});
    let unready = json!({"addresses": ["10.244.1.4"], "conditions": {"ready": false}});
    put_slice(
        &mut planner,
        "web",
        8080,
        json!([{"addresses": ["10.244.1.2"], "conditions": {"ready": true}}, terminating, unready]),
    );
    assert_eq!(backends(&planner), ["10.244.1.2:8080"]);
    put_slice(&mut planner, "web", 8080, json!([terminating, unready]));
    assert_eq!(backends(&planner), ["10.244.1.3:8080"]);
    let successor = json!({"addresses": ["10.244.1.3"], "conditions": {"ready": false}});
    put_slice(&mut planner, "web", 8080, json!([terminating, successor]));
    assert_eq!(backends(&planner), [""; 0], "the address now belongs to a pod that is not ready");
}

#[test]
fn slices_are_read_as_kube_proxy_reads_them() {
    let terminating =
        json!({"addresses": ["10.244.1.2"], "conditions": {"ready": false, "terminating": true}});
    for (port, endpoint, expect) in [
        (80, terminating, "10.244.1.2:80"),
        (80, json!({"addresses": ["10.244.1.3", "10.244.1.2"]}), "10.244.1.3:80"),
        (0, json!({"addresses": ["10.244.1.2"]}), ""),
    ] {
        let mut planner = with_web(json!({}));
        put_slice(&mut planner, "web", port, json!([endpoint]));
        assert_eq!(backends(&planner).join(" "), expect, "{endpoint}");
    }
}

#[test]
fn every_endpoint_of_a_large_service_gets_traffic_up_to_a_limit() {
    for (count, expected) in [(5000, 5000), (9000, crate::limits::PORT_ENDPOINTS_MAX)] {
        let mut planner = with_web(json!({}));
        let endpoints = (0..count).map(|n| endpoint(&format!("10.244.{}.{}", n / 250, 2 + n % 250), "other"));
        put_slice(&mut planner, "web", 8080, endpoints.collect());
        assert_eq!(backends(&planner).len(), expected);
    }
}

#[test]
fn an_unreachable_endpoint_of_another_cluster_gets_traffic_only_when_no_other_is_left() {
    let mut planner = with_web(json!({}));
    let (clusters, responsive) =
        (["10.2.0.0/16".parse().unwrap()].into(), ["10.2.1.0/24".parse().unwrap()].into());
    planner.put_reachability(Reachability { clusters, responsive, ..Reachability::default() });
    for (other, is_ready, expect) in [
        ("10.244.1.2", true, "10.244.1.2"),
        ("10.2.1.2", true, "10.2.1.2"),
        ("10.244.1.2", false, "10.2.0.2"),
    ] {
        let other = json!({"addresses": [other], "conditions": {"ready": is_ready}});
        put_slice(&mut planner, "web", 8080, json!([{"addresses": ["10.2.0.2"]}, other]));
        assert_eq!(backends(&planner), [format!("{expect}:8080")]);
    }
}

#[test]
fn an_endpoint_of_a_refused_cluster_never_gets_traffic() {
    let mut planner = with_web(json!({}));
    let labels = json!({"kubernetes.io/service-name": "web", client::remote_nodes::SOURCE_CLUSTER: "b"});
    let slice = json!({
        "metadata": {"namespace": "default", "labels": labels}, "addressType": "IPv4",
        "ports": [{"port": 8080}], "endpoints": [{"addresses": ["192.168.0.2"]}],
    });
    planner.put_slice(&ObjectKey::new("default", "web-b"), Some(&serde_json::from_value(slice).unwrap()));
    for (refused, expect) in [("c", 1), ("b", 0)] {
        planner
            .put_reachability(Reachability { refused: [refused.into()].into(), ..Reachability::default() });
        assert_eq!(planner.desired().endpoints.len(), expect, "{refused}");
    }
}

#[test]
fn a_slice_that_gets_the_headless_label_gets_no_more_traffic() {
    let mut planner = with_web(json!({}));
    let mut slice = json!({"metadata": {"namespace": "default", "labels": {"kubernetes.io/service-name": "web"}},
        "addressType": "IPv4", "ports": [{"port": 80}], "endpoints": [{"addresses": ["10.244.1.2"]}]});
    for count in [1, 0] {
        planner.put_slice(&key("web"), Some(&serde_json::from_value(slice.clone()).unwrap()));
        assert_eq!(planner.desired().endpoints.len(), count);
        slice["metadata"]["labels"]["service.kubernetes.io/headless"] = json!("");
    }
}

#[test]
fn the_external_policy_local_applies_only_to_external_clients() {
    let ports = json!([{"port": 80, "nodePort": 30080}]);
    let mut planner =
        with_web(json!({"ports": ports, "externalIPs": ["203.0.113.1"], "externalTrafficPolicy": "Local"}));
    let (local, remote) = (endpoint("10.244.1.2", "n1"), endpoint("10.244.2.2", "n2"));
    let (front, node_front) =
        (([203, 0, 113, 1].into(), plan::Protocol::Tcp, 80), (plan::Protocol::Tcp, 30080));
    // Each case has the endpoint counts for internal and for external clients. Without any, they are refused.
    for (endpoints, expect) in [
        (json!([]), [None, None]),
        (json!([remote]), [Some(1), Some(0)]),
        (json!([remote, local]), [Some(2), Some(1)]),
    ] {
        put_slice(&mut planner, "web", 80, endpoints);
        let desired = planner.desired();
        let count = |pick: Option<&plan::Pick>| pick.map(|pick| pick.count);
        assert_eq!([&desired.services, &desired.local_services].map(|map| count(map.get(&front))), expect);
        let node_ports = [&desired.node_ports, &desired.local_node_ports];
        assert_eq!(node_ports.map(|map| count(map.get(&node_front))), expect);
        assert_eq!(desired.dead_services.contains(&front), expect[0].is_none());
        assert_eq!(desired.dead_node_ports.contains(&node_front), expect[0].is_none());
    }
    let text = nft::whole(&options(), &planner.desired());
    for expect in [
        "tcp . 30080 : goto local-node-pick-1",
        "tcp . 30080 . 8192 : 10.244.1.2 . 80",
        "masquerade fully-random",
    ] {
        assert!(text.contains(expect), "{expect}");
    }
}

#[test]
fn a_node_within_the_source_ranges_may_use_the_load_balancer_address_as_its_source() {
    for (range, expect) in [("192.0.2.1/32", "192.0.2.1/32 203.0.113.2/32"), ("192.0.2.2/32", "192.0.2.2/32")]
    {
        let mut planner = on_a_node(None);
        let service = json!({"spec": {"clusterIP": "10.96.0.5", "ports": [{"port": 80}], "loadBalancerSourceRanges": [range]},
            "status": {"loadBalancer": {"ingress": [{"ip": "203.0.113.2"}]}}});
        planner.put_service(&key("web"), Some(&serde_json::from_value(service).unwrap()));
        let sources: Vec<_> = planner.desired().sources.iter().map(|(_, range)| range.to_string()).collect();
        assert_eq!(sources.join(" "), expect);
    }
}

#[tokio::test]
async fn external_addresses_have_separate_rules() {
    let mut planner = Planner::new(options());
    let ranges = ["192.0.2.0/24", "192.0.2.128/25", "198.51.100.7/32"];
    let spec = json!({"clusterIP": "10.96.0.5", "externalIPs": ["203.0.113.1"], "ports": [{"port": 80}],
        "externalTrafficPolicy": "Local", "loadBalancerSourceRanges": ranges});
    let status = json!({"loadBalancer": {"ingress": [{"ip": "203.0.113.2"}]}});
    let service =
        json!({"metadata": {"namespace": "default", "name": "web"}, "spec": spec, "status": status});
    planner.put_service(&key("web"), Some(&serde_json::from_value(service).unwrap()));
    put_slice(&mut planner, "web", 8080, json!([endpoint("10.244.1.2", "n1"), endpoint("10.244.2.2", "n2")]));
    let desired = planner.desired();
    let counts: Vec<_> =
        desired.local_services.iter().map(|((ip, ..), pick)| (ip.to_string(), pick.count)).collect();
    let expect = [("203.0.113.1", 1), ("203.0.113.2", 1)];
    assert_eq!(counts, expect.map(|(ip, count)| (ip.to_owned(), count)), "others get the pods of this node");
    assert_eq!((desired.services.len(), desired.guarded.len()), (3, 1));
    let sources: Vec<_> = desired.sources.iter().map(|(_, range)| range.to_string()).collect();
    assert_eq!(sources, ["192.0.2.0/24", "198.51.100.7/32"]);

    let Some(kernel) = namespace("kontiki-nft-lb") else { return };
    kernel.load(nft::whole(&options(), &Desired::default())).await.unwrap();
    kernel.load(nft::difference(&options(), &Desired::default(), &desired).unwrap()).await.unwrap();
    kernel.load(nft::difference(&options(), &desired, &Desired::default()).unwrap()).await.unwrap();
    kernel.load(nft::removal(&options())).await.unwrap();
}

#[test]
fn headless_and_external_services_need_no_rules() {
    let mut planner = Planner::new(options());
    put_service(&mut planner, "a", json!({"clusterIP": "None", "ports": [{"port": 80}]}));
    put_service(&mut planner, "b", json!({"type": "ExternalName", "externalName": "example.com"}));
    put_slice(&mut planner, "a", 80, json!([{"addresses": ["10.244.1.2"]}]));
    assert_eq!(planner.desired(), Desired::default());
}

#[test]
fn incremental_planning_matches_full_planning() {
    let mut planner = on_a_node(None);
    let (mut whole, mut seed, mut parts) = (planner.whole(), 1_u32, 0);
    let mut random = |below: u32| {
        seed = seed.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
        (seed >> 16) % below
    };
    for _ in 0..500 {
        let (number, is_gone) = (random(8), random(5) == 0);
        let key = ObjectKey::new(&format!("n{}", number % 2), &format!("s{number}"));
        let protocol = if number % 3 == 0 { "UDP" } else { "TCP" };
        let mut metadata = json!({"namespace": key.namespace, "name": key.name});
        let mut part = if random(2) == 0 {
            let spec = json!({
                "clusterIP": format!("10.96.0.{}", number + 1),
                "type": "NodePort",
                "ports": [{"port": 81, "protocol": protocol, "nodePort": 30_000 + number}],
                "externalIPs": (random(3) == 0).then_some(["198.51.100.1"]),
                "externalTrafficPolicy": (number < 4).then_some("Local"),
                "sessionAffinity": (random(4) == 0).then_some("ClientIP"),
            });
            let service = serde_json::from_value(json!({"metadata": metadata, "spec": spec})).unwrap();
            planner.put(&[(key, (!is_gone).then(|| Arc::new(service)))], &[])
        } else {
            // Randomly move EndpointSlices between Services, and let Services share pods.
            metadata["labels"] =
                json!({"kubernetes.io/service-name": format!("s{}", (number + 6 * random(2)) % 8)});
            let endpoints: Vec<Value> =
                (0..random(4)).map(|_| json!({"addresses": [format!("10.244.0.{}", random(9))]})).collect();
            let ports = json!([{"port": 8080, "protocol": protocol}]);
            let slice =
                json!({"metadata": metadata, "addressType": "IPv4", "ports": ports, "endpoints": endpoints});
            planner.put(&[], &[(key, (!is_gone).then(|| Arc::new(serde_json::from_value(slice).unwrap())))])
        };
        let before = whole.desired.clone();
        assert!(whole.take(&mut part));
        let (expect, faults) = planner.plan();
        assert!(whole.desired.hairpin.is_superset(&expect.hairpin));
        assert_eq!(whole.desired, Desired { hairpin: whole.desired.hairpin.clone(), ..expect });
        assert_eq!(whole.faults, faults);
        let transaction = nft::elements(&options(), &part.before.desired, &part.after.desired);
        assert_eq!(Some(transaction), nft::difference(&options(), &before, &whole.desired));
        parts += usize::from(part.after.desired.services.len() < whole.desired.services.len());
    }
    assert!(parts > 150, "most changes plan less than all: {parts}");
}

#[test]
fn a_service_address_conflict_triggers_a_full_replan() {
    let mut planner = with_web(json!({}));
    for (name, pod) in [("web", "10.244.0.2"), ("next", "10.244.0.3")] {
        put_slice(&mut planner, name, 8080, json!([{"addresses": [pod]}]));
    }
    let mut whole = planner.whole();
    let next = json!({"spec": {"clusterIP": "10.96.0.5", "ports": [{"port": 80}]}});
    assert!(!whole.take(
        &mut planner.put(&[(key("next"), Some(Arc::new(serde_json::from_value(next).unwrap())))], &[])
    ));
}

#[test]
fn updates_are_incremental() {
    let mut planner = with_web(json!({}));
    put_slice(&mut planner, "web", 80, json!([{"addresses": ["10.244.1.2"]}]));
    let before = planner.desired();
    assert_eq!(nft::difference(&options(), &before, &before).unwrap(), "");
    put_slice(&mut planner, "web", 80, json!([{"addresses": ["10.244.1.2"]}, {"addresses": ["10.244.1.3"]}]));
    let expect = "\
delete element ip kontiki-test services { 10.96.0.5 . tcp . 80 : goto pick-1 }
add element ip kontiki-test endpoints { 10.96.0.5 . tcp . 80 . 1 : 10.244.1.3 . 80 }
add element ip kontiki-test hairpin { 10.244.1.3 . 10.244.1.3 }
add element ip kontiki-test services { 10.96.0.5 . tcp . 80 : goto pick-2 }
";
    assert_eq!(nft::difference(&options(), &before, &planner.desired()).unwrap(), expect);
}

#[test]
fn an_update_resets_affinity_only_for_removed_endpoints() {
    let mut planner = with_web(json!({"sessionAffinity": "ClientIP"}));
    put_slice(&mut planner, "web", 80, json!([{"addresses": ["10.244.1.2"]}, {"addresses": ["10.244.1.3"]}]));
    let mut before = planner.desired();
    let mut change = |planner: &Planner| {
        let before = std::mem::replace(&mut before, planner.desired());
        nft::difference(&options(), &before, &planner.desired()).unwrap()
    };
    let sets = |text: &str| -> Vec<String> {
        let lines = text.lines().filter(|line| line.split(' ').nth(1) == Some("set"));
        lines.map(|line| line.split(" {").next().unwrap().replace(" set ip kontiki-test", "")).collect()
    };
    put_slice(&mut planner, "web", 80, json!([{"addresses": ["10.244.1.3"]}, {"addresses": ["10.244.1.4"]}]));
    let text = change(&planner);
    let expect =
        ["add clients-10.96.0.5-tcp-80-10.244.1.4-80", "delete clients-10.96.0.5-tcp-80-10.244.1.2-80"];
    assert_eq!(sets(&text), expect);
    assert!(text.contains("timeout 10800s"), "{text}");

    let config = json!({"clientIP": {"timeoutSeconds": 7}});
    web(&mut planner, json!({"sessionAffinity": "ClientIP", "sessionAffinityConfig": config}));
    let text = change(&planner);
    assert!(sets(&text).is_empty() && text.contains("timeout 7s"), "{text}");

    put_service(&mut planner, "other", json!({"clusterIP": "10.96.0.6", "ports": [{"port": 80}]}));
    put_slice(&mut planner, "other", 80, json!([{"addresses": ["10.244.1.9"]}]));
    let text = change(&planner);
    assert!(
        text.contains("goto pick-1") && text.lines().all(|line| line.starts_with("add element")),
        "{text}"
    );
}

#[test]
fn only_ranges_of_our_family_that_add_something_get_rules() {
    let mut planner = Planner::new(options());
    let cidrs = [json!(["10.96.0.0/16"]), json!(["fd00::/112", "10.97.0.0/24"]), json!(["10.97.0.0/28"])];
    planner.put_service_cidrs(&cidrs.map(|cidrs| {
        Arc::new(serde_json::from_value(json!({"metadata": {}, "spec": {"cidrs": cidrs}})).unwrap())
    }));
    assert_eq!(planner.desired().added_cidrs, ["10.97.0.0/24".parse::<IpNet>().unwrap()]);
}

#[test]
fn hints_keep_traffic_close_when_every_endpoint_has_them() {
    let check = |zone: Option<&str>, hints: [Value; 3], expect: &[u8]| {
        let mut planner = Planner::new(options());
        let labels = zone.map(|zone| json!({"topology.kubernetes.io/zone": zone}));
        planner.put_nodes(&[serde_json::from_value(json!({"metadata": {"name": "n1", "labels": labels}}))
            .map(Arc::new)
            .unwrap()]);
        web(&mut planner, json!({}));
        let endpoints = (1..)
            .zip(&hints)
            .map(|(n, hints)| json!({"addresses": [format!("10.244.1.{n}")], "hints": hints}));
        put_slice(&mut planner, "web", 80, endpoints.collect());
        let expect: Vec<_> = expect.iter().map(|n| format!("10.244.1.{n}:80")).collect();
        assert_eq!(backends(&planner), expect, "{zone:?} {hints:?}");
    };
    let zone = |zone: &str| json!({"forZones": [{"name": zone}]});
    let both = |zone: &str, node: &str| json!({"forZones": [{"name": zone}], "forNodes": [{"name": node}]});
    check(Some("a"), [zone("a"), zone("a"), zone("b")], &[1, 2]);
    check(Some("c"), [zone("a"), zone("a"), zone("b")], &[1, 2, 3]);
    check(None, [zone("a"), zone("a"), zone("b")], &[1, 2, 3]);
    check(Some("a"), [zone("a"), Value::Null, zone("b")], &[1, 2, 3]);
    check(Some("a"), [both("a", "n1"), both("a", "n2"), both("b", "n3")], &[1]);
    check(Some("a"), [both("a", "n4"), both("a", "n2"), both("b", "n3")], &[1, 2]);
}

#[test]
fn a_fallback_slice_gets_traffic_only_while_no_other_endpoint_is_ready() {
    let mut planner = with_web(json!({}));
    let labels = json!({"kubernetes.io/service-name": "web", "multicluster.kontiki.io/fallback": "true"});
    let far = json!({"metadata": {"namespace": "default", "labels": labels},
        "addressType": "IPv4", "ports": [{"port": 80}], "endpoints": [{"addresses": ["10.9.0.1"]}]});
    planner.put_slice(&key("far"), Some(&serde_json::from_value(far).unwrap()));
    for (is_ready, expect) in [(true, "10.244.1.2"), (false, "10.9.0.1")] {
        put_slice(
            &mut planner,
            "web",
            80,
            json!([{"addresses": ["10.244.1.2"], "conditions": {"ready": is_ready}}]),
        );
        assert_eq!(backends(&planner), [format!("{expect}:80")]);
    }
}

#[test]
fn the_internal_policy_local_falls_back_to_no_other_node() {
    let mut planner = with_web(json!({"internalTrafficPolicy": "Local"}));
    let remote = endpoint("10.244.2.2", "n2");
    put_slice(&mut planner, "web", 80, json!([remote]));
    assert!(nft::whole(&options(), &planner.desired()).contains("10.96.0.5 . tcp . 80 : drop"));
    let ending = json!({"addresses": ["10.244.1.2"], "nodeName": "n1",
        "conditions": {"ready": false, "serving": true, "terminating": true}});
    put_slice(&mut planner, "web", 80, json!([remote, ending]));
    assert_eq!(planner.desired().endpoints.into_values().collect::<Vec<_>>(), [([10, 244, 1, 2].into(), 80)]);
}

#[test]
fn source_ranges_of_one_family_do_not_open_the_other() {
    let mut planner = Planner::new(options());
    let service = json!({"metadata": {"namespace": "default", "name": "web"},
        "spec": {"clusterIPs": ["fd00::5", "10.96.0.5"], "ports": [{"port": 80}], "loadBalancerSourceRanges": ["::/0"]},
        "status": {"loadBalancer": {"ingress": [{"ip": "203.0.113.2"}, {"ip": "2001:db8::2"}]}}});
    planner.put_service(&key("web"), Some(&serde_json::from_value(service).unwrap()));
    let desired = planner.desired();
    assert_eq!((desired.guarded.len(), desired.sources.len()), (1, 0));
}

/// Runs nft in a network namespace dedicated to the test.
pub(crate) struct InNamespace(pub(crate) String);

#[async_trait]
impl Loader for InNamespace {
    async fn load(&self, transaction: String) -> Result<(), nft::Error> {
        use tokio::io::AsyncWriteExt;
        crate::nftables::assert_readable_by_old_nft(&transaction);
        let mut child = tokio::process::Command::new("ip")
            .args(["netns", "exec", &self.0, "nft", "-f", "-"])
            .stdin(std::process::Stdio::piped())
            .stderr(std::process::Stdio::piped())
            .spawn()
            .map_err(nft::Error::Run)?;
        child.stdin.take().unwrap().write_all(transaction.as_bytes()).await.map_err(nft::Error::Run)?;
        let output = child.wait_with_output().await.map_err(nft::Error::Run)?;
        if output.status.success() {
            Ok(())
        } else {
            Err(nft::Error::Refused(String::from_utf8_lossy(&output.stderr).into()))
        }
    }

    async fn list(&self, options: &Options) -> Option<String> {
        let list = ["netns", "exec", &self.0, "nft", "--terse", "list", "table", options.family().nft()];
        let output = std::process::Command::new("ip").args(list).arg(&options.table).output().unwrap();
        output.status.success().then(|| String::from_utf8(output.stdout).unwrap())
    }
}

impl Drop for InNamespace {
    fn drop(&mut self) {
        let _ = std::process::Command::new("ip").args(["netns", "del", &self.0]).status();
    }
}

pub(crate) fn namespace(name: &str) -> Option<InNamespace> {
    let name = format!("{name}-{}", std::process::id());
    let created = std::process::Command::new("ip").args(["netns", "add", &name]).status();
    let nft = std::process::Command::new("nft").arg("--version").output();
    if !created.is_ok_and(|status| status.success()) || nft.is_err() {
        test_support::skip("root, ip or nft");
        return None;
    }
    Some(InNamespace(name))
}

#[tokio::test]
async fn the_kernel_accepts_every_transaction() {
    let Some(kernel) = namespace("kontiki-nft") else { return };
    let mut planner = Planner::new(options());
    kernel.load(nft::whole(&options(), &planner.desired())).await.unwrap();
    web(
        &mut planner,
        json!({"ports": [{"port": 80, "nodePort": 30080}, {"port": 53, "protocol": "UDP", "name": "dns"}],
            "externalTrafficPolicy": "Local", "sessionAffinity": "ClientIP"}),
    );
    let mut before = Desired::default();
    for endpoints in [
        json!([{"addresses": ["10.244.1.2"]}]),
        json!([{"addresses": ["10.244.1.2"]}, {"addresses": ["10.244.1.3"]}, {"addresses": ["10.244.1.4"]}]),
        json!([]),
        (2..100).map(|n| json!({"addresses": [format!("10.244.3.{n}")]})).collect(),
        json!([{"addresses": ["10.244.1.9"]}, {"addresses": ["10.244.1.3"]}]),
    ] {
        put_slice(&mut planner, "web", 80, endpoints);
        let after = planner.desired();
        let listing = kernel.list(&options()).await.unwrap();
        let anew = || nft::whole_keeping_clients(&options(), &after, &listing);
        kernel.load(nft::difference(&options(), &before, &after).unwrap_or_else(anew)).await.unwrap();
        let listing = kernel.list(&options()).await.unwrap();
        assert_eq!(listing.matches("set clients-").count(), after.endpoints.len(), "nothing is left behind");
        before = after;
    }
    kernel.load(nft::whole(&options(), &before)).await.unwrap();
    kernel.load(nft::removal(&options())).await.unwrap();
    kernel.load(nft::removal(&options())).await.unwrap();
}
